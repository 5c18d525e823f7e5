/* The hash by which a push is known. It covers all bytes of the body.
 *
 * The body is cut into pieces of BODY_PIECE_BYTES; the last one may be shorter. The hash is the sum
 * of the XXH3-64 of all pieces, each with its index as the seed. So pieces can be hashed in any
 * order and by any thread, wherever their bytes are in the cache.
 *
 * Clients compute the same hash, so this rule is part of the protocol. */
#pragma once

#include <stddef.h>
#include <stdint.h>
#include <sys/uio.h>

enum {
    BODY_PIECE_BYTES = 16 * 1024
};

/* What n bytes at this offset of a body add to its hash. They must begin with a piece, and end with
 * a piece or with the body. */
uint64_t body_hash(const void *data, uint64_t offset, uint64_t n);

/* Like body_hash(), for bytes that are scattered over vectors. The first `skip` bytes of the
 * vectors are omitted. The vectors must have skip + n bytes. */
uint64_t body_hash_scattered(const struct iovec *vectors, uint64_t skip, uint64_t offset,
                             uint64_t n);

/* XXH3-64 with a seed. xxh3() chooses the best instruction set. All give the same result. */
uint64_t xxh3(const void *data, size_t n, uint64_t seed);
uint64_t xxh3_avx2(const void *data, size_t n, uint64_t seed);
uint64_t xxh3_avx512(const void *data, size_t n, uint64_t seed);
