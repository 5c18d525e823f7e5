/* Estimates the host memory that a job needs on this machine. Three decisions follow from it:
 *
 * - Memory is *tight* if two exact sums for each of the machine's workers would take more than a
 *   quarter of it. A worker then keeps one sum, which costs CPU time.
 * - The determinism check makes a copy only if all workers of the machine have room for it at once.
 * - A job that will not fit gets a warning. It is no error, because the estimate can be wrong.
 *
 * A wrong estimate never changes the result. docs/performance.md has the formula. */
#pragma once

#include "elastic/state/loop_state.h"

/* Call it before the worker loads a checkpoint. Fails if GRADFOLD_HOST_MEMORY is invalid. */
bool memory_estimate_init(gf_loop *loop);
void memory_estimate_free(struct memory_estimate *estimate);

/* Counts the workers again, and warns once if the job does not fit. Call it before each step. */
bool memory_estimate_update(gf_loop *loop);

/* Has each worker of the machine room for a copy of this size? Otherwise, logs that the worker skips
 * `check`, such as "the repeated update". */
bool memory_estimate_admits_copy(gf_loop *loop, uint64_t bytes, const char *check);
