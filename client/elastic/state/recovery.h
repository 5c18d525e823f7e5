/* Brings a worker's state up to date with its job, and gets permission to begin a step. The same
 * code handles a start, a join, a checkpoint, a worker that was frozen and the loss of a server,
 * so a rare failure runs code that is used all the time. docs/design/elastic.md has the rules.
 *
 * 1. If anything has failed, the worker checks its servers, and chooses a coordinator.
 * 2. It reports its position to the coordinator, and follows the orders in the answers:
 *      ORDER_HASH   report the hash of the state, for a checkpoint
 *      ORDER_SAVE   upload the state
 *      ORDER_WRITE  write the state to the checkpoint folder
 *      ORDER_LOAD   fetch the checkpoint
 *      ORDER_MOVE   go back to 1, and choose the coordinator that the answer names
 *      ORDER_START  begin the step, on the placement that the answer names
 *
 * A failover in the middle of a step only restarts that step's sum. It neither hashes nor saves
 * the state, because the program may already have changed a part of it. */
#pragma once

#include "elastic/state/loop_state.h"

/* Repeats the above until the step has begun, the result is saved, or the state must be replaced: by
 * loop.fetched, or because folder_has_shown_result(). First recovers from the loop's failure, if it has one.
 * want: WANT_STEP and WANT_RESULT between steps, WANT_RESUME within one, and WANT_STATE for a new
 * worker, which begins the run if there is none */
bool recovery_sync(gf_loop *loop, Gradfold__V1__Want want);

static inline bool recovery_has_fetched(const gf_loop *loop)
{
    return loop->fetched.head.exists;
}
