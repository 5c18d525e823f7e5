/* One memory for the tensors of all jobs: the sums that parts have reserved, and the pushes that
 * are not folded yet. Each may use what the other leaves. An eighth is kept for pushes. */
#include <xxhash.h>

#include "core/state.h"

/* Everything but pushes. */
static uint64_t memory_used(const struct core *core)
{
    uint64_t used = core->results.used;
    if (used < core->reserved_result_bytes + core->deleted_bytes)
        used = core->reserved_result_bytes + core->deleted_bytes;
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

bool memory_has_pages(struct core *core, uint64_t bytes)
{
    const struct trash *trash = core->config.trash;
    const uint64_t used = core->results.used + core->retired_bytes + core->staging.used;
    const uint64_t room = left_of(core->config.memory_bytes, used + pool_cost(bytes));
    if (trash == NULL)
        return true;
    if (room > 0 && core->staging.kept + core->results.kept > room) {
        pool_trim(&core->staging, room / 2);
        pool_trim(&core->results, room / 2);
    }
    /* What the pools have freed in this step may not be in the trash yet. */
    const uint64_t freed = core->staging.freed + core->results.freed;
    const uint64_t unfreed = trash->bytes + left_of(freed, TRASH_ALLOWANCE);
    const bool has_freed_all = unfreed == 0 && !pools_have_paused(core);
    return has_freed_all || core->staging.kept + core->results.kept + unfreed <= room;
}

uint64_t owner_of_job(const struct core *core, const struct job *job)
{
    const size_t n = job->scope_bytes > 0 ? job->scope_bytes : strlen(job->name) + 1;
    return XXH3_64bits_withSeed(job->name, n, core->config.hash_seed) | 2;
}

bool memory_claim_pages(struct core *core, const struct job *job, uint64_t bytes)
{
    struct page_claim *claim = &core->claim;
    const uint64_t owner = owner_of_job(core, job);
    const bool is_foreign = claim->owner != owner && core->now_ms < claim->until_ms;
    if (memory_has_pages(core, bytes + (is_foreign ? claim->bytes : 0))) {
        claim->is_served |= claim->owner == owner;
        claim->since_ms = claim->owner == owner ? core->now_ms : claim->since_ms;
        return true;
    }
    if (is_foreign && !claim->is_served)
        return false;
    if (claim->owner != owner || core->now_ms >= claim->until_ms)
        *claim = (struct page_claim){.owner = owner, .since_ms = core->now_ms};
    /* A large claim stops all others, so its owner must wait first. */
    const uint64_t eighths = least_of(1 + (core->now_ms - claim->since_ms) / CLAIM_GROWTH_MS, 8);
    claim->bytes += left_of(bytes, claim->bytes);
    claim->bytes = least_of(claim->bytes, eighths * KEPT_FOR_OTHERS(core->config.memory_bytes));
    claim->until_ms = core->now_ms + CLAIM_MS;
    return false;
}

uint64_t memory_for_readers(const struct core *core)
{
    return left_of(memory_for_pushes(core), KEPT_FOR_OTHERS(core->config.memory_bytes));
}

/* What ended jobs have reserved for sums, and expendable parts of the scope, if not NULL. */
static uint64_t memory_reclaimable(const struct core *core, const struct scope *scope)
{
    uint64_t bytes = 0;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        if (part->job->ended_ms != 0 || (scope && part->expendable && scope_has(scope, part->job)))
            bytes += part->result_bytes;
    }
    return bytes;
}

uint64_t memory_overdue(const struct core *core)
{
    const struct list *const lists[] = {&core->deleted_parts, &core->lingering_parts};
    uint64_t bytes = 0;
    for (size_t i = 0; i < 2 && core->deleted_bytes > 0; i++)
        list_each (link, lists[i]) {
            const struct part *old = list_entry(link, struct part, link);
            bytes += part_is_overdue(old) ? old->charged_bytes : 0;
        }
    return bytes;
}

uint64_t core_memory_left(const struct core *core)
{
    uint64_t bytes = memory_unused(core);
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        bytes += part->job->finished_ms != 0 ? part->result_bytes : 0;
    }
    return bytes;
}

bool memory_expend(struct core *core, const struct scope *scope, uint64_t bytes)
{
    uint64_t given = 0;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (given < bytes && part->expendable && part->result_bytes > 0 &&
            part->job->ended_ms == 0 && scope_has(scope, part->job)) {
            given += part->result_bytes;
            core->has_expended = part->expended = true;
        }
    }
    return given > 0;
}

uint64_t memory_for_sums(const struct core *core, const struct scope *expending)
{
    const struct core_config *config = &core->config;
    const uint64_t given = memory_reclaimable(core, expending);
    uint64_t reserved = core->reserved_result_bytes - given;
    uint64_t used =
        memory_used(core) - memory_overdue(core) - given + KEPT_FOR_OTHERS(config->memory_bytes);
    return least_of(left_of(config->memory_bytes, used), left_of(config->result_bytes, reserved));
}

bool memory_is_short(const struct core *core)
{
    return memory_for_readers(core) == 0 ||
           core->reserved_result_bytes > core->config.result_bytes ||
           budget_left(&core->overhead) < core->overhead.bytes_max / 4;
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
