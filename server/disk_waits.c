#include "disk_waits.h"

#include <sys/param.h>
#include <uv.h>

enum {
    VERDICT_ROUNDS = 10,      /* a verdict needs so many rounds, */
    VERDICT_US = 1000 * 1000, /* which have taken so long */
    AVERAGED_TASKS = 16
};

static uint64_t now_us(void)
{
    return uv_hrtime() / 1000;
}

static uint64_t busy_until(const struct disk_waits *waits, uint64_t time_us)
{
    return waits->busy_us + (waits->running > 0 ? time_us - waits->busy_since_us : 0);
}

uint64_t disk_waits_begin_task(struct disk_waits *waits)
{
    const uint64_t start_us = now_us();
    if (waits->running++ == 0)
        waits->busy_since_us = start_us;
    return start_us;
}

void disk_waits_end_task(struct disk_waits *waits, uint64_t start_us, uint64_t bytes)
{
    const uint64_t end_us = now_us();
    if (--waits->running == 0)
        waits->busy_us += end_us - waits->busy_since_us;
    waits->task_us = (waits->task_us * (AVERAGED_TASKS - 1) + end_us - start_us) / AVERAGED_TASKS;
    waits->bytes += bytes;
}

static bool is_reported(const struct job *job)
{
    list_each (link, &job->parts)
        if (list_entry(link, struct part, of_job)->pace.is_reported)
            return true;
    return false;
}

bool disk_waits_note_round(const struct disk_waits *waits, const struct round *round)
{
    struct part *part = round->part;
    struct part_pace *pace = &part->pace;
    if (part->is_elastic || part->internal || part->rules.durability == DURABILITY_MEMORY)
        return false;
    if (part->rules.holds_weights) /* the advice would put the only copy of a model at risk */
        return false;
    const uint64_t closed_us = now_us(), busy_us = busy_until(waits, closed_us);
    if (pace->closed_us != 0) {
        const double share_of_bytes = (double)round->bytes / (double)(waits->bytes + 1);
        const uint64_t own_us = 2 * waits->task_us + (uint64_t)(share_of_bytes * (double)busy_us);
        pace->disk_us += MIN(busy_us - pace->busy_us, own_us);
        pace->total_us += closed_us - pace->closed_us;
        pace->rounds++;
    }
    pace->closed_us = closed_us;
    pace->busy_us = busy_us;
    if (pace->rounds < VERDICT_ROUNDS || pace->total_us < VERDICT_US)
        return false;
    const bool is_new = 2 * pace->disk_us > pace->total_us && !is_reported(part->job);
    pace->is_reported |= is_new;
    pace->rounds = pace->total_us = pace->disk_us = 0;
    return is_new;
}
