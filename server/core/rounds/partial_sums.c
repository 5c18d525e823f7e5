#include "core/rounds/partial_sums.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "core/rounds/pushes.h"

uint64_t partial_sums_bytes(const struct part *part)
{
    return sizeof(struct partial_sums) + part->n_chunks * sizeof(struct chunk_total);
}

void partial_sums_free(struct partial_sums *partial_sums)
{
    if (partial_sums != NULL)
        free(partial_sums->list);
    free(partial_sums);
}

struct assignment assignment_of_push(const struct push *push)
{
    return (struct assignment){push->worker, partial_sum_microbatches(push->sequence)};
}

static uint32_t chunk_of_push(const struct push *push)
{
    return (uint32_t)push->sequence;
}

enum code partial_sum_check(const struct push *push, struct error *error)
{
    const struct part *part = push->part;
    const struct assignment assignment = assignment_of_push(push);
    if (assignment.microbatches == 0 ||
        assignment.microbatches > part->rules.world_size - assignment.first)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "an assignment of %" PRIu32
                         " micro-batches does not fit into a step of %" PRIu32,
                         assignment.microbatches, part->rules.world_size);
    if (push->partial.keeps_mean && assignment.microbatches != part->rules.world_size)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "only an assignment of all micro-batches can keep the mean");
    if (!push->partial.keeps_mean && chunk_of_push(push) >= part->n_chunks)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "there is no chunk %" PRIu32 ": the job has %" PRIu32 " chunks",
                         chunk_of_push(push), part->n_chunks);
    if (push->partial.skipped > assignment.microbatches)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a partial sum cannot skip more micro-batches than it has");
    if (push->final || push->any_round)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a partial sum can have neither `final` nor `any_round`");
    if (push->partial.high_components > 0 && push->digest.weight > 1)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a partial sum cannot have both high components and a factor in `weight`");
    return CODE_OK;
}

enum code partial_sum_check_node(const struct push *push, uint64_t node, uint32_t n_terms,
                                 struct error *error)
{
    const struct part *part = push->part;
    const uint32_t chunk = chunk_of_push(push);
    if (push->partial.keeps_mean && !part->tape.nodes[node].is_loss)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %" PRIu64 " has a component, but its worker keeps the mean", node);
    if (!push->partial.keeps_mean &&
        (node < part->chunk_begins[chunk] || node >= part->chunk_begins[chunk + 1]))
        return error_set(error, CODE_UNKNOWN_NODE, "node %" PRIu64 " is not in chunk %" PRIu32,
                         node, chunk);
    if ((part->tape.nodes[node].is_loss ? push->partial.loss_weight : push->partial.weight) == 0)
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "node %" PRIu64 " has a component, but its micro-batches have the weight 0", node);
    if (n_terms > FOLD_TERMS_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %" PRIu64 " has more than %d components", node, FOLD_TERMS_MAX);
    return CODE_OK;
}

enum code partial_sums_admit(const struct round *round, const struct push *push,
                             struct error *error)
{
    const struct partial_sums *partial_sums = round->partial_sums;
    const struct assignment assignment = assignment_of_push(push);
    const struct pushed_assignment *known =
        pushed_assignment_find(partial_sums->list, partial_sums->n, assignment);
    if (push->partial.keeps_mean && known != NULL)
        return error_set(error, CODE_ALREADY_EXISTS,
                         "cannot keep the mean of step %" PRIu64 ": it has other pushes",
                         round->number);
    if (push->partial.keeps_mean)
        return CODE_OK;
    const struct chunk_total *total = &partial_sums->chunks[chunk_of_push(push)];
    if (known != NULL && !assignments_equal(known->assignment, assignment))
        return error_set(
            error, CODE_ALREADY_EXISTS,
            "the micro-batches %" PRIu32 " to %" PRIu32 " of step %" PRIu64
            " overlap the assignment %" PRIu32 " to %" PRIu32 ", which was pushed first",
            assignment.first, assignment.first + assignment.microbatches - 1, round->number,
            known->assignment.first, known->assignment.first + known->assignment.microbatches - 1);
    if (push->partial.weight > UINT32_MAX - total->weight ||
        push->partial.loss_weight > UINT32_MAX - total->loss_weight)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the weights of the micro-batches of a step may add up to %" PRIu32
                         " at most",
                         UINT32_MAX);
    return CODE_OK;
}

bool partial_sums_reserve(struct partial_sums *partial_sums)
{
    if (partial_sums->n < partial_sums->capacity)
        return true;
    const size_t capacity = 2 * partial_sums->capacity + 8;
    struct pushed_assignment *list = realloc(partial_sums->list, capacity * sizeof *list);
    if (list == NULL)
        return false;
    partial_sums->list = list;
    partial_sums->capacity = capacity;
    return true;
}

/* Finds the assignment in the list, or inserts it. */
static struct pushed_assignment *partial_sums_need(struct partial_sums *partial_sums,
                                                   struct assignment assignment, uint32_t n_chunks)
{
    const struct assignment rest = {assignment.first, LIMIT_WORLD_SIZE};
    const struct pushed_assignment *next =
        pushed_assignment_find(partial_sums->list, partial_sums->n, rest);
    const size_t at = next == NULL ? partial_sums->n : (size_t)(next - partial_sums->list);
    if (next == NULL || !assignments_equal(next->assignment, assignment)) {
        must(partial_sums->n < partial_sums->capacity);
        memmove(&partial_sums->list[at + 1], &partial_sums->list[at],
                (partial_sums->n++ - at) * sizeof *next);
        partial_sums->list[at] = (struct pushed_assignment){assignment, n_chunks};
    }
    return &partial_sums->list[at];
}

static void complete_chunk(struct round *round, uint32_t chunk)
{
    const struct part *part = round->part;
    const struct chunk_total *total = &round->partial_sums->chunks[chunk];
    for (uint32_t id = part->chunk_begins[chunk]; id < part->chunk_begins[chunk + 1]; id++) {
        struct slot *slot = &round->slots[id];
        slot->weight = part->tape.nodes[id].is_loss ? total->loss_weight : total->weight;
        if (slot->eligible > 0)
            round->complete[round->n_complete++] = id;
        else
            slot->complete = true;
    }
}

static void count_chunk(struct round *round, const struct push *push, uint32_t chunk)
{
    struct chunk_total *total = &round->partial_sums->chunks[chunk];
    total->microbatches += assignment_of_push(push).microbatches;
    total->weight += push->partial.weight;
    total->loss_weight += push->partial.loss_weight;
    if (total->microbatches == round->part->rules.world_size)
        complete_chunk(round, chunk);
}

bool partial_sums_count(struct round *round, const struct push *push)
{
    struct part *part = round->part;
    struct pushed_assignment *pushed =
        partial_sums_need(round->partial_sums, assignment_of_push(push), part->n_chunks);
    if (push->partial.keeps_mean) {
        for (uint32_t chunk = 0; chunk < part->n_chunks; chunk++)
            count_chunk(round, push, chunk);
        pushed->missing_chunks = 0;
        part->kept_until = round->number + 1;
        round->traces->skips_norms = true; /* the round's zeros are not the gradient */
    } else {
        count_chunk(round, push, chunk_of_push(push));
        pushed->missing_chunks--;
    }
    return pushed->missing_chunks == 0;
}

const struct pushed_assignment *pushed_assignment_find(const struct pushed_assignment *pushed,
                                                       size_t n, struct assignment assignment)
{
    size_t low = 0, high = n;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (pushed[middle].assignment.first + pushed[middle].assignment.microbatches <=
            assignment.first)
            low = middle + 1;
        else
            high = middle;
    }
    return low < n && assignments_overlap(pushed[low].assignment, assignment) ? &pushed[low] : NULL;
}
