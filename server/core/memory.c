/* One memory for the tensors of all jobs: the sums that parts have reserved, and the pushes that
 * are not folded yet. Each may use what the other leaves. An eighth is kept for pushes. */
#include "core/state.h"

/* Everything but pushes. */
static uint64_t memory_used(const struct core *core)
{
    uint64_t used = core->results.used;
    if (used < core->reserved_result_bytes)
        used = core->reserved_result_bytes;
    return used + core->retired_bytes;
}

uint64_t memory_for_pushes(const struct core *core)
{
    return left_of(core->config.memory_bytes, memory_used(core));
}

uint64_t memory_unused(const struct core *core)
{
    return left_of(memory_for_pushes(core), core->staging.used);
}

uint64_t memory_for_readers(const struct core *core)
{
    return left_of(memory_for_pushes(core), KEPT_FOR_OTHERS(core->config.memory_bytes));
}

uint64_t memory_reclaimable(const struct core *core, bool expendable)
{
    uint64_t bytes = 0;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        if (part->job->ended_ms != 0 || (expendable && part->expendable))
            bytes += part->result_bytes;
    }
    return bytes;
}

uint64_t core_memory_left(const struct core *core)
{
    return memory_unused(core) + memory_reclaimable(core, false);
}

struct part *memory_expendable_part(const struct core *core)
{
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (part->expendable && part->result_bytes > 0)
            return part;
    }
    return NULL;
}

uint64_t memory_for_sums(const struct core *core, const struct part *part)
{
    const struct core_config *config = &core->config;
    const uint64_t given = memory_reclaimable(core, !part->expendable);
    uint64_t reserved = core->reserved_result_bytes - given;
    uint64_t used = memory_used(core) - given + KEPT_FOR_OTHERS(config->memory_bytes);
    uint64_t left = left_of(config->memory_bytes, used);
    uint64_t own = left_of(config->result_bytes, reserved);
    return left < own ? left : own;
}

bool memory_is_short(const struct core *core)
{
    return memory_for_readers(core) == 0 ||
           core->reserved_result_bytes > core->config.result_bytes || core->stats.jobs > LIMIT_JOBS;
}

struct job *memory_ended_job(const struct core *core, uint64_t before_ms)
{
    struct job *first = NULL;
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (job->ended_ms != 0 && job->ended_ms < (first == NULL ? before_ms : first->ended_ms))
            first = job;
    }
    return first;
}
