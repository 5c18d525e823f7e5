/* Ends the runs for which a health check brings tombstones: see core/elastic/tombstones.h.
 *
 * A deleted run loses all its parts. A superseded run has lost its name to a different run. It keeps
 * its checkpoint, which becomes the job NAME.RUN. The workers of both get CODE_NOT_FOUND. */
#pragma once

#include "core/core.h"

/* Applies the tombstones of event->health_check. net/authorize.c has checked the right to delete.
 * While the store is full, no tombstone is added, and a superseded run keeps its name. */
MUST_USE enum code runs_learn_tombstones(struct core *core, struct update *update,
                                         const struct event *event, struct error *error);

/* The log space for runs_learn_tombstones(). 0: the health check has no tombstones. */
uint64_t runs_record_room(const struct health_check *check);

/* CODE_NOT_FOUND: the run of a new checkpoint part or gradient shard has a tombstone. */
MUST_USE enum code runs_admit_part(const struct core *core, const struct part_spec *spec,
                                   struct error *error);
