/* The requests Claim, Save and Load of an elastic job. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

void claim_take(struct core *core, const struct event *event, struct update *update);
void claim_load(struct core *core, const struct event *event, struct reply *reply);
void claim_save(struct core *core, const struct event *event, struct reply *reply);

/* Commits the checkpoints that are due, and answers the claims that wait. */
void claims_serve(struct core *core, struct update *update);

/* The checkpoint part that the event may change, and the log space for that. NULL: there is
 * none. */
const struct part *claim_room_needed(const struct core *core, const struct event *event,
                                     uint64_t *bytes);
