/* Quantization with error feedback, and the state that a bucket keeps from step to step.
 *
 * A leader quantizes the mean of its machine, and the server quantizes the exact mean of these.
 * Each keeps its quantization error as a residual, and adds it in the next step. See Seide et al.,
 * "1-bit stochastic gradient descent" (2014), and Tang et al., "DoubleSqueeze" (arXiv 1905.05957).
 *
 * 1. A server keeps residuals node by node. So a bucket has a part of its own on each server, with
 *    a node for each chunk. The sum of a node is complete when all workers have pushed to it.
 * 2. After its last chunk, a worker sends the final pushes. Only the bucket's next step waits for
 *    them.
 * 3. A script skips or clips the gradient of a bad batch. But its residuals could be far larger
 *    than the next gradients. So after a spike, a bucket gets new parts. All workers see the same
 *    means, and so decide alike. */
#pragma once

#include "collectives/shards.h"

struct bucket;

struct buckets {
    struct list all;
    /* Replaced buckets, whose parts are deleted when all workers have begun the next bucket. */
    struct list replaced;
    uint64_t steps; /* number of steps of all buckets together */
};

void buckets_init(struct buckets *buckets);
void buckets_free(struct buckets *buckets);

/* Begins a step of the plan's bucket. *bucket is NULL while its last step is in flight. */
gf_code buckets_begin_step(struct buckets *buckets, const struct shards *shards,
                           const struct plan *plan, struct bucket **bucket, gf_error *error);

/* Reserves a round and a connection for the chunk's request. */
void bucket_reserve(struct bucket *bucket, const struct shards *shards, const struct chunk *chunk,
                    struct shard_request *request);

/* Quantizes a chunk into `wire`, and pulls its mean to the same place. Runs in any lane. */
gf_code bucket_send(const struct bucket *bucket, const struct shards *shards,
                    const struct chunk *chunk, const uint8_t *data, uint8_t *wire,
                    struct shard_request *request, gf_error *error);

/* Dequantizes the mean of a chunk, and returns its largest magnitude. Runs in any lane. */
float bucket_receive(const struct bucket *bucket, const struct chunk *chunk, const uint8_t *wire,
                     uint8_t *result);

/* Takes the results of bucket_receive() in the order of the chunks. The last one ends the step. */
gf_code bucket_retire(struct buckets *buckets, struct bucket *bucket, const struct shards *shards,
                      const struct chunk *chunk, float largest, gf_error *error);

/* Frees the background requests that have completed. */
void buckets_tidy(struct buckets *buckets);
