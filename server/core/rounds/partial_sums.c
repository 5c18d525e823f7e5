#include "core/rounds/partial_sums.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "core/rounds/pushes.h"

uint64_t shares_bytes(const struct part *part)
{
    return sizeof(struct round_shares) + part->n_chunks * sizeof(struct chunk_total);
}

void shares_free(struct round_shares *shares)
{
    if (shares != NULL)
        free(shares->list);
    free(shares);
}

struct share share_of_push(const struct push *push)
{
    return (struct share){push->worker, share_microbatches(push->sequence)};
}

static uint32_t chunk_of_push(const struct push *push)
{
    return (uint32_t)push->sequence;
}

enum code share_check(const struct push *push, struct error *error)
{
    const struct part *part = push->part;
    const struct share share = share_of_push(push);
    if (share.microbatches == 0 || share.microbatches > part->rules.world_size - share.first)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a share of %" PRIu32
                         " micro-batches does not fit into a step of %" PRIu32,
                         share.microbatches, part->rules.world_size);
    if (chunk_of_push(push) >= part->n_chunks)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "there is no chunk %" PRIu32 ": the job has %" PRIu32 " chunks",
                         chunk_of_push(push), part->n_chunks);
    if (push->partial.skipped > share.microbatches)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a share cannot skip more micro-batches than it has");
    if (push->final || push->any_round)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a partial sum can have neither `final` nor `any_round`");
    if (push->partial.high_components > 0 && push->print.weight > 1)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a partial sum cannot have both high terms and a factor in `weight`");
    return CODE_OK;
}

enum code share_check_node(const struct push *push, uint64_t node, uint32_t n_terms,
                           struct error *error)
{
    const struct part *part = push->part;
    const uint32_t chunk = chunk_of_push(push);
    if (node < part->chunk_begins[chunk] || node >= part->chunk_begins[chunk + 1])
        return error_set(error, CODE_UNKNOWN_NODE, "node %" PRIu64 " is not in chunk %" PRIu32,
                         node, chunk);
    if ((part->tape.nodes[node].is_loss ? push->partial.loss_weight : push->partial.weight) == 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %" PRIu64 " has a term, but its micro-batches have the weight 0",
                         node);
    if (n_terms > FOLD_TERMS_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT, "node %" PRIu64 " has more than %d terms",
                         node, FOLD_TERMS_MAX);
    return CODE_OK;
}

enum code shares_admit(const struct round *round, const struct push *push, struct error *error)
{
    const struct round_shares *shares = round->shares;
    const struct share share = share_of_push(push);
    const struct pushed_share *known = pushed_share_find(shares->list, shares->n, share);
    const struct chunk_total *total = &shares->chunks[chunk_of_push(push)];
    if (known != NULL && !shares_equal(known->share, share))
        return error_set(error, CODE_ALREADY_EXISTS,
                         "the micro-batches %" PRIu32 " to %" PRIu32 " of step %" PRIu64
                         " overlap the share %" PRIu32 " to %" PRIu32 ", which was pushed first",
                         share.first, share.first + share.microbatches - 1, round->number,
                         known->share.first, known->share.first + known->share.microbatches - 1);
    if (push->partial.weight > UINT32_MAX - total->weight ||
        push->partial.loss_weight > UINT32_MAX - total->loss_weight)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the weights of the micro-batches of a step may add up to %" PRIu32
                         " at most",
                         UINT32_MAX);
    return CODE_OK;
}

bool shares_reserve(struct round_shares *shares)
{
    if (shares->n < shares->capacity)
        return true;
    const size_t capacity = 2 * shares->capacity + 8;
    struct pushed_share *list = realloc(shares->list, capacity * sizeof *list);
    if (list == NULL)
        return false;
    shares->list = list;
    shares->capacity = capacity;
    return true;
}

/* Finds the share in the list, or inserts it. */
static struct pushed_share *shares_need(struct round_shares *shares, struct share share,
                                        uint32_t n_chunks)
{
    const struct share rest = {share.first, LIMIT_WORLD_SIZE};
    const struct pushed_share *next = pushed_share_find(shares->list, shares->n, rest);
    const size_t at = next == NULL ? shares->n : (size_t)(next - shares->list);
    if (next == NULL || !shares_equal(next->share, share)) {
        must(shares->n < shares->capacity);
        memmove(&shares->list[at + 1], &shares->list[at], (shares->n++ - at) * sizeof *next);
        shares->list[at] = (struct pushed_share){share, n_chunks};
    }
    return &shares->list[at];
}

static void complete_chunk(struct round *round, uint32_t chunk)
{
    const struct part *part = round->part;
    const struct chunk_total *total = &round->shares->chunks[chunk];
    for (uint32_t id = part->chunk_begins[chunk]; id < part->chunk_begins[chunk + 1]; id++) {
        struct slot *slot = &round->slots[id];
        slot->weight = part->tape.nodes[id].is_loss ? total->loss_weight : total->weight;
        if (slot->eligible > 0)
            round->complete[round->n_complete++] = id;
        else
            slot->complete = true;
    }
}

bool shares_count(struct round *round, const struct push *push)
{
    const struct share share = share_of_push(push);
    struct chunk_total *total = &round->shares->chunks[chunk_of_push(push)];
    total->microbatches += share.microbatches;
    total->weight += push->partial.weight;
    total->loss_weight += push->partial.loss_weight;
    if (total->microbatches == round->part->rules.world_size)
        complete_chunk(round, chunk_of_push(push));
    return --shares_need(round->shares, share, round->part->n_chunks)->missing_chunks == 0;
}

const struct pushed_share *pushed_share_find(const struct pushed_share *pushed, size_t n,
                                             struct share share)
{
    size_t low = 0, high = n;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (pushed[middle].share.first + pushed[middle].share.microbatches <= share.first)
            low = middle + 1;
        else
            high = middle;
    }
    return low < n && shares_overlap(pushed[low].share, share) ? &pushed[low] : NULL;
}
