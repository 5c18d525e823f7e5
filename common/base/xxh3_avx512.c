/* xxHash chooses its vector instructions by the options with which this file is compiled. */
#define XXH_INLINE_ALL
#include <xxhash.h>

#include "base/body_hash.h"

uint64_t xxh3_avx512(const void *data, size_t n, uint64_t seed)
{
    return XXH3_64bits_withSeed(data, n, seed);
}
