#include "core/rounds/node_runs.h"

#include "core/rounds/part.h"

struct tensor in_place_tensor(const struct push *push, uint32_t i)
{
    if (push->hold == HOLD_ARRIVED)
        return term_tensor(&push->terms[i]);
    return (struct tensor){.data = push->sources->tensors[i].iov_base,
                           .dtype = push->terms[i].dtype,
                           .weight = push->digest.weight};
}

/* Scales come before all codes of their tensor, so two such tensors are not one array. */
static bool terms_are_alike(const struct term *before, const struct term *term)
{
    return before->node + 1 == term->node && before->dtype == term->dtype &&
           !dtype_has_scales(term->dtype);
}

bool run_continues_in_push(const struct push *push, uint32_t i)
{
    if (i == 0 || !terms_are_alike(&push->terms[i - 1], &push->terms[i]))
        return false;
    const uintptr_t before = (uintptr_t)in_place_tensor(push, i - 1).data;
    const struct node *node = &push->part->tape.nodes[push->terms[i - 1].node];
    const uint64_t bytes = node->elements * dtype_size(push->terms[i].dtype);
    return before + bytes == (uintptr_t)in_place_tensor(push, i).data;
}

/* Residuals, scales and rounding depend on the place of an element in its node. */
static bool is_elementwise(const struct node *node)
{
    return node->elements > 0 && !node->has_residuals && !dtype_has_scales(node->dtype) &&
           node->rounding == ROUNDING_OFF && node->rows == 0;
}

static bool nodes_are_neighbors(const struct node *before, const struct node *node)
{
    return is_elementwise(before) && is_elementwise(node) && before->dtype == node->dtype &&
           before->auxiliary == node->auxiliary && before->offset + before->bytes == node->offset;
}

/* The lists must have the same pushes in the same order. A tensor for a frozen node has no term,
 * but can lie between two others. */
static bool staged_are_neighbors(const struct term *before, const struct term *term,
                                 uint64_t elements_before)
{
    for (; before != NULL && term != NULL; before = before->next, term = term->next) {
        if (before->push != term->push || !terms_are_alike(before, term))
            return false;
        if (before->offset + elements_before * dtype_size(term->dtype) != term->offset)
            return false;
    }
    return before == NULL && term == NULL;
}

bool run_continues_in_round(const struct round *round, uint32_t id, uint32_t in_place)
{
    const struct node *nodes = round->part->tape.nodes;
    const struct slot *before = &round->slots[id - 1], *slot = &round->slots[id];
    if (part_takes_partial_sums(round->part)) /* its tensors can be packed or lent */
        return false;
    if (part_optimizer_kind(round->part, id - 1) != OPTIMIZER_ADD ||
        part_optimizer_kind(round->part, id) != OPTIMIZER_ADD)
        return false;
    const bool has_accumulator = before->sum != NULL || slot->sum != NULL;
    const bool in_place_are_neighbors = before->offered == in_place && slot->offered == in_place;
    return !has_accumulator && in_place_are_neighbors &&
           nodes_are_neighbors(&nodes[id - 1], &nodes[id]) &&
           staged_are_neighbors(before->first, slot->first, nodes[id - 1].elements);
}
