/* The runs of elastic jobs that were deleted. A worker puts back a job that its server lacks, so the
 * server must know the difference between a deletion and a loss.
 *
 * 1. The deletion of an elastic job notes its run, also in the store.
 * 2. Each worker that joins a job hears of the last deleted runs of its name, and repeats them
 *    whenever it joins again. So a server with an empty disk or an old backup learns of them.
 * 3. A job whose run is deleted is deleted. A worker of such a run is refused. */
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

/* Notes the runs that workers are putting back, those of placed parts, and the one that was last
 * replaced. Only a user's deletion means these: a worker that abandons its job must not end a trained model. */
void tombstones_note_related(struct core *core, const struct job *job);

void tombstones_restore(struct core *core, const struct record *record);

/* Writes the last deleted runs of the job, the newest first, and returns their number. */
size_t tombstones_of(const struct core *core, const char *job,
                     uint64_t to[static LIMIT_NAMED_RUNS]);

/* The run that was noted so many others ago, of any job. 0: there are not so many. */
uint64_t tombstones_at(const struct core *core, uint64_t age);

bool tombstones_have(const struct core *core, const char *job, uint64_t run);
