/* Reclaims the memory of inactive jobs. Call these functions before any action of the step refers
 * to a round. */
#pragma once

#include "core/core.h"
#include "core/state.h"

static inline bool reclaim_is_due(const struct core *core)
{
    return core->memory.need != NEED_NONE || core->has_too_many_jobs;
}

/* Frees the memory of inactive jobs that the previous step has granted to another part. */
void reclaim_memory(struct core *core, struct update *update);

/* Deletes the jobs that have ended more than ENDED_JOB_MS ago. */
void reclaim_old_jobs(struct core *core, struct update *update);
