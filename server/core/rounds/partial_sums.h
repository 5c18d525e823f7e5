/* Records which micro-batches a round of an elastic job has received, so that each counts once.
 *
 * 1. The first accepted chunk of an assignment fixes that assignment's range of micro-batches. A
 *    push with an overlapping but different range is refused.
 * 2. A chunk is complete when it contains all micro-batches. It is then divided by the sum of
 *    their weights, and can be pulled while other chunks are still arriving.
 * 3. When all chunks of an assignment have arrived, its micro-batches count as final. The round
 *    then closes by the same rule as a round of plain pushes.
 *
 * A job's only worker *keeps* the mean of its step, and sends one push without a gradient
 * instead of all chunks. The round accepts that only as its sole push, so a step never has two
 * means. */
#pragma once

#include "base/error.h"
#include "base/must.h"
#include "core/requests.h"

#define ALL_CHUNKS UINT32_MAX /* the chunk of a push whose worker keeps the mean */

#define MEAN_IS_KEPT "the job's only worker has kept the mean"

struct part;
struct push;
struct round;

/* An assignment of which a round has at least one chunk. */
struct pushed_assignment {
    struct assignment assignment;
    uint32_t missing_chunks;
};

/* What the accepted pushes of one chunk add up to. */
struct chunk_total {
    uint32_t microbatches;
    uint32_t weight;
    uint32_t loss_weight;
};

struct partial_sums {
    struct pushed_assignment *list; /* ascending */
    size_t n;
    size_t capacity;
    struct chunk_total chunks[];
};

/* The size of the structure for a round of the part, without `list`. */
uint64_t partial_sums_bytes(const struct part *part);

void partial_sums_free(struct partial_sums *partial_sums); /* NULL is allowed */

/* The `sequence` of a push, which makes its idempotency key that of its assignment and chunk. */
static inline uint64_t partial_sum_sequence(uint32_t microbatches, uint32_t chunk)
{
    return (uint64_t)microbatches << 32 | chunk;
}

static inline uint32_t partial_sum_microbatches(uint64_t sequence)
{
    return (uint32_t)(sequence >> 32);
}

struct assignment assignment_of_push(const struct push *push);

/* Checks the assignment, the chunk and the weights of a push. This needs no round. */
MUST_USE enum code partial_sum_check(const struct push *push, struct error *error);

/* Checks that a node with so many components in a valid push is in its chunk, and has a weight. */
MUST_USE enum code partial_sum_check_node(const struct push *push, uint64_t node, uint32_t n_terms,
                                          struct error *error);

/* May a component of the node have this dtype? */
static inline bool partial_sum_takes_dtype(const struct node *node, int dtype)
{
    return dtype == (int)node->dtype || dtype == (int)fold_term_dtype(node->dtype);
}

/* Checks a valid push against the open round. CODE_ALREADY_EXISTS: it overlaps a different
 * assignment, or keeps the mean of a round that has pushes. */
MUST_USE enum code partial_sums_admit(const struct round *round, const struct push *push,
                                      struct error *error);

/* Lets the next partial_sums_count() succeed. False: there is no memory. */
MUST_USE bool partial_sums_reserve(struct partial_sums *partial_sums);

/* Counts the chunk of an admitted push whose terms are eligible. Returns true if its assignment now
 * has all chunks. */
bool partial_sums_count(struct round *round, const struct push *push);

/* Returns the pushed assignment that overlaps `assignment`, or the first of several. NULL: there is
 * none. */
const struct pushed_assignment *pushed_assignment_find(const struct pushed_assignment *pushed,
                                                       size_t n, struct assignment assignment);

static inline bool assignments_overlap(struct assignment a, struct assignment b)
{
    return a.first < b.first + b.microbatches && b.first < a.first + a.microbatches;
}

static inline bool assignments_equal(struct assignment a, struct assignment b)
{
    return a.first == b.first && a.microbatches == b.microbatches;
}
