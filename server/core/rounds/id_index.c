/* Linear probing of buckets, which are 60 to 80 % full. A bucket is one cache line, and is searched
 * without a branch. An id's place rises with its hash for any number of buckets, which is why a move
 * to new buckets is sequential. */
#include "core/rounds/id_index.h"

#include "memory/pool.h"

constexpr uint32_t BUCKET_IDS = 5;
constexpr uint64_t AHEAD_IDS = 16; /* buckets lie far apart, so they are fetched before their use */
constexpr uint64_t MOVED_BUCKETS = 1 << 16; /* after so many, their memory is given back */

struct id_bucket {
    uint64_t ids[BUCKET_IDS];
    uint32_t next_rows[BUCKET_IDS]; /* 1 + the row; 0: the place is empty */
    uint32_t count;
};
static_assert(sizeof(struct id_bucket) == 64);

static struct id_bucket *home_of(const struct id_index *index, uint64_t id)
{
    constexpr uint64_t odd = 0x9e3779b97f4a7c15;
    uint64_t hash = (id ^ index->key) * odd;
    hash = ((hash ^ hash >> 32) + index->key) * odd;
    hash = (hash ^ hash >> 29) * odd;
    return &index->buckets[(hash >> 32) * index->n_buckets >> 32];
}

static struct id_bucket *bucket_after(const struct id_index *index, struct id_bucket *bucket)
{
    return bucket + 1 == index->buckets + index->n_buckets ? index->buckets : bucket + 1;
}

/* Returns 1 + the row of the id, or 0. Moves *bucket to the one that has the id, or would get it. */
static inline uint32_t search(const struct id_index *index, struct id_bucket **bucket, uint64_t id)
{
    for (;; *bucket = bucket_after(index, *bucket)) {
        uint32_t next_row = 0;
        for (uint32_t k = 0; k < BUCKET_IDS; k++)
            next_row |= (*bucket)->next_rows[k] & -(uint32_t)((*bucket)->ids[k] == id);
        if (next_row != 0 || (*bucket)->count < BUCKET_IDS)
            return next_row;
    }
}

/* The id must be new. */
static void place(const struct id_index *index, struct id_bucket *bucket, uint64_t id,
                  uint32_t next_row)
{
    while (bucket->count == BUCKET_IDS)
        bucket = bucket_after(index, bucket);
    bucket->ids[bucket->count] = id;
    bucket->next_rows[bucket->count++] = next_row;
}

/* Places the ids of a bucket that is not in the index, except that of a row which it no longer has. */
static void place_again(const struct id_index *index, const struct id_bucket *from)
{
    for (uint32_t k = 0; k < from->count; k++)
        if (from->next_rows[k] <= index->count)
            place(index, home_of(index, from->ids[k]), from->ids[k], from->next_rows[k]);
}

void id_index_find(const struct id_index *index, const unsigned char *ids, uint64_t n,
                   uint64_t *rows)
{
    struct id_bucket *homes[AHEAD_IDS];
    for (uint64_t i = 0; i < n && index->count == 0; i++)
        rows[i] = NO_ROW;
    for (uint64_t i = 0; i < n + AHEAD_IDS && index->count > 0; i++) {
        struct id_bucket **home = &homes[i % AHEAD_IDS];
        if (i >= AHEAD_IDS)
            rows[i - AHEAD_IDS] = search(index, home, id_at(ids, i - AHEAD_IDS)) - UINT64_C(1);
        if (i < n)
            __builtin_prefetch(*home = home_of(index, id_at(ids, i)));
    }
}

bool id_index_fit(struct id_index *index, uint64_t count)
{
    const uint64_t n_buckets = count / 3 + 2;
    if (count < index->n_buckets * 4 && index->n_buckets < 2 * n_buckets)
        return true;
    struct id_index old = *index;
    struct id_bucket *buckets = pool_new_zeros(n_buckets * sizeof *buckets);
    if (buckets == nullptr)
        return false;
    index->buckets = buckets;
    index->n_buckets = n_buckets;
    for (uint64_t at = 0; at < old.n_buckets; at++) {
        if (at > 0 && at % MOVED_BUCKETS == 0)
            pool_drop_pages(&old.buckets[at - MOVED_BUCKETS], MOVED_BUCKETS * sizeof *buckets);
        place_again(index, &old.buckets[at]);
    }
    id_index_free(&old);
    return true;
}

uint64_t id_index_add(struct id_index *index, uint64_t id)
{
    struct id_bucket *bucket = home_of(index, id);
    const uint32_t next_row = search(index, &bucket, id);
    if (next_row != 0)
        return next_row - 1;
    place(index, bucket, id, (uint32_t)++index->count);
    return index->count - 1;
}

bool id_index_add_new(struct id_index *index, const unsigned char *ids, uint64_t n)
{
    for (uint64_t i = 0; i < n; i++) {
        const uint64_t row = index->count;
        if (i + AHEAD_IDS < n)
            __builtin_prefetch(home_of(index, id_at(ids, i + AHEAD_IDS)));
        if (id_index_add(index, id_at(ids, i)) != row)
            return false;
    }
    return true;
}

/* The ids behind a bucket that was full are placed again, so that each can still be found. */
void id_index_remove_last(struct id_index *index, uint64_t id)
{
    struct id_bucket *bucket = home_of(index, id);
    const uint32_t next_row = search(index, &bucket, id);
    must(next_row == index->count);
    index->count--;
    for (bool was_full = true; was_full; bucket = bucket_after(index, bucket)) {
        const struct id_bucket old = *bucket;
        *bucket = (struct id_bucket){};
        place_again(index, &old);
        was_full = old.count == BUCKET_IDS;
    }
}

void id_index_free(struct id_index *index)
{
    pool_free_block(index->buckets, index->n_buckets * sizeof *index->buckets);
}
