/* Tombstones mark the runs of elastic jobs that were deleted or superseded. A worker recovers a job
 * that its server lacks, so the server must know the difference between a deletion and a loss.
 *
 * 1. The deletion of an elastic job writes a tombstone for its run, also in the store.
 * 2. Health checks carry the tombstones of a job name in both directions. So a server with an empty
 *    disk or an old backup learns of them: see core/requests/runs.h.
 * 3. A worker whose run has a tombstone is refused.
 *
 * Dropping a tombstone lets its run come back. So a new tombstone replaces only one of the same
 * name, or of a name that the request's token may delete. */
#pragma once

#include "core/core.h"

struct tombstone {
    uint64_t name_hash;
    uint64_t serial; /* a newer tombstone has a higher one; 0: the slot is free */
    uint64_t run;
    enum tombstone_kind kind;
    char job[LIMIT_NAME + 1];
    struct record record; /* RECORD_TOMBSTONE */
    uint64_t record_step; /* core.steps when `record` was last listed */
};

struct tombstones {
    struct tombstone slots[LIMIT_TOMBSTONES];
    size_t n_slots; /* the slots from this index on were never used */
    uint64_t last_serial;
};

/* Adds a tombstone, unless the run has one of either kind. `scope`: the names whose tombstones may
 * be evicted. If the table is full of other names, the run gets no tombstone. */
void tombstones_note(struct core *core, struct name_scope scope, const char *job, uint64_t run,
                     enum tombstone_kind kind);

/* Returns false if the record is invalid. */
MUST_USE bool tombstones_restore(struct core *core, const struct record *record);

/* Writes the runs of the job's tombstones of one kind, the newest first. Returns their number. */
size_t tombstones_of(const struct core *core, const char *job, enum tombstone_kind kind,
                     uint64_t to[static LIMIT_NAMED_RUNS]);

/* The number of the job's tombstones of both kinds. */
size_t tombstones_count(const struct core *core, const char *job);

/* Iterates over the tombstones of all jobs, in no particular order. Begins and ends with NULL. */
const struct tombstone *tombstones_next(const struct core *core, const struct tombstone *previous);

/* True if the run has a tombstone of either kind. */
bool tombstones_have(const struct core *core, const char *job, uint64_t run);
