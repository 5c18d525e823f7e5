#include "base/body_hash.h"

#include <string.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

uint64_t xxh3(const void *data, size_t n, uint64_t seed)
{
#if defined(__x86_64__)
    if (__builtin_cpu_supports("avx512f"))
        return xxh3_avx512(data, n, seed);
    if (__builtin_cpu_supports("avx2"))
        return xxh3_avx2(data, n, seed);
#endif
    return XXH3_64bits_withSeed(data, n, seed);
}

static size_t piece_bytes(uint64_t left)
{
    return left < BODY_PIECE_BYTES ? (size_t)left : BODY_PIECE_BYTES;
}

uint64_t body_hash(const void *data, uint64_t offset, uint64_t n)
{
    uint64_t hash = 0;
    for (uint64_t at = 0; at < n; at += BODY_PIECE_BYTES)
        hash += xxh3((const unsigned char *)data + at, piece_bytes(n - at),
                     (offset + at) / BODY_PIECE_BYTES);
    return hash;
}

/* A position in vectors. */
struct scattered {
    const struct iovec *vector;
    uint64_t skip; /* bytes from the beginning of `vector`; can reach into later vectors */
};

/* Returns the next bytes that are adjacent in memory, and sets their number: 1 to `most`. */
static const unsigned char *take_adjacent(struct scattered *from, size_t most, size_t *n)
{
    const unsigned char *first = NULL;
    for (*n = 0; *n < most;) {
        for (; from->skip >= from->vector->iov_len; from->vector++)
            from->skip -= from->vector->iov_len;
        const unsigned char *next = (const unsigned char *)from->vector->iov_base + from->skip;
        if (first == NULL)
            first = next;
        if (next != first + *n)
            break;
        const size_t left = from->vector->iov_len - (size_t)from->skip;
        const size_t taken = left < most - *n ? left : most - *n;
        from->skip += taken;
        *n += taken;
    }
    return first;
}

/* Returns the next `bytes` in one place: where they lie, or else copied to `room`. */
static const unsigned char *take_piece(struct scattered *from, size_t bytes, unsigned char *room)
{
    for (size_t at = 0, n; at < bytes; at += n) {
        const unsigned char *adjacent = take_adjacent(from, bytes - at, &n);
        if (n == bytes)
            return adjacent;
        memcpy(room + at, adjacent, n);
    }
    return room;
}

uint64_t body_hash_scattered(const struct iovec *vectors, uint64_t skip, uint64_t offset,
                             uint64_t n)
{
    unsigned char room[BODY_PIECE_BYTES];
    struct scattered from = {vectors, skip};
    uint64_t hash = 0;
    for (uint64_t at = 0; at < n; at += BODY_PIECE_BYTES) {
        const size_t bytes = piece_bytes(n - at);
        hash += body_hash(take_piece(&from, bytes, room), offset + at, bytes);
    }
    return hash;
}
