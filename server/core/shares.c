#include <inttypes.h>
#include <string.h>

#include "core/state.h"

static uint64_t part_uses(const struct part *part, enum resource resource)
{
    if (resource == RESOURCE_LISTS)
        return part_overhead_bytes(part);
    if (resource == RESOURCE_JOBS)
        return 0;
    return resource <= RESOURCE_DISK ? part->stored_peak[resource] : part->result_bytes;
}

/* expends: without expendable parts */
static uint64_t job_uses(const struct job *job, enum resource resource, bool expends)
{
    uint64_t uses = resource == RESOURCE_JOBS;
    if (resource == RESOURCE_STAGING)
        return job->staged_bytes;
    list_each (link, &job->parts) {
        const struct part *part = list_entry(link, struct part, of_job);
        uses += expends && part->expendable ? 0 : part_uses(part, resource);
    }
    return uses;
}

enum code share_check(struct core *core, const struct scope *scope, const struct part *part,
                      enum resource resource, uint64_t need, struct error *error)
{
    if (scope->n == 0)
        return CODE_OK;
    const uint64_t memory = core->config.memory_bytes;
    const struct {
        const char *unit;
        uint64_t max;
        uint64_t used;
    } all[] = {
        [RESOURCE_LOG] = {"bytes of the log in --state-dir", core->config.log_bytes,
                          core->stored_peak[RESOURCE_LOG]},
        [RESOURCE_DISK] = {"bytes of the disk (tokens share 7/16 of what was free at the start)",
                           core->config.disk_bytes, core->stored_peak[RESOURCE_DISK]},
        [RESOURCE_SUMS] = {"bytes of --memory for sums", memory - KEPT_FOR_OTHERS(memory),
                           core->reserved_result_bytes + core->retired_bytes},
        [RESOURCE_STAGING] = {"bytes of --memory for pushes", memory, memory - memory_unused(core)},
        [RESOURCE_LISTS] = {"bytes of --memory for nodes and keys", core->overhead.bytes_max,
                            atomic_load(&core->overhead.bytes_used)},
        [RESOURCE_JOBS] = {"jobs", LIMIT_JOBS, core->stats.jobs},
    };
    const uint64_t max = all[resource].max;
    uint64_t used = all[resource].used;
    if (used + need <= SHARE_OF(max) && list_empty(&core->lingering_parts))
        return CODE_OK;
    const bool is_memory = resource == RESOURCE_SUMS || resource == RESOURCE_STAGING;
    const bool expends = is_memory && !part->expendable;
    uint64_t own = 0;
    uint64_t given = 0; /* is deleted if the room is needed */
    list_each (link, &core->lingering_parts) {
        const struct part *old = list_entry(link, struct part, link);
        const uint64_t sums = resource == RESOURCE_SUMS ? old->charged_bytes : 0;
        used += sums;
        if (strncmp(old->job->name, scope->job, scope->n) == 0)
            own += resource == RESOURCE_LISTS ? part_overhead_bytes(old) : sums;
    }
    list_each (link, &core->jobs) {
        const struct job *job = list_entry(link, struct job, link);
        if (job->ended_ms == 0 && strncmp(job->name, scope->job, scope->n) == 0)
            own += job_uses(job, resource, expends);
        else if (job->ended_ms != 0 && resource != RESOURCE_SUMS)
            given += job_uses(job, resource, false);
    }
    if (is_memory && own + need > SHARE_OF(left_of(max, left_of(used, own))))
        given += memory_reclaimable(core, expends); /* takes long if there are many parts */
    uint64_t share = SHARE_OF(left_of(max, left_of(used, own + given)));
    if (resource == RESOURCE_STAGING && part->has_fitted && share < part->job->guaranteed_bytes)
        share = part->job->guaranteed_bytes;
    if (own + need > share)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the jobs of this token need %" PRIu64 " %s, and their share is %" PRIu64
                         ": two thirds of what others leave. Delete a job, retain fewer rounds, or "
                         "use a token for all jobs",
                         own + need, all[resource].unit, share);
    /* memory.c and staging.c tell when tensors need the room of ended jobs. */
    if (!is_memory && given > 0 && used + need > max / 4 * 3)
        core->push_needs_memory = true;
    return CODE_OK;
}

enum code share_resume(struct core *core, const struct scope *scope, struct job *job, bool helper,
                       struct error *error)
{
    const struct part *part = list_entry(job->parts.next, struct part, of_job);
    const uint64_t ended_ms = job->ended_ms;
    job_goes_on(job, helper);
    for (enum resource r = 0; r < RESOURCE_COUNT && job->ended_ms != ended_ms; r++)
        if (share_check(core, scope, part, r, 0, error) != CODE_OK) {
            job->ended_ms = ended_ms;
            return error->code;
        }
    return CODE_OK;
}
