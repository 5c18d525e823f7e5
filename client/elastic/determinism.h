/* The determinism check finds programs that a replay would change:
 *
 *   - The first micro-batch is computed twice. It must leave the state as it is. If its bytes
 *     differ, as with many GPU kernels, the worker only says so. With local steps it is computed
 *     once, because it is as long as a step, and the comparison with the job finds the same faults.
 *   - The second update is undone and made again. It must change the state, both times alike. The
 *     first update would not do: optimizers create their arrays in it. But a worker that has loaded
 *     a later checkpoint, and would next compute for the job, checks its first update, too.
 *   - elastic/comparison.h compares the worker with the job.
 *
 * States are compared by the hashes of their arrays. The only copy is for undoing the update.
 *
 * A worker that fails the check deletes a young job that it has trained, unless the job has other
 * workers. Otherwise a corrected program would continue from wrong steps. */
#pragma once

#include "elastic/loop_state.h"

void determinism_init(gf_loop *loop);
void determinism_free(struct determinism_check *check);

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

/* Checks loop.pushed. *counts false: the micro-batch will be repeated, and must not be added. */
bool determinism_check_push(gf_loop *loop, bool *counts);

/* The worker has lost its assignment, so a check of a micro-batch begins anew. */
void determinism_drop_microbatch(struct determinism_check *check);
