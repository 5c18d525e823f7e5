/* Comments that begin with an @ sign are for the prover; the contracts are in
 * tests/verification/proof/contracts/idempotency_keys.acsl. */

#include "core/rounds/idempotency_keys.h"

#include <stdlib.h>

enum {
    KEYS_MAX = INT32_MAX,
    RUN = 64 /* sequence numbers with the same hash */
};

/* Workers may choose any sequence numbers, so all bits are mixed. Without the seed, which no worker
 * knows, a worker could choose numbers that all have the same hash. Source: the finaliser of
 * splitmix64 (Steele, Lea, Flood 2014). */
static uint32_t hash(uint32_t worker, uint64_t sequence, uint64_t seed)
{
    uint64_t h = (sequence ^ seed) + UINT64_C(0x9e3779b97f4a7c15) * (worker + UINT64_C(1));
    h = (h ^ (h >> 30)) * UINT64_C(0xbf58476d1ce4e5b9);
    h = (h ^ (h >> 27) ^ seed) * UINT64_C(0x94d049bb133111eb);
    return (uint32_t)(h >> 32);
}

/* Maps h from 0 … 2^32 - 1 to 0 … n - 1. */
static uint32_t scale(uint32_t h, uint32_t n)
{
    return (uint32_t)((uint64_t)h * n / 0x100000000);
}

/* Most workers count upwards. A run of numbers gets adjacent buckets, for fewer cache misses. */
static uint32_t bucket_at(uint32_t worker, uint64_t sequence, uint64_t seed, uint32_t n_buckets)
{
    const uint32_t offset = (uint32_t)(sequence % RUN) * (UINT32_MAX / n_buckets + 1);
    return scale(hash(worker, sequence / RUN, seed) + offset, n_buckets);
}

bool request_digest_equal(const struct request_digest *a, const struct request_digest *b)
{
    return a->contributions[0] == b->contributions[0] &&
           a->contributions[1] == b->contributions[1] && a->body_bytes == b->body_bytes &&
           a->has_checksum == b->has_checksum && a->checksum == b->checksum &&
           a->final == b->final && a->weight == b->weight;
}

struct idempotency_key *idempotency_keys_find(const struct idempotency_keys *keys, uint32_t worker,
                                              uint64_t sequence)
{
    if (keys->count == 0)
        return NULL;
    int32_t at = keys->newest[bucket_at(worker, sequence, keys->seed, keys->n_buckets)];
    /*@ loop invariant 0 <= at <= keys->count;
      @ loop invariant at > 0 ==> bucket_of(keys->table + (at - 1), keys->seed, keys->n_buckets) ==
      @                           bucket(worker, sequence, keys->seed, keys->n_buckets);
      @ loop invariant \forall integer i; at <= i < keys->count ==>
      @     !key_is(keys->table + i, worker, sequence);
      @ loop assigns at;
      @ loop variant at; */
    while (at > 0) {
        struct idempotency_key *k = &keys->table[at - 1];
        if (k->worker == worker && k->sequence == sequence)
            return k;
        /*@ assert \forall integer i; k->older <= i < at - 1 ==>
          @     bucket_of(keys->table + i, keys->seed, keys->n_buckets) !=
          @     bucket(worker, sequence, keys->seed, keys->n_buckets); */
        at = k->older;
    }
    return NULL;
}

/* Makes key i the newest one of its bucket. */
static void link_key(struct idempotency_key *table, int32_t *newest, uint64_t seed,
                     uint32_t n_buckets, uint32_t i)
{
    uint32_t b = bucket_at(table[i].worker, table[i].sequence, seed, n_buckets);
    int32_t older = newest[b];
    //@ assert last_in(table, seed, n_buckets, b, i, older);
    /*@ assert \forall integer c; 0 <= c < n_buckets && c != b ==>
      @     last_in(table, seed, n_buckets, c, i + 1, newest[c]); */
    table[i].older = older;
    newest[b] = (int32_t)(i + 1);
    /*@ assert \forall integer j; 0 <= j < i ==>
      @     table[j].older == \at(table[j].older, Pre); */
    //@ assert table[i].older == older;
    /*@ assert \forall integer c; 0 <= c < n_buckets && c != b ==>
      @     newest[c] == \at(newest[c], Pre); */
}

/* Links the first n keys to their buckets, which must be empty. */
static void link_all(struct idempotency_key *table, int32_t *newest, uint64_t seed,
                     uint32_t n_buckets, uint32_t n)
{
    /*@ loop invariant 0 <= i <= n;
      @ loop invariant older_ok(table, seed, n_buckets, i);
      @ loop invariant newest_ok(table, newest, seed, n_buckets, i);
      @ loop assigns i, table[0 .. n - 1].older, newest[0 .. n_buckets - 1];
      @ loop variant n - i; */
    for (uint32_t i = 0; i < n; i++)
        link_key(table, newest, seed, n_buckets, i);
}

/* Makes room for n keys, in n empty buckets. Returns false, with nothing changed, when memory is
 * lacking. */
static bool keys_grow(struct idempotency_keys *keys, uint32_t n)
{
    int32_t *newest = calloc(n, sizeof *newest);
    if (newest == NULL)
        return false;
    struct idempotency_key *table = realloc(keys->table, n * sizeof *table);
    if (table == NULL) {
        free(newest);
        return false;
    }
    free(keys->newest);
    keys->table = table;
    keys->newest = newest;
    keys->n_buckets = n;
    return true;
}

bool idempotency_keys_reserve(struct idempotency_keys *keys, uint32_t n)
{
    uint64_t count = (uint64_t)keys->count + n;
    if (count <= keys->n_buckets)
        return true;
    uint64_t hint =
        (uint64_t)keys->hint + keys->hint / 8; /* so that a few more keys do not grow it */
    if (keys->n_buckets == 0 && count < hint)
        count = hint;
    if (count < 2 * (uint64_t)keys->n_buckets)
        count = 2 * (uint64_t)keys->n_buckets;
    if (count < KEYS_MIN)
        count = KEYS_MIN;
    if (count > KEYS_MAX || !keys_grow(keys, (uint32_t)count))
        return false;
    link_all(keys->table, keys->newest, keys->seed, keys->n_buckets, keys->count);
    return true;
}

/* Stores a key behind the n keys of the table. */
static void append_key(struct idempotency_key *table, int32_t *newest, uint64_t seed,
                       uint32_t n_buckets, uint32_t n, uint32_t worker, uint64_t sequence)
{
    table[n].worker = worker;
    table[n].sequence = sequence;
    table[n].ignored = 0;
    /*@ assert \forall integer i; 0 <= i < n ==>
      @     table[i].worker == \at(table[i].worker, Pre) &&
      @     table[i].sequence == \at(table[i].sequence, Pre); */
    link_key(table, newest, seed, n_buckets, n);
}

struct idempotency_key *idempotency_keys_insert(struct idempotency_keys *keys, uint32_t worker,
                                                uint64_t sequence)
{
    uint32_t n = keys->count++;
    /*@ assert \forall integer i; 0 <= i < n ==>
      @     keys->table[i].worker == \at(keys->table[i].worker, Pre); */
    append_key(keys->table, keys->newest, keys->seed, keys->n_buckets, n, worker, sequence);
    //@ assert keys->count == n + 1 && keys->n_buckets == \at(keys->n_buckets, Pre);
    //@ assert keys_kept{Pre, Here}(keys);
    //@ assert keys_differ(keys->table, keys->count);
    //@ assert keys_room(keys->table, keys->newest, keys->n_buckets);
    return &keys->table[n];
}

void idempotency_keys_free(struct idempotency_keys *keys)
{
    free(keys->table);
    free(keys->newest);
    *keys = (struct idempotency_keys){0};
}
