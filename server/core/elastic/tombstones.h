/* Tombstones mark the deleted runs of elastic jobs. A worker recovers a job that its server lacks,
 * so the server must know the difference between a deletion and a loss.
 *
 * 1. The deletion of an elastic job writes a tombstone for its run, also in the store.
 * 2. Each worker that joins a job learns of the last tombstones of its name, and repeats them
 *    whenever it joins again. So a server with an empty disk or an old backup learns of them.
 * 3. A job whose run has a tombstone is deleted. A worker of such a run is refused. */
#pragma once

#include "core/core.h"

struct job;

struct tombstones {
    /* A ring of RECORD_TOMBSTONE, in which `part` is the hash of the job's name. */
    struct record ring[LIMIT_TOMBSTONES];
    uint64_t count;
};

/* Step 1. */
void tombstones_note(struct core *core, const char *job, uint64_t run);

/* Adds tombstones for the runs that workers are recovering, for the runs of gradient shards, and
 * for the run that was last replaced. Call it only when a user deletes the job: a worker that
 * abandons its new job must not delete a trained model. */
void tombstones_note_related(struct core *core, const struct job *job);

void tombstones_restore(struct core *core, const struct record *record);

/* Writes the last tombstones of the job, the newest first, and returns their number. */
size_t tombstones_of(const struct core *core, const char *job,
                     uint64_t to[static LIMIT_NAMED_RUNS]);

/* The run of the tombstone at index `age`, counted from the newest, of any job. 0: there is
 * none. */
uint64_t tombstones_at(const struct core *core, uint64_t age);

bool tombstones_have(const struct core *core, const char *job, uint64_t run);
