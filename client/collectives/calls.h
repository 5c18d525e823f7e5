/* Compares the calls of all machines, so that no collective completes unless they are equal.
 *
 * 1. A machine pushes the hashes of its oldest calls that are not compared yet, each with a 1.
 * 2. The sum tells which calls all machines have pushed: at least the first one. So all machines
 *    begin the next round with the same call, and many calls in flight need few round trips.
 *
 * The dashboard shows these rounds, and so the machine for which a collective waits. Only the
 * engine's thread calls these functions. */
#pragma once

#include "collectives/transfer.h"

struct call_vote {
    int64_t hash;
    int64_t machines;
    int64_t shapes;        /* the number of machines that have given a shape */
    int64_t shape;         /* the hash of the shape, or 0 */
    int64_t shape_squared; /* with the two fields above, tells whether all given shapes are equal */
};

struct calls {
    struct shard_part part;
    bool is_shown;
    bool has_failed;
    struct shard_request request;
    struct transfer *waiting[WINDOW_CHUNKS]; /* the oldest first */
    size_t n_waiting;
    struct call_vote votes[CALLS_OF_ROUND], sums[CALLS_OF_ROUND];
};

void calls_init(struct calls *calls, const struct shards *shards, bool is_shown);

/* Takes a transfer with a hash. When it is done, it has `sum_of_hashes` and `shapes_differ`, or
 * a failure. */
void calls_add(struct calls *calls, const struct shards *shards, struct transfer *transfer);

/* Ends the round in flight if its sum has come, and begins the next one. */
void calls_advance(struct calls *calls, const struct shards *shards);
