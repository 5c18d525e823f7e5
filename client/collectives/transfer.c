#include "collectives/transfer.h"

#include <stdlib.h>
#include <string.h>

#include "collectives/arithmetic.h"
#include "link/report.h"

static void copy_chunk(uint8_t *to, const uint8_t *from, size_t bytes)
{
    if (to != NULL && to != from)
        memcpy(to, from, bytes);
}

/* -- Starting the request ---------------------------------------------------------------------- */

/* Returns what this machine contributes to a chunk, or NULL. sum: is used for several inputs */
static const uint8_t *gather_inputs(const struct transfer *transfer,
                                    const struct workspace *workspace, uint8_t *sum)
{
    const struct chunk *chunk = &transfer->chunk;
    const struct comm_machine *machine = workspace->machine;
    const uint8_t **inputs = workspace->inputs;
    size_t n = 0;
    if (segment_has_source(chunk->segment, workspace->shards->group->rank))
        inputs[n++] = chunk_input(chunk);
    for (size_t i = 0; i < machine->n; i++)
        if (segment_has_source(chunk->segment, machine->neighbours[i].rank))
            inputs[n++] = neighbour_entry(&machine->neighbours[i], transfer->number);
    if (n <= 1)
        return n == 1 ? inputs[0] : NULL;
    arithmetic_reduce(chunk->collective->dtype, chunk->collective->reduction, inputs, n,
                      chunk->count, sum);
    return sum;
}

/* The sum of this machine can overflow although the sum of all ranks fits: 40,000 + 40,000 - 40,000
 * in float16. Then the server gets the ranks' own numbers for those elements. Call this right after
 * gather_inputs(). */
static gf_code split_overflowed_sum(struct transfer *transfer, const struct workspace *workspace,
                                    const uint8_t **push, size_t *n_terms, gf_error *error)
{
    const struct chunk *chunk = &transfer->chunk;
    const gf_dtype dtype = chunk->collective->dtype;
    const size_t n_inputs = workspace->machine->n + 1;
    if (chunk->collective->reduction != GF_SUM || n_inputs == 1 ||
        !arithmetic_has_overflowed(dtype, workspace->inputs, n_inputs, chunk->count, *push))
        return GF_OK;
    uint8_t *terms = malloc(n_inputs * chunk->bytes);
    if (terms == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a sum that overflows");
    arithmetic_split_sum(dtype, workspace->inputs, n_inputs, chunk->count, *push, terms);
    *push = transfer->request.terms = terms;
    *n_terms = n_inputs;
    return GF_OK;
}

/* A sum may overwrite its push: the server answers the push first, so it is never repeated then. */
static gf_code begin_exact(struct transfer *transfer, const struct workspace *workspace,
                           gf_error *error)
{
    const struct chunk *chunk = &transfer->chunk;
    const struct shards *shards = workspace->shards;
    const bool is_sum = chunk->collective->dtype != 0;
    const size_t padding = is_sum ? 0 : -chunk->bytes % sizeof(int64_t);
    const uint8_t *push = gather_inputs(transfer, workspace, transfer->buffer);
    uint8_t *output = chunk_output(chunk, shards->group->rank), *pull = NULL;
    const bool is_wanted = workspace->machine->n > 0
                               ? group_is_local(shards->group, chunk->segment->target)
                               : output != NULL;
    if (is_wanted && (is_sum || push == NULL))
        pull = output != NULL && padding == 0 ? output : transfer->buffer;
    transfer->result = pull != NULL ? pull : is_sum ? NULL : push;
    size_t n_terms = push != NULL ? 1 : 0;
    if (split_overflowed_sum(transfer, workspace, &push, &n_terms, error) != GF_OK)
        return error->code;
    if (n_terms == 1 &&
        (padding > 0 || shard_request_reads_in_place(&transfer->request, shards, chunk))) {
        copy_chunk(transfer->buffer, push, chunk->bytes);
        memset(transfer->buffer + chunk->bytes, 0, padding);
        push = transfer->buffer;
    }
    return shard_request_through_slot(&transfer->request, shards, chunk, push, n_terms, pull,
                                      error);
}

void transfer_begin(struct transfer *transfer, const struct workspace *workspace)
{
    gf_error *error = &transfer->outcome;
    gf_code code = GF_OK;
    if (transfer->request.part == NULL)
        transfer->result = gather_inputs(transfer, workspace, transfer->buffer);
    else if (transfer->bucket == NULL)
        code = begin_exact(transfer, workspace, error);
    else
        code = bucket_send(transfer->bucket, workspace->shards, &transfer->chunk,
                           gather_inputs(transfer, workspace, workspace->sum), transfer->buffer,
                           &transfer->request, error);
    error->code = code;
}

/* -- Delivering the result --------------------------------------------------------------------- */

static void deliver_result(struct transfer *transfer, const struct workspace *workspace)
{
    const struct chunk *chunk = &transfer->chunk;
    uint8_t *output = chunk_output(chunk, workspace->shards->group->rank);
    if (transfer->bucket != NULL) {
        transfer->largest = bucket_receive(transfer->bucket, chunk, transfer->buffer, output);
        transfer->result = output;
    }
    if (transfer->result == NULL)
        return;
    copy_chunk(output, transfer->result, chunk->bytes);
    for (size_t i = 0; i < workspace->machine->n; i++) {
        const struct neighbour *follower = &workspace->machine->neighbours[i];
        if (segment_has_target(chunk->segment, follower->rank))
            copy_chunk(neighbour_entry(follower, transfer->number), transfer->result, chunk->bytes);
    }
}

bool transfer_try_end(struct transfer *transfer, const struct workspace *workspace)
{
    if (transfer->outcome.code == GF_OK && !shard_request_has_ended(&transfer->request))
        return false;
    if (transfer->outcome.code == GF_OK)
        transfer->outcome.code = shard_request_outcome(&transfer->request, &transfer->outcome);
    shard_request_clear(&transfer->request);
    if (transfer->outcome.code == GF_OK)
        deliver_result(transfer, workspace);
    return true;
}
