/* Builds the replies to requests, and adds them to the actions of a step. */
#pragma once

#include "core/core.h"

void reply_begin(struct reply *reply, const struct event *event);

/* The reply to the event itself. Fill it in, then call reply_send(). */
struct reply *reply_to(struct update *update, const struct event *event);

/* The reply to a push that the peer offered in an earlier step: peer->intake.reply. */
struct reply *reply_to_push(struct peer *peer, const struct push *push);

void reply_send(struct core *core, struct update *update, struct action *action,
                struct reply *reply);

/* Begins reply->error with the push that is refused. */
void reply_name_push(struct reply *reply, uint32_t worker);

/* Answers a push that is not added because of push_is_undecidable(). Only its client knows whether
 * it has sent the push before. */
void reply_undecided(struct core *core, struct update *update, struct reply *reply);

/* Answers a push that is not added. repeated: the key of the same push, sent earlier. NULL: the
 * push is refused with reply->error. */
void reply_not_counted(struct core *core, struct update *update, struct reply *reply,
                       uint32_t worker, uint64_t round, const struct idempotency_key *repeated);
