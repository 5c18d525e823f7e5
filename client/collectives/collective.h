/* One submitted collective. It does not change until it is complete, and outlives its
 * communicator. */
#pragma once

#include <pthread.h>

#include "base/list.h"
#include "collectives/group.h"

/* The signature by which ranks detect mismatched collectives. It is kept in shared memory. */
struct signature {
    int64_t hash; /* hash of all arguments; 40 bits, so that a sum of all workers cannot overflow */
    /* Hash of the shape, or 0 for any. At most 2^25, so that a sum of squares fits. */
    int64_t shape;
    char description[DESCRIPTION_BYTES];
};

struct gf_collective {
    struct list entry; /* entry in a queue of the communicator */
    uint64_t number;   /* number of the collective in the order of submission, from 1 */
    struct signature signature;
    gf_dtype dtype;         /* 0: a copy without reduction */
    gf_reduction reduction; /* 0: a copy without reduction */
    uint32_t timeout_ms;
    gf_bucket bucket; /* name NULL: the collective is exact */
    char bucket_name[BUCKET_NAME_MAX + 1];

    pthread_mutex_t lock; /* guards the next two fields */
    bool is_complete;
    gf_error outcome;
    pthread_cond_t completed;

    size_t n_segments;
    gf_segment segments[];
};

/* Returns a collective whose segments are 0, or NULL without memory. */
gf_collective *collective_new(size_t n_segments);

/* Validates the segments, dtype, reduction and bucket, and computes the collective's signature. */
gf_code collective_prepare(gf_collective *collective, const struct comm_group *group,
                           const gf_call *call, gf_error *error);

/* The owner may free the collective at once. */
void collective_complete(gf_collective *collective, const gf_error *outcome);

/* The bytes of one element of a segment. */
size_t collective_element_bytes(const gf_collective *collective);

static inline bool segment_has_source(const gf_segment *segment, uint32_t rank)
{
    return segment->source == GF_ALL_RANKS || segment->source == rank;
}

static inline bool segment_has_target(const gf_segment *segment, uint32_t rank)
{
    return segment->target == GF_ALL_RANKS || segment->target == rank;
}
