/* The idempotency keys of a round's accepted pushes. They make a retried push count once.
 *
 * The table maps (worker, sequence) to the request digest of the push that used the key. Keys are
 * stored in the order of their insertion. Each bucket of a hash has the index of its newest key,
 * and each key the index of the next older key in its bucket. So a search ends after the oldest
 * key. Keys stay until their round is freed. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/must.h"

/* A repeated key is the same push if its request digest is equal. */
struct request_digest {
    uint64_t contributions[2]; /* XXH3-128 of all nodes, dtypes and shapes in order */
    uint64_t body_bytes;
    uint64_t checksum; /* the client's checksum of the tensors, or else their body_hash() */
    bool has_checksum;
    bool final;
    uint32_t weight;
};

struct idempotency_key {
    uint64_t sequence;
    uint32_t worker;
    uint32_t ignored; /* contributions to frozen nodes, for the reply to a retry */
    uint32_t client;  /* peer_client() of the push's sender */
    struct request_digest digest;
    int32_t older; /* 1 + the index of the next older key in the same bucket, or 0 */
    uint16_t
        refused_for;  /* peer_mark() of a client whose push has conflicted with the key; 0: none */
    uint16_t attempt; /* seat.attempt of the client that has last repeated the push */
};

enum {
    KEYS_MIN = 16 /* a round reserves memory for at least this many keys */
};

struct idempotency_keys {
    struct idempotency_key *table; /* array of `count` keys, with a capacity of `n_buckets` */
    /* For each bucket, newest[] has 1 + the index of its newest key, or 0. */
    int32_t *newest;
    uint32_t n_buckets; /* number of buckets, and of keys that fit the table */
    uint32_t count;
    uint64_t seed; /* seed of the hash: any fixed number that clients do not know */
    uint32_t hint; /* the expected number of keys, which is the first capacity of the table */
};

bool request_digest_equal(const struct request_digest *a, const struct request_digest *b);

/* Returns NULL for a new key. The pointer is valid until idempotency_keys_reserve(). */
struct idempotency_key *idempotency_keys_find(const struct idempotency_keys *keys, uint32_t worker,
                                              uint64_t sequence);

/* Makes room for n more keys. Returns false when memory is lacking. */
MUST_USE bool idempotency_keys_reserve(struct idempotency_keys *keys, uint32_t n);

/* Inserts a key, which must be new and have room. The caller fills in its request digest. */
struct idempotency_key *idempotency_keys_insert(struct idempotency_keys *keys, uint32_t worker,
                                                uint64_t sequence);

void idempotency_keys_free(struct idempotency_keys *keys);
