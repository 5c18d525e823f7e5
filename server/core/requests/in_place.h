/* The in-place fold of a round: final pushes whose tensors are in shared memory are folded there,
 * without a copy. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* Lets the push wait here instead of for staging. Returns false if it must be copied. */
bool in_place_join(struct core *core, struct intake *intake, uint64_t now_ms);

/* The push's intake has ended. Does nothing for a push that was never here. */
void in_place_leave(struct core *core, struct push *push);

/* The round's waiting pushes wait for staging instead. */
void in_place_release(struct core *core, struct round *round);

/* Releases the pushes that have waited for IN_PLACE_WAIT_MS. */
void in_place_expire(struct core *core, uint64_t now_ms);

/* True if the final pushes of all workers are accepted or wait here. */
bool in_place_ready(const struct round *round);

/* Starts the fold, or releases the pushes. */
void in_place_start(struct core *core, struct update *update, struct round *round);

/* All tasks have ended. Can the sums become those of the round? */
bool in_place_is_good(const struct batch *batch);

/* All tasks have ended. True: the sums are the round's. Commit in_place.pushes and close the round
 * in this step; the next round is open. False: the pushes wait for staging; drop the batch. */
bool in_place_end(struct core *core, struct batch *batch, uint64_t now_ms);
