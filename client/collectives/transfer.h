/* What a leader does with the bytes of one chunk. Any lane (lanes.h) can do that.
 *
 * 1. The engine reserves the chunk's request, and gives the transfer to the lane of that
 *    connection.
 * 2. The lane adds the data of this machine, quantizes it if the chunk has a bucket, and starts the
 *    request.
 * 3. When the request has ended, the lane writes the result to its own rank and to the mailboxes of
 *    the followers, and sets `is_done`. From then on, the transfer is the engine's again. */
#pragma once

#include "collectives/buckets.h"
#include "collectives/machine.h"

struct transfer {
    /* Set by the engine. */
    struct chunk chunk;
    uint64_t number;              /* the chunk's number among all chunks of the communicator */
    struct shard_request request; /* part NULL: the chunk stays on this machine */
    struct bucket *bucket;        /* NULL: the chunk is exact */
    int64_t hash;                 /* hash of a collective call, which the ranks compare */
    int64_t shape;     /* hash of the shape that ranks of this machine have given, or 0 */
    bool calls_differ; /* the ranks of this machine have made different calls */

    /* Set by the lane. */
    uint8_t *buffer;       /* CHUNK_BYTES_MAX of the lane's memory */
    const uint8_t *result; /* NULL: this machine needs none */
    int64_t sum_of_hashes;
    bool shapes_differ; /* two machines have given different shapes */
    float largest;      /* magnitude in a bucket's mean */
    gf_error outcome;
    atomic_bool is_done;
};

/* What the transfers of one lane share. */
struct workspace {
    const struct shards *shards;
    const struct comm_machine *machine;
    const uint8_t **inputs; /* room for one pointer for each rank of this machine */
    uint8_t *sum;           /* CHUNK_BYTES_MAX: the sum of this machine, before it is quantized */
};

/* Adds the data of this machine, and starts the request. A failure is noted in `outcome`. */
void transfer_begin(struct transfer *transfer, const struct workspace *workspace);

/* Delivers the result, but does not set `is_done`. Returns false while the request is in flight. */
bool transfer_try_end(struct transfer *transfer, const struct workspace *workspace);

static inline const uint8_t *chunk_input(const struct chunk *chunk)
{
    return (const uint8_t *)chunk->segment->send + chunk->offset;
}

/* Returns NULL if this rank needs no result. */
static inline uint8_t *chunk_output(const struct chunk *chunk, uint32_t rank)
{
    const gf_segment *segment = chunk->segment;
    const bool is_wanted = segment_has_target(segment, rank) && segment->recv != NULL;
    return is_wanted ? (uint8_t *)segment->recv + chunk->offset : NULL;
}
