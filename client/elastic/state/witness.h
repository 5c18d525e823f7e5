/* A worker that loads a checkpoint must compute from it what the job has computed. That reveals other
 * code, other data, and anything that the gradients depend on although the state lacks it.
 *
 * 1. A worker whose state is a checkpoint takes the fingerprint of the first micro-batch that it
 *    pushes from that state. This is the checkpoint's *witness*, and it costs no computing.
 * 2. It sends the witness to the coordinator, and writes it beside its file in the checkpoint folder.
 *    A worker that leaves has saved before, and computes one micro-batch only for this.
 * 3. A worker that has skipped steps by a load computes that micro-batch before any other. After a
 *    fault (see elastic/step/recomputation.h), it ends, and has pushed and saved nothing.
 *
 * What can go wrong:
 *   1  the worker is lost before its push     the checkpoint has no witness, and loads unchecked
 *   3  the witness is still being computed    the worker waits while the coordinator expects it
 *   3  the checkpoint is replaced meanwhile   the worker loads the newer one before its next step
 *   3  the job has other settings now         after an import, the witness does not apply
 *   3  the worker has added gradients before  nobody knows who is wrong, so it stops the job */
#pragma once

#include "elastic/state/loop_state.h"

void witness_init(gf_loop *loop);

/* Call it before the loop's connections close. */
void witness_cancel(gf_loop *loop);

/* Call it before the worker asks for a step. *needs_newer: it must load the newest checkpoint. */
bool witness_prepare_step(gf_loop *loop, bool *needs_newer);

/* The coordinator has accepted the worker's state between two steps. */
void witness_note_digest(gf_loop *loop, struct state_digest digest);

/* Waits for a witness that the worker needs before it may claim work. */
bool witness_await(gf_loop *loop);

/* The next three return true, and set loop.index, if the program must compute a micro-batch. */
bool witness_begin_check(gf_loop *loop);
bool witness_complete_file(gf_loop *loop); /* for a step that has its outcome; may fail the loop */
bool witness_begin_last(gf_loop *loop);

/* Stores the last witness, as far as the servers and the folder answer. */
void witness_end_last(gf_loop *loop);

/* Would the next fingerprint become a witness? */
bool witness_is_wanted(const gf_loop *loop);

/* Both take a push. sample: NULL with the weight 0, or if it is not finite */
void witness_take_added(gf_loop *loop, const struct fingerprint *sample, uint32_t weight);
bool witness_take_discarded(gf_loop *loop, const struct fingerprint *sample, uint32_t weight);
