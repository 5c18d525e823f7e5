#include "core/watch.h"

#include "core/state.h"

const struct job *core_next_job(const struct core *core, const struct job *job)
{
    const struct list *link = job == NULL ? core->jobs.next : job->link.next;
    return link == &core->jobs ? NULL : list_entry(link, struct job, link);
}

const char *job_name(const struct job *job)
{
    return job->name;
}

uint64_t job_refused(const struct job *job, enum code code)
{
    return job->refused[code];
}

const struct job *part_job(const struct part *part)
{
    return part->job;
}

const struct part *job_next_part(const struct job *job, const struct part *part)
{
    const struct list *link = part == NULL ? job->parts.next : part->of_job.next;
    return link == &job->parts ? NULL : list_entry(link, struct part, of_job);
}

void part_status(const struct part *part, struct part_status *status)
{
    *status = (struct part_status){.job = part->job->name,
                                   .name = part->name,
                                   .number = part->number,
                                   .helper = part->helper,
                                   .expendable = part->expendable,
                                   .rules = &part->rules,
                                   .members = part->members,
                                   .tape = &part->tape,
                                   .gradient_bytes = part->grads_bytes,
                                   .created_ms = part->created_ms,
                                   .ended_ms = part->job->ended_ms,
                                   .restored = part->restored,
                                   .restored_round = part->restored_round,
                                   .restored_pushes = part->restored_pushes};
    list_each (link, &part->rounds) {
        const struct round *round = list_entry(link, struct round, link);
        status->n_rounds++;
        status->staged_bytes += round->staged_bytes;
        status->result_bytes += round->results == NULL ? 0 : round->results->bytes;
    }
}

const struct round *part_round(const struct part *part, uint64_t number)
{
    list_each (link, &part->rounds) {
        const struct round *round = list_entry(link, struct round, link);
        if (!part->deleted && round->number >= number)
            return round;
    }
    return NULL;
}

const struct round *part_open_round(const struct part *part)
{
    return round_open(part);
}

const struct round *part_newest_closed(const struct part *part)
{
    return part->deleted ? NULL : round_newest_closed(part);
}

void round_status(const struct round *round, struct round_status *status)
{
    *status = (struct round_status){
        .job = round->part->job->name,
        .part = round->part,
        .number = round->number,
        .state = round->state,
        .pushes = round->pushes,
        .bytes = round->bytes,
        .nodes = round->part->tape.size,
        .world_size = round->part->rules.world_size,
        .final_workers = round->n_final,
        .opened_ms = round->opened_ms,
        .pushed_ms = round->traces->pushed_ms,
        .closing_ms = round->closing_ms,
        .closed_ms = round->closed_ms,
        .grace_ends_ms = heap_contains(&round->grace) ? round->grace.key : 0,
        .staged_bytes = round->staged_bytes,
        .result_bytes = round->results == NULL ? 0 : round->results->bytes,
    };
}

const struct traces *round_traces(const struct round *round)
{
    return round->traces;
}

double round_squares(const struct round *round, size_t node)
{
    return round->results == NULL ? 0 : round->results->nodes[node].squares;
}

void core_stats(const struct core *core, struct core_stats *stats)
{
    *stats = core->stats;
    stats->memory_max = core->config.memory_bytes;
    const uint64_t left = core_memory_left(core);
    stats->memory_used = left < stats->memory_max ? stats->memory_max - left : 0;
    stats->staging_used = pool_used(core->staging);
    stats->staging_max = pool_max(core->staging);
    stats->staging_kept = pool_kept(core->staging);
    stats->results_used = pool_used(core->results);
    stats->results_max = pool_max(core->results);
    stats->accumulators_used = atomic_load(&core->accumulators.bytes_used);
    stats->accumulators_max = core->accumulators.bytes_max;
    stats->overhead_used = atomic_load(&core->overhead.bytes_used);
}
