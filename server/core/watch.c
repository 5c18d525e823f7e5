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
    stats->memory_max = core->config.memory_bytes;
    const uint64_t left = core_memory_left(core);
    stats->memory_used = left < stats->memory_max ? stats->memory_max - left : 0;
    stats->staging_used = core->staging.used;
    stats->staging_max = core->staging.max;
    stats->staging_kept = core->staging.kept;
    stats->results_used = core->results.used;
    stats->results_max = core->results.max;
    stats->accumulators_used = atomic_load(&core->accumulators.bytes_used);
    stats->accumulators_max = core->accumulators.bytes_max;
    stats->overhead_used = atomic_load(&core->overhead.bytes_used);
}
