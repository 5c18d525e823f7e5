/* backwardDenseFrom of TorchLean: the loop over a tape from its end, with grads_step() as each
 * step. */
#pragma once

#include "graph.h"

/* backwardDenseFromStep: runs the backward function of node `id` with the gradient in its slot, and
 * adds the contributions in their order. If one is refused, none is added. A frozen node changes
 * nothing. Errors are those of grads_read(), graph_vjp() and grads_step(). */
MUST_USE enum code backward_step(const struct graph *graph, struct grads *grads, size_t id,
                                 struct error *error);

/* Begins with an array of the seeds, and makes a step for each node from the last to the first. On
 * success, the caller frees *grads with grads_free(). ACCUMULATION_EXACT: sums as the server
 * computes them. ACCUMULATION_IN_ORDER: sums of floats as in the source. Errors are those of
 * backward_step(). */
MUST_USE enum code backward_dense_from(const struct graph *graph, enum accumulation accumulation,
                                       struct grads *grads, struct error *error);
