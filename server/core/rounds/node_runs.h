/* Which small nodes a fold can treat as one array, a *run*.
 *
 * A model can have thousands of tiny tensors, and folding each one alone costs far more than its
 * additions. Sums are elementwise, so a run gives the same bits. It requires that the nodes have one
 * rule, and that their sums and the tensors of each push lie side by side in memory. */
#pragma once

#include "core/rounds/pushes.h"
#include "core/rounds/round.h"

/* Tensor i of a push that waits for an in-place fold. */
struct tensor in_place_tensor(const struct push *push, uint32_t i);

/* Does tensor i of such a push lie right behind the push's tensor for the node before? */
bool run_continues_in_push(const struct push *push, uint32_t i);

/* Can the sum of node `id` be computed together with that of node id - 1? Both take part in the fold.
 * in_place: the number of tensors for node `id` for which run_continues_in_push() is true. */
bool run_continues_in_round(const struct round *round, uint32_t id, uint32_t in_place);
