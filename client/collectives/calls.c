#include "collectives/calls.h"

#include <stdio.h>
#include <string.h>

enum {
    VOTE_ELEMENTS = CALLS_OF_ROUND * sizeof(struct call_vote) / sizeof(int64_t)
};

void calls_init(struct calls *calls, const struct shards *shards, bool is_shown)
{
    *calls = (struct calls){.part.shard = &shards->list[MAIN_SHARD], .is_shown = is_shown};
    snprintf(calls->part.name, sizeof calls->part.name, "%s.calls", shards->group->name);
}

void calls_add(struct calls *calls, const struct shards *shards, struct transfer *transfer)
{
    transfer->outcome.code = GF_OK;
    transfer->sum_of_hashes = transfer->hash;
    transfer->shapes_differ = false;
    if (shards->group->workers == 1 && !calls->is_shown)
        atomic_store(&transfer->is_done, true);
    else
        calls->waiting[calls->n_waiting++] = transfer;
}

static struct call_vote vote_of(const struct transfer *transfer)
{
    const int64_t shape = transfer->shape;
    return (struct call_vote){transfer->hash, 1, shape != 0, shape, shape * shape};
}

/* Numbers are all equal only if the mean of their squares is the square of their mean. */
static bool shapes_are_equal(const struct call_vote *sum)
{
    const int64_t mean = sum->shapes > 0 ? sum->shape / sum->shapes : 0;
    return sum->shape == sum->shapes * mean && sum->shape_squared == sum->shape * mean;
}

static gf_code calls_begin_round(struct calls *calls, const struct shards *shards, gf_error *error)
{
    const uint64_t count = VOTE_ELEMENTS;
    struct shard_request *request = &calls->request;
    memset(calls->votes, 0, sizeof calls->votes);
    for (size_t i = 0; i < calls->n_waiting && i < CALLS_OF_ROUND; i++)
        calls->votes[i] = vote_of(calls->waiting[i]);
    shard_request_reserve(request, shards, &calls->part, true, false);
    request->gradients[0] = (gf_gradient){.data = calls->sums, .bytes = sizeof calls->sums};
    const gf_node node = {
        .name = "calls", .dtype = GF_I64, .shape = &count, .ndim = 1, .auxiliary = true};
    gf_job_args spec = shard_part_spec(shards);
    spec.nodes = &node;
    spec.n_nodes = 1;
    spec.internal = !calls->is_shown;
    const gf_push_args push = {.tensors = &(gf_tensor){0, GF_I64, &count, 1, calls->votes},
                               .n_tensors = 1};
    return shard_request_start(request, shards, &spec, push, 1, error);
}

/* After a failure, the oldest call ends the communicator, so no further round begins. */
static void calls_end_round(struct calls *calls, const struct shards *shards, gf_code code)
{
    size_t n = 0;
    shard_request_clear(&calls->request);
    shard_request_release(&calls->request);
    while (code == GF_OK && n < CALLS_OF_ROUND && calls->votes[n].machines == 1 &&
           (n == 0 || calls->sums[n].machines == shards->group->workers)) {
        calls->waiting[n]->sum_of_hashes = calls->sums[n].hash;
        calls->waiting[n]->shapes_differ = !shapes_are_equal(&calls->sums[n]);
        atomic_store(&calls->waiting[n++]->is_done, true);
    }
    if (code != GF_OK) {
        calls->waiting[0]->outcome.code = code;
        atomic_store(&calls->waiting[0]->is_done, true);
        calls->has_failed = true;
    }
    calls->n_waiting -= n;
    memmove(calls->waiting, calls->waiting + n, calls->n_waiting * sizeof(struct transfer *));
}

void calls_advance(struct calls *calls, const struct shards *shards)
{
    if (calls->part.is_busy && shard_request_has_ended(&calls->request))
        calls_end_round(calls, shards,
                        shard_request_outcome(&calls->request, &calls->waiting[0]->outcome));
    if (calls->part.is_busy || calls->n_waiting == 0 || calls->has_failed)
        return;
    const gf_code code = calls_begin_round(calls, shards, &calls->waiting[0]->outcome);
    if (code != GF_OK)
        calls_end_round(calls, shards, code);
}
