/* The in-place fold of a round: final pushes are folded where they are, in shared memory or in
 * their staging, and a store gets only the sums. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* True if the push will probably wait here, so that the store should not copy it as it arrives. */
bool in_place_may_save_store(const struct core *core, const struct push *push);

/* Takes that back: the store copies the body when it is granted the next time. */
void in_place_needs_store(struct intake *intake);

/* Lets the push wait here instead of for staging. Returns false if it must be copied. */
bool in_place_join(struct core *core, struct intake *intake);

/* The push's intake has ended. Does nothing for a push that was never here. */
void in_place_leave(struct core *core, struct push *push);

/* The round's waiting pushes wait for staging instead. */
void in_place_release(struct core *core, struct round *round);

/* Releases only those that have staging, which a fold can free when they count. */
void in_place_release_staged(struct core *core, struct round *round);

/* EVENT_FLUSH. The intake is not INTAKE_HELD afterwards. */
void in_place_flush(struct core *core, struct intake *intake);

/* A push that was held must count before another client pushes as its worker, which would displace
 * it. CODE_UNAVAILABLE: it is released, and that client has to repeat its push. */
MUST_USE enum code in_place_prepare_push(struct core *core, const struct peer *peer,
                                         const struct push *probe, struct error *error);

/* Pushes that were held must count before a request closes their round. CODE_UNAVAILABLE: they are
 * released, and the client has to repeat its request. */
MUST_USE enum code in_place_prepare_close(struct core *core, struct round *round,
                                          struct error *error);

/* Releases the pushes of a round when the first of them has waited long enough. */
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
