#include "core/rounds/rates.h"

#include <inttypes.h>
#include <stdlib.h>

#include "core/rounds/arrays.h"

static enum code check_rate(double rate, const struct optimizer *optimizer, const char *owner,
                            struct error *error)
{
    if (!rate_is_valid(rate))
        return error_set(error, CODE_INVALID_ARGUMENT, "lr is %g, and must be from 0 to %.0f", rate,
                         RATE_MAX);
    if (!optimizer_takes_gradients(optimizer->kind))
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "the push has `lr`, but the %s optimizer is %s, which has no rate. Leave it "
            "out, or give rates for the nodes that have one",
            owner, optimizer_name(optimizer->kind));
    return CODE_OK;
}

enum code rates_check(const struct part *part, const struct push_offer *offer, struct error *error)
{
    if (!offer_has_rates(offer))
        return CODE_OK;
    if (part->held == nullptr || offer->is_initial)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "`lr` needs a job that was created with `initial` and an optimizer");
    if (offer->has_lr && check_rate(offer->lr, &part->optimizer, "job's", error) != CODE_OK)
        return error->code;
    for (size_t i = 0; i < offer->n_lrs; i++) {
        const uint32_t id = offer->lr_nodes[i];
        if (id >= part->tape.size)
            return error_set(error, CODE_UNKNOWN_NODE,
                             "the rate of node %" PRIu32 ": the job has only %zu nodes", id,
                             part->tape.size);
        if (i > 0 && id <= offer->lr_nodes[i - 1])
            return error_set(error, CODE_INVALID_ARGUMENT, "the nodes of `lrs` must be ascending");
        if (check_rate(offer->lrs[i], &part->held[id].optimizer, "node's", error) != CODE_OK) {
            error_prefix(error, "node %" PRIu32 " '%.80s': ", id, part->tape.nodes[id].name);
            return error->code;
        }
    }
    return CODE_OK;
}

static int compare_nodes(const void *a, const void *b)
{
    const uint32_t x = *(const uint32_t *)a, y = *(const uint32_t *)b;
    return (x > y) - (x < y);
}

static double rate_of(const struct part *part, const struct push_offer *offer, uint32_t node)
{
    const struct held_node *held = &part->held[node];
    const uint32_t *named = offer->n_lrs == 0 ? nullptr
                                              : bsearch(&node, offer->lr_nodes, offer->n_lrs,
                                                        sizeof node, compare_nodes);
    if (named != nullptr)
        return offer->lrs[named - offer->lr_nodes];
    return offer->has_lr && !held->has_own_optimizer ? offer->lr
                                                     : held->optimizer.numbers[NUMBER_LR];
}

bool rates_copy(struct push *push, const struct push_offer *offer)
{
    if (!offer_has_rates(offer) || push->n_terms == 0)
        return true;
    push->rates = malloc(push->n_terms * sizeof *push->rates);
    for (uint32_t i = 0; push->rates != nullptr && i < push->n_terms; i++)
        push->rates[i] = rate_of(push->part, offer, push->terms[i].node);
    return push->rates != nullptr;
}

void rates_count(struct round *round, const struct push *push)
{
    struct part *part = round->part;
    struct rate_range range = {.lowest = RATE_MAX};
    for (uint32_t i = 0; i < push->n_terms && part_has_optimizers(part); i++) {
        const uint32_t node = push->terms[i].node;
        const struct optimizer *optimizer = &part->held[node].optimizer;
        const double rate = push->rates != nullptr ? push->rates[i] : optimizer->numbers[NUMBER_LR];
        rate_sum_add(&round->changes[node].rates, rate);
        if (optimizer_takes_gradients(optimizer->kind))
            range = (struct rate_range){true, rate < range.lowest ? rate : range.lowest,
                                        rate > range.highest ? rate : range.highest};
    }
    if (range.exists)
        part->last_rates = range;
}
