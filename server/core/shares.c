#include <inttypes.h>

#include "core/state.h"

static uint64_t part_uses(const struct part *part, enum resource resource)
{
    if (resource == RESOURCE_LISTS)
        return part_overhead_bytes(part);
    if (resource == RESOURCE_RESERVE)
        return part->tape_bytes + part->reserved_bytes;
    if (resource == RESOURCE_PARTS)
        return 1;
    return resource == RESOURCE_ROUNDS ? part->n_closing : part->stored_peak[resource];
}

static uint64_t job_uses(const struct job *job, enum resource resource)
{
    uint64_t uses = resource == RESOURCE_LISTS ? job->pull_bytes : 0;
    if (resource == RESOURCE_JOBS)
        return 1;
    if (resource == RESOURCE_SUMS || resource == RESOURCE_STAGING)
        return job->result_bytes + (resource == RESOURCE_STAGING ? job->staged_bytes : 0);
    list_each (link, &job->parts)
        uses += part_uses(list_entry(link, struct part, of_job), resource);
    return uses;
}

uint64_t share_cap(const struct core *core, uint64_t max)
{
    const uint64_t percent = core->config.token_percent;
    return percent == 0 ? UINT64_MAX : max / 100 * percent + max % 100 * percent / 100;
}

uint64_t shares_spared(const struct core *core, const struct scope *except)
{
    uint64_t bytes = 0;
    list_each (link, &core->jobs) {
        const struct job *job = list_entry(link, struct job, link);
        bytes += except != NULL && scope_has(except, job) ? 0 : job_spares(job);
    }
    return bytes;
}

uint64_t share_of_token(const struct core *core, const struct job *job)
{
    const struct scope scope = job_scope(job);
    uint64_t bytes = 0;
    if (scope.n == 0)
        return job->memory_peak;
    if (job->name[scope.n - 1] == '\0') /* the token is for one job */
        return job_uses(job, RESOURCE_STAGING) + job_spares(job);
    list_each (link, &core->jobs) {
        const struct job *own = list_entry(link, struct job, link);
        bytes += scope_has(&scope, own) ? job_uses(own, RESOURCE_STAGING) + job_spares(own) : 0;
    }
    return bytes;
}

void share_give_up(struct job *job)
{
    job->result_peak = job->memory_peak = 0;
    job->accumulators.bytes_max = 0;
}

void share_end(struct job *job)
{
    job->ended_ms = job->finished_ms;
    if (job->ended_ms != 0)
        share_give_up(job);
}

bool share_end_finished(struct core *core, const struct scope *scope, const struct job *except)
{
    bool has_ended = false;
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        const bool is_own = scope->n == 0 ? job->scope_bytes == 0 : scope_has(scope, job);
        if (job->finished_ms == 0 || job->ended_ms != 0 || job == except || !is_own)
            continue;
        share_end(job);
        has_ended = true;
    }
    return has_ended;
}

void shares_expire(struct core *core, uint64_t now_ms)
{
    if (now_ms < core->shares_expire_ms)
        return;
    core->shares_expire_ms = now_ms + IDLE_JOB_MS / 100;
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (job->n_users > 0)
            job->used_ms = now_ms;
        else if (job->used_ms + IDLE_JOB_MS <= now_ms)
            share_give_up(job);
    }
}

/* Gives the job what it lacks for `need` bytes, as far as the other job of its token spares it. A
 * job that has ended keeps nothing. The other job still loses the bytes, or both could use them. */
static void pass_spared(struct job *other, struct job *job, uint64_t need)
{
    const uint64_t lacks = left_of(job->result_bytes + job->staged_bytes + need, job->memory_peak);
    const uint64_t bytes = least_of(job->ended_ms != 0 ? need : lacks, job_spares(other));
    other->memory_peak -= bytes;
    other->result_peak = other->result_bytes;
    job->memory_peak += job->ended_ms != 0 ? 0 : bytes;
}

/* Folds take accumulators on other threads, so the job gets a limit in advance. A limit that grows
 * in steps keeps little from others. */
bool share_more_accumulators(const struct core *core, const struct part *part)
{
    struct job *job = part->job;
    const struct scope scope = job_scope(job);
    struct job *idle = NULL; /* a job of the scope that keeps accumulators, and has no push */
    uint64_t left = budget_left(&core->accumulators);
    uint64_t own = 0;
    if ((scope.n == 0 && job->accumulators.bytes_used == 0) || job->ended_ms != 0)
        return false; /* without a share, only restored accumulators are in the job's budget */
    list_each (link, &core->jobs) {
        struct job *other = list_entry(link, struct job, link);
        const uint64_t spared = budget_left(&other->accumulators);
        left = left_of(left, spared);
        own += scope_has(&scope, other) ? other->accumulators.bytes_used + spared : 0;
        if (scope_has(&scope, other) && other->staged_bytes == 0 && spared > 0)
            idle = other;
    }
    /* A job that was restored or idle can have more than its limit. */
    job->accumulators.bytes_max +=
        left_of(job->accumulators.bytes_used, job->accumulators.bytes_max);
    const uint64_t step = job->accumulators.bytes_max / 4 + pool_cost(part->grads_bytes) +
                          2 * job->accumulators.block_unit;
    const uint64_t share =
        least_of(SHARE_OF(left + own), share_cap(core, core->accumulators.bytes_max));
    const uint64_t more = least_of(step, scope.n == 0 ? left : left_of(share, own));
    job->accumulators.bytes_max += more;
    if (more == 0 && idle != NULL)
        idle->accumulators.bytes_max = 0;
    return more > 0 || idle != NULL;
}

/* What folds still keep of the scope's deleted jobs. A job counts once for each of its parts. */
static uint64_t held_by_folds(const struct core *core, const struct scope *scope)
{
    const struct list *const lists[] = {&core->deleted_parts, &core->lingering_parts};
    uint64_t bytes = 0;
    for (size_t i = 0; i < 2; i++)
        list_each (link, lists[i]) {
            const struct job *job = list_entry(link, struct part, link)->job;
            if (job->n_parts == 0 && job->staged_bytes > 0 && scope_has(scope, job))
                bytes += job->staged_bytes + (i == 0 ? job->result_bytes : 0); /* else in `sums` */
        }
    return bytes;
}

/* Lets the next step delete the job of the scope that has ended first, and has tensors. */
static void expend_ended_job(struct core *core, const struct scope *scope, const struct job *except)
{
    const struct job *first = NULL;
    list_each (link, &core->jobs) {
        const struct job *job = list_entry(link, struct job, link);
        if (job->ended_ms != 0 && job != except && job_uses(job, RESOURCE_STAGING) > 0 &&
            scope_has(scope, job) && (first == NULL || job->ended_ms < first->ended_ms))
            first = job;
    }
    if (first == NULL)
        return;
    core->expending = scope;
    list_each (link, &first->parts)
        core->has_expended = list_entry(link, struct part, of_job)->expended = true;
}

/* job NULL: the job is new. */
static bool is_kept(const struct job *job, enum resource resource, uint64_t need)
{
    if (job == NULL || need == 0 || need > job_spares(job))
        return false;
    return resource == RESOURCE_STAGING ||
           (resource == RESOURCE_SUMS && job->result_bytes + need <= job->result_peak);
}

enum code share_check(struct core *core, const struct scope *scope, const struct part *part,
                      enum resource resource, uint64_t need, struct error *error)
{
    const bool is_memory = resource == RESOURCE_SUMS || resource == RESOURCE_STAGING;
    if (scope->n == 0 || is_kept(part->job, resource, need))
        return CODE_OK;
    const uint64_t memory = core->config.memory_bytes, lists = core->overhead.bytes_max;
    const struct {
        const char *unit;
        uint64_t max;
        uint64_t used; /* of the memory for tensors: only what no job has */
    } all[] = {
        [RESOURCE_LOG] = {"bytes of the log in --state-dir", core->config.log_bytes,
                          core->stored_peak[RESOURCE_LOG]},
        [RESOURCE_DISK] = {"bytes of the disk (tokens share 7/16 of what was free at the start)",
                           core->config.disk_bytes, core->stored_peak[RESOURCE_DISK]},
        [RESOURCE_SUMS] = {"bytes of --memory for sums", memory - KEPT_FOR_OTHERS(memory),
                           core->retired_bytes},
        [RESOURCE_STAGING] = {"bytes of --memory for sums and pushes", memory, core->retired_bytes},
        [RESOURCE_LISTS] = {"bytes of --memory for nodes and keys", lists,
                            atomic_load(&core->overhead.bytes_used)},
        [RESOURCE_RESERVE] = {"bytes of --memory for nodes and rounds",
                              lists - KEPT_FOR_OTHERS(lists), core->reserved_list_bytes},
        [RESOURCE_JOBS] = {"jobs", LIMIT_JOBS, core->stats.jobs},
        [RESOURCE_PARTS] = {"parts", LIMIT_ALL_PARTS, core->n_parts},
        [RESOURCE_ROUNDS] = {"rounds that are closing", LIMIT_CLOSING_ROUNDS, core->closing},
    };
    const uint64_t max = all[resource].max;
    const uint64_t cap = share_cap(core, max);
    uint64_t used = all[resource].used;
    if (!is_memory && used + need <= least_of(SHARE_OF(max), cap) &&
        list_empty(&core->lingering_parts))
        return CODE_OK;
    if (is_memory) /* pushes can also use the eighth that sums cannot */
        used += left_of(shares_spared(core, scope), memory - max);
    uint64_t own = 0;
    uint64_t own_sums = 0, own_ended = 0;
    uint64_t given = 0;   /* is deleted if the room is needed */
    uint64_t overdue = 0; /* sums of deleted parts that are free soon; the push waits for them */
    list_each (link, &core->lingering_parts) {
        const struct part *old = list_entry(link, struct part, link);
        core->checked_jobs++;
        const bool is_in_job = old->job->n_parts > 0 && old->job->ended_ms == 0;
        const uint64_t sums = is_memory && !is_in_job ? old->charged_bytes : 0;
        used += scope_has(scope, old->job) || !part_is_overdue(old) ? sums : 0;
        if (resource == RESOURCE_SUMS && scope_has(scope, old->job) && part_is_overdue(old))
            overdue += old->charged_bytes;
        /* Deleted parts make this check slow, so they count until their replies are sent. */
        const bool is_listed = resource == RESOURCE_PARTS && list_empty(&old->of_job);
        used += is_listed;
        if (scope_has(scope, old->job))
            own += resource == RESOURCE_LISTS ? part_overhead_bytes(old) : sums + is_listed;
        else if (resource == RESOURCE_LISTS && !list_empty(&old->of_job)) /* is free soon */
            used = left_of(used, part_overhead_bytes(old));
    }
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (resource == RESOURCE_STAGING && job != part->job && scope_has(scope, job))
            pass_spared(job, part->job, need);
        used += is_memory ? job_uses(job, resource) : 0;
        if (job->ended_ms != 0) {
            given += job_uses(job, resource);
            own_ended += scope_has(scope, job) ? job_uses(job, resource) : 0;
        } else if (scope_has(scope, job)) {
            own += job_uses(job, resource);
            own_sums += job->result_bytes;
        }
    }
    core->checked_jobs += core->stats.jobs;
    const uint64_t left = left_of(max, left_of(used, own + given));
    uint64_t share = SHARE_OF(left);
    if (resource == RESOURCE_STAGING)
        share = least_of(own_sums + SHARE_OF(left_of(left, own_sums)), TENSOR_SHARE_OF(left));
    share = least_of(share, cap);
    /* memory.c and staging.c tell when tensors need the room of ended jobs. */
    if (!is_memory && given > 0 && used + need > max / 4 * 3 && own + need <= share)
        core->push_needs_memory = true;
    /* To delete ended jobs takes many steps. Meanwhile, others need room for their lists. */
    const uint64_t room = left_of(max, left_of(used, own + own_ended));
    if ((resource == RESOURCE_LISTS || resource == RESOURCE_RESERVE) && own_ended > 0 && need > 0)
        share = least_of(share, left_of(room - KEPT_FOR_OTHERS(room), own_ended));
    if (resource == RESOURCE_STAGING && need > 0) { /* a fold can keep any of that for long */
        own += held_by_folds(core, scope);
        if (own + need <= share && own + own_ended + need > share)
            expend_ended_job(core, scope, part->job);
        own += own_ended;
    }
    if (own + need <= share + overdue || is_kept(part->job, resource, need))
        return CODE_OK;
    /* Finished jobs end only to avoid a refusal. A push that lacks staging waits instead, and a
     * caller that passes no error asks for something optional. */
    if (resource != RESOURCE_STAGING && error != NULL && share_end_finished(core, scope, part->job))
        return share_check(core, scope, part, resource, need, error);
    return error_set(error, CODE_RESOURCE_EXHAUSTED,
                     "the jobs of this token need %" PRIu64 " %s, and their share is %" PRIu64
                     ": others leave %" PRIu64 ". Delete a job, retain fewer rounds, %sor "
                     "use a token for all jobs",
                     own + need, all[resource].unit, share, left,
                     share == cap ? "raise --token-share, " : "");
}

/* False: the memory is so small that the gaps of the heap do not matter. */
static bool counts_pages(const struct core *core)
{
    return core->config.memory_bytes > SMALL_TENSORS_MIN;
}

void share_set_owner(const struct core *core, struct job *job, size_t scope_bytes)
{
    if (scope_bytes == 0)
        return;
    if (job->scope_bytes == 0 || scope_bytes < job->widest_scope_bytes)
        job->widest_scope_bytes = scope_bytes;
    job->scope_bytes = scope_bytes;
    /* Accumulators must give back what they were charged, so the price changes only without any. */
    if (job->accumulators.bytes_used == 0 && counts_pages(core))
        job->accumulators.block_unit = HEAP_PAGE_BYTES;
}

uint64_t share_block_cost(const struct core *core, uint64_t bytes)
{
    const uint64_t memory = core->config.memory_bytes;
    if (!counts_pages(core))
        return bytes;
    const uint64_t page = least_of(HEAP_PAGE_BYTES, HEAP_PAGE_BYTES * SPARSE_HEAP_MEMORY / memory);
    const uint64_t pages = (bytes + HEAP_PAGE_BYTES - 1) / HEAP_PAGE_BYTES;
    return bytes > HEAP_PAGE_BYTES / 2 ? pages * HEAP_PAGE_BYTES : bytes < page ? page : bytes;
}

uint64_t share_small_sums(const struct core *core, const struct part *part)
{
    const uint64_t rests = part->rests_bytes == 0 ? 0 : 2 * pool_heap_cost(part->rests_bytes);
    const uint64_t sums =
        (part->rules.retain_rounds + 1) * share_block_cost(core, pool_heap_cost(part->grads_bytes));
    const bool refolds = core->config.store_copies && is_recorded(core, part) && !part->rules.carry;
    return (counts_pages(core) ? sums + rests : 0) +
           (refolds ? part->rules.retain_rounds * round_unclosed_bytes(part) : 0);
}

enum code share_check_small(struct core *core, const struct scope *scope, const struct push *push,
                            struct error *error)
{
    const struct list *const lists[] = {&core->parts, &core->deleted_parts, &core->lingering_parts};
    const uint64_t more = left_of(core->config.memory_bytes / 16, SMALL_TENSORS_MIN);
    const uint64_t max = least_of(SMALL_TENSORS_MIN + more, SMALL_TENSORS_MAX);
    uint64_t own = push_heap_cost(core, push);
    for (size_t i = 0; i < 3 && core->small_pushes + push_heap_cost(core, push) > max; i++)
        list_each (link, lists[i]) {
            const struct part *part = list_entry(link, struct part, link);
            own += part->small_pushes > 0 && scope_has(scope, part->job) ? part->small_pushes : 0;
            core->checked_jobs++;
        }
    if (own > max)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the jobs of this token can have %" PRIu64 " bytes in pushes of less than "
                         "64 KiB. Push more at once, delete a job, or use a token for all jobs",
                         max);
    return CODE_OK;
}

bool shares_are_short(const struct core *core)
{
    return core->stored_peak[RESOURCE_LOG] > core->config.log_bytes / 4 * 3 ||
           core->stored_peak[RESOURCE_DISK] > core->config.disk_bytes / 4 * 3 ||
           core->n_parts > LIMIT_ALL_PARTS / 4 * 3 || core->closing > LIMIT_CLOSING_ROUNDS / 4 * 3;
}

enum code share_resume(struct core *core, const struct scope *scope, struct job *job, bool helper,
                       struct error *error)
{
    const struct part *part = list_entry(job->parts.next, struct part, of_job);
    const uint64_t ended_ms = job->ended_ms;
    job_goes_on(job, helper);
    share_set_owner(core, job, scope->n);
    for (enum resource r = 0; r < RESOURCE_COUNT && job->ended_ms != ended_ms; r++)
        if (share_check(core, scope, part, r, 0, error) != CODE_OK) {
            job->ended_ms = job->finished_ms = ended_ms;
            job->memory_peak = 0;
            return error->code;
        }
    return CODE_OK;
}
