#include "base/bulk_copy.h"

#include <string.h>

#ifdef __SSE2__
#include <immintrin.h>

enum {
    /* A round touches about ten times the bytes of one message, and the last cache of a server's
     * CPU has 32 MiB or more. */
    CACHED_BYTES_MAX = 8 << 20,
    PIECE_BYTES_MIN = 8 << 10, /* the fence would cost a smaller piece more than it gains */
    LINE_BYTES = 64
};

/* Copies whole lines to an aligned address, and returns their bytes. */
__attribute__((target("avx2"))) static size_t copy_lines_with_avx2(char *to, const char *from,
                                                                   size_t bytes)
{
    size_t done = 0;
    for (; bytes - done >= LINE_BYTES; done += LINE_BYTES) {
        const size_t half = done + sizeof(__m256i);
        _mm256_stream_si256((void *)(to + done), _mm256_loadu_si256((const void *)(from + done)));
        _mm256_stream_si256((void *)(to + half), _mm256_loadu_si256((const void *)(from + half)));
    }
    return done;
}

static void copy_past_cache(char *to, const char *from, size_t bytes)
{
    size_t done = -(uintptr_t)to % LINE_BYTES;
    memcpy(to, from, done);
    if (__builtin_cpu_supports("avx2"))
        done += copy_lines_with_avx2(to + done, from + done, bytes - done);
    for (; bytes - done >= sizeof(__m128i); done += sizeof(__m128i))
        _mm_stream_si128((void *)(to + done), _mm_loadu_si128((const void *)(from + done)));
    memcpy(to + done, from + done, bytes - done);
    _mm_sfence(); /* without it, a message to the reader could overtake these stores */
}
#endif

void bulk_copy(void *to, const void *from, size_t bytes, uint64_t total_bytes)
{
#ifdef __SSE2__
    if (total_bytes > CACHED_BYTES_MAX && bytes >= PIECE_BYTES_MIN) {
        copy_past_cache(to, from, bytes);
        return;
    }
#endif
    (void)total_bytes;
    memcpy(to, from, bytes);
}
