/* The ended runs of a job's name that a worker has heard of. No server talks to another, so workers
 * pass these tombstones on in their health checks. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
    TOMBSTONES_MAX = 8
};

enum run_fate {
    RUN_LIVES,
    RUN_DELETED,
    RUN_SUPERSEDED /* the run has lost the job's name to an older run */
};

struct tombstone_list {
    struct ended_run {
        uint64_t run;
        enum run_fate fate;
    } all[TOMBSTONES_MAX]; /* the newest first */
    size_t n;
};

enum run_fate tombstone_list_find(const struct tombstone_list *list, uint64_t run);

/* Adds a tombstone unless the run has one. A full list drops its oldest entry. */
void tombstone_list_add(struct tombstone_list *list, uint64_t run, enum run_fate fate);

/* Writes the runs with this fate, the newest first, and returns their number. */
size_t tombstone_list_runs(const struct tombstone_list *list, enum run_fate fate,
                           uint64_t runs[static TOMBSTONES_MAX]);
