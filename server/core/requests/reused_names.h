/* Answers the pushes that are not added, and keeps a new run from taking the pushes of another run
 * with the same job name for its own. core/rounds/seats.h lists the cases. */
#pragma once

#include "core/core.h"

struct push;

/* Notes a push that add_grad_all() is about to add. */
void reuse_note_accepted(struct core *core, struct update *update, struct peer *peer,
                         const struct push *push);

/* Answers a push that the peer no longer has an intake for. With `repeated`, the push is a
 * duplicate. Otherwise it is refused with reply->error, which waits if that is a conflict with a
 * client that may be alive. */
void reuse_answer_uncounted(struct core *core, struct update *update, struct reply *reply,
                            const struct push *push, const struct idempotency_key *repeated);

/* Answers the waiting conflicts whose other client has answered, has gone, or has had its time. */
void disputes_decide(struct core *core, struct update *update);

/* When the first waiting conflict is decided without an answer, or NO_WAKE. */
uint64_t disputes_wake_ms(const struct core *core);

/* Drops the waiting conflict of a lost peer, if it has one. */
void dispute_forget(struct peer *peer);
