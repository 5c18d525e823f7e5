/* The determinism check finds programs whose result would depend on failures.
 *
 * - A worker computes its first micro-batch twice, which must not change the state. Gradients
 *   that differ grossly are an error. A smaller difference causes only a message, because many GPU
 *   kernels are not deterministic. With local
 *   steps, the comparison in elastic/state/comparison.h replaces this slow repetition. A program that
 *   makes its own trial can also turn the repetition off.
 * - A worker undoes its second update and repeats it. Both must change the state in the same
 *   way. The first update is unsuitable, because optimizers create their arrays in it. It is
 *   checked only if the worker has loaded a checkpoint, and would otherwise push from an
 *   unchecked state.
 *
 * States are compared by the hashes of their arrays, so only undoing the update needs a copy.
 *
 * A worker that fails the check deletes the job if the job is new and has no other workers.
 * Otherwise, the corrected program would continue from the wrong steps. */
#pragma once

#include "elastic/state/loop_state.h"

void determinism_init(gf_loop *loop);
void determinism_free(struct determinism_check *check);

/* For a loop that has failed. Returns the sentence of gf_loop_abandon_new_job(). */
const char *determinism_abandon_new_job(gf_loop *loop);

/* Call it before the program gets a step. */
bool determinism_begin_step(gf_loop *loop);

/* Call it when the step has its outcome. Further calls do nothing. */
bool determinism_begin_update(gf_loop *loop);

/* Call it after the update. *repeats: the update is undone, and the program must get the step
 * again. may_repeat: false if the training ends here. */
bool determinism_end_step(gf_loop *loop, bool may_repeat, bool *repeats);

/* Call it when the program asks for a micro-batch. *repeats: it must get the last one again. */
bool determinism_repeat_microbatch(gf_loop *loop, bool *repeats);

/* Will the program get its current micro-batch again, so that this push is not added? */
bool determinism_discards_microbatch(const gf_loop *loop);

/* Call it before the program gets a new micro-batch. */
bool determinism_begin_microbatch(gf_loop *loop);

/* Checks loop.pushed. sample: its fingerprint, or NULL. *counts false: the micro-batch will be
 * repeated, and must not be added. */
bool determinism_check_push(gf_loop *loop, const struct fingerprint *sample, uint32_t weight,
                            bool *counts);

/* The worker has lost its assignment, so a check of a micro-batch begins anew. */
void determinism_drop_microbatch(struct determinism_check *check);
