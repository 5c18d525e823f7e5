/* A *tombstone* records that a run of an elastic job was deleted or superseded. Without it, the
 * workers would take the missing job for a lost disk, and would recover it.
 *
 * 1. When an elastic job is deleted, the server stores a tombstone for its run, also on disk.
 * 2. Health checks carry the tombstones of a job's name in both directions, so a server with an
 *    empty disk or an old backup learns of them. See core/requests/runs.h.
 * 3. The server refuses a worker whose run has a tombstone.
 *
 * When there is no room for a new tombstone, it replaces only one of the same job name, or of a
 * name that the request's token may delete. A client could otherwise bring back another user's
 * deleted run, by pushing out its tombstone. */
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
