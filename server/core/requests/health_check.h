/* The health check that each worker of an elastic job sends to all of its servers. The request also
 * carries tombstones, and names the placements that are obsolete. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

void health_check_answer(struct core *core, const struct event *event, struct update *update,
                         struct reply *reply);

/* The log space for health_check_answer(). 0: it writes no record. */
uint64_t health_check_record_room(const struct core *core, const struct event *event);
