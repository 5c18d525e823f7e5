/* Finds the jobs whose rounds mostly wait for the disk.
 *
 * A round has waited at most as long as the disk was busy during it. Other jobs may have kept the
 * disk busy, so the round is charged no more than two average writes and its own bytes.
 *
 * All functions need the server's mutex. */
#pragma once

#include "core/rounds/round.h"

struct disk_waits {
    unsigned running;       /* tasks that use the disk now */
    uint64_t busy_since_us; /* when `running` last rose from 0 */
    uint64_t busy_us;       /* time with a running task, until busy_since_us */
    uint64_t task_us;       /* moving average of the duration of a task */
    uint64_t bytes;         /* what all tasks have written */
};

/* Returns the time, for disk_waits_end_task(). */
uint64_t disk_waits_begin_task(struct disk_waits *waits);
void disk_waits_end_task(struct disk_waits *waits, uint64_t start_us, uint64_t bytes);

/* The round has just closed. Returns true if the rounds of its job mostly wait, but only once. */
bool disk_waits_note_round(const struct disk_waits *waits, const struct round *round);
