/* The share of a token: its jobs together get at most two thirds of what all other jobs leave. So
 * there is always room for others, and whoever has most is refused first. Jobs that have ended
 * count for nobody, and are deleted when their room is needed. A client that may use all jobs has
 * no such limit, because it can end them anyway. */
#pragma once

#include "core/core.h"

enum resource {
    RESOURCE_LOG,  /* records in the log of a store, with small tensors */
    RESOURCE_DISK, /* large tensors that a store has copied */
    RESOURCE_SUMS,
    RESOURCE_STAGING,
    RESOURCE_LISTS, /* core.overhead */
    RESOURCE_JOBS,
    RESOURCE_COUNT
};

enum {
    STORED_COUNT = RESOURCE_DISK + 1 /* the resources of a store */
};

/* May the jobs of the scope get `need` more for the part, which may be new? Else returns
 * CODE_RESOURCE_EXHAUSTED. */
MUST_USE enum code share_check(struct core *core, const struct scope *scope,
                               const struct part *part, enum resource resource, uint64_t need,
                               struct error *error);

/* job_goes_on(), if the share has room for a job that has ended. */
MUST_USE enum code share_resume(struct core *core, const struct scope *scope, struct job *job,
                                bool helper, struct error *error);
