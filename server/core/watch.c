#include "core/watch.h"

#include "core/state.h"

const struct job *core_next_job(const struct core *core, const struct job *job)
{
    const struct list *link = job == NULL ? core->jobs.next : job->link.next;
    return link == &core->jobs ? NULL : list_entry(link, struct job, link);
}

const struct part *job_next_part(const struct job *job, const struct part *part)
{
    const struct list *link = part == NULL ? job->parts.next : part->of_job.next;
    return link == &job->parts ? NULL : list_entry(link, struct part, of_job);
}

void core_stats(const struct core *core, struct core_stats *stats)
{
    *stats = core->stats;
    stats->memory_max = core->memory.max;
    stats->memory_used = core_memory_used(core);
    stats->memory_borrowed = core->memory.borrowed;
    stats->memory_kept = core->memory.pool.kept;
    stats->view_bytes = stats->results_used = core->memory.pinned;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        stats->staging_used += part->staged_bytes;
        stats->results_used += part->sums_bytes;
        stats->accumulators_used += atomic_load(&part->accumulators.bytes_used);
    }
}
