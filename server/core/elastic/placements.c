#include "core/elastic/placements.h"

#include <xxhash.h>

#include "core/elastic/presence.h"
#include "core/rounds/memory.h"
#include "core/state.h"

enum {
    /* A placement gets more servers only after so many steps. So a server that comes and goes costs
     * at most one step in so many. */
    GROWTH_STEPS = 4,
    /* A checkpoint is committed with the mean of its step. With only that mean, a new worker would
     * have to load the checkpoint within one step. */
    KEPT_MEANS_MIN = 2,
    KEPT_MEANS_USUAL = 5,     /* a worker that freezes for so many steps needs no checkpoint */
    KEPT_MEANS_FOR_JOIN = 16, /* a worker may load its checkpoint for so many steps */
    SPARE_MEMORY_DIVISOR = 8, /* extra means take at most this fraction of the free memory */
    /* What a job needs beside its kept means, in means: the mean that closes, one push, one for
     * checkpoints, and 8 for the accumulators of bfloat16. Those of float32 need only 4, but no
     * claim has the dtype. core/rounds/admission.c has the exact formula. */
    WORKING_MEANS = 11
};

/* -- Positions -- */

bool placement_continues(const struct elastic_job *elastic, struct state_position position)
{
    const struct coordination *placement = &elastic->placement;
    const struct part *means = elastic_job_gradients(elastic);
    const uint64_t done = elastic_job_steps_done(elastic);
    const uint64_t lineage =
        position.step == placement->base.step ? placement->base.lineage : placement->id;
    /* With a different lineage, the state has used means that this placement did not make. On GPUs
     * it then differs from the state of the others, although it has the same step. */
    if (!elastic_job_has_placement(elastic) || position.lineage != lineage || position.step > done)
        return false;
    const bool is_retained = means == NULL || done - position.step <= means->rules.retain_rounds;
    const bool needs_kept_mean = means != NULL && position.step < least(means->kept_until, done);
    return position.step >= placement->first_mean && is_retained && !needs_kept_mean;
}

/* Otherwise a new worker would take the job back to its checkpoint during each update. Any other
 * worker of that step is refused the mean, and then no longer wants work. */
bool placement_continues_worker(const struct worker *worker)
{
    const struct elastic_job *elastic = worker->elastic;
    const struct part *means = elastic_job_gradients(elastic);
    const bool works_on_placement = (worker->want == WANT_WORK || worker->want == WANT_NOTHING) &&
                                    worker->placement == elastic->placement.id;
    if (works_on_placement && means != NULL && means->kept_until == worker->position.step + 1)
        return true;
    return placement_continues(elastic, worker->position);
}

static struct state_position checkpoint_position(const struct elastic_job *elastic)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    return (struct state_position){current->step, current->lineage};
}

bool placement_continues_checkpoint(const struct elastic_job *elastic)
{
    return elastic->checkpoints.current.blobs != NULL &&
           placement_continues(elastic, checkpoint_position(elastic));
}

/* A worker within a step needs a later checkpoint, because its program cannot begin that step again. */
bool placement_offers_checkpoint(const struct elastic_job *elastic, const struct worker *worker)
{
    return placement_continues_checkpoint(elastic) &&
           (!worker_has_position(worker) ||
            elastic->checkpoints.current.step >= worker->position.step + worker->is_in_step);
}

static bool is_training(const struct worker *worker, uint64_t now_ms)
{
    return worker_has_position(worker) && worker_is_responsive(worker, now_ms);
}

bool placement_has_worker(const struct elastic_job *elastic, uint64_t now_ms)
{
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (is_training(worker, now_ms) && placement_continues_worker(worker))
            return true;
    }
    return false;
}

void placement_note_position(const struct worker *worker)
{
    struct coordination *placement = &worker->elastic->placement;
    if (worker_has_position(worker) && placement_continues(worker->elastic, worker->position))
        placement->reached_step = most(placement->reached_step, worker->position.step);
}

/* Of equal steps, one on the old placement is preferred, which most workers share. */
static struct state_position most_recent_position(const struct worker *asker, uint64_t now_ms)
{
    const struct elastic_job *elastic = asker->elastic;
    struct state_position best = asker->position;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (!is_training(worker, now_ms)) /* a frozen worker may never supply its state */
            continue;
        const bool wins_tie =
            worker->position.step == best.step && placement_continues(elastic, worker->position);
        if (worker->position.step > best.step || wins_tie)
            best = worker->position;
    }
    return elastic->checkpoints.current.step > best.step ? checkpoint_position(elastic) : best;
}

/* -- Means -- */

void placement_retire_means(struct elastic_job *elastic, uint64_t now_ms)
{
    struct coordination *placement = &elastic->placement;
    const uint64_t done = elastic_job_steps_done(elastic);
    uint64_t first = left_of(done, placement->cached_means);
    for (size_t i = 0; i < elastic->n_workers && first > placement->first_mean; i++) {
        const struct worker *worker = worker_at(elastic, i);
        uint64_t needed = done;
        if (worker_has_position(worker) && placement_continues(elastic, worker->position))
            needed = worker->position.step;
        else if (placement_offers_checkpoint(elastic, worker))
            needed = elastic->checkpoints.current.step;
        /* A short freeze must not cost a checkpoint, and a dead worker must not hold all means. */
        if (needed + KEPT_MEANS_USUAL > done || worker_is_responsive(worker, now_ms))
            first = least(first, needed);
    }
    placement->first_mean = most(placement->first_mean, first);
}

/* The memory that a new placement can count on. It replaces the old one, and gets its memory. */
static uint64_t bytes_for_placement(const struct core *core, const struct worker *asker)
{
    const struct part *old = elastic_job_gradients(asker->elastic);
    const uint64_t quota = list_entry(asker, struct peer, worker)->quota.bytes;
    const uint64_t free_bytes = core_memory_left(core) + (old != NULL ? old->reserved_bytes : 0);
    if (asker->elastic->lacks_memory) /* a different server may have less than this one */
        return 0;
    return quota != 0 ? least(free_bytes, quota) : free_bytes;
}

/* Call it when `next` has its servers. Kept means only save time, so a job must not be refused
 * because of them. */
static void plan_means(const struct core *core, const struct worker *asker,
                       const struct claim_offer *claim, struct coordination *next)
{
    const struct elastic_job *elastic = asker->elastic;
    const uint64_t free_bytes = bytes_for_placement(core, asker);
    const uint64_t mean_bytes = most(claim->mean_bytes, 1);
    const uint64_t shard_bytes = most(mean_bytes / (1 + next->n_servers), 1);
    const uint64_t fitting = left_of(free_bytes / shard_bytes, WORKING_MEANS);
    const uint64_t usual = most(least(fitting, KEPT_MEANS_USUAL), KEPT_MEANS_MIN);
    const uint64_t spare = free_bytes / SPARE_MEMORY_DIVISOR / mean_bytes;
    const uint64_t cached = claim->cache_bytes / mean_bytes;
    const uint64_t limit = /* a shard retains one more */
        least(LIMIT_RETAIN_ROUNDS, LIMIT_RETAINED_WORKERS / elastic->spec.microbatches) - 1;
    const uint64_t wanted = least(most(cached, KEPT_MEANS_FOR_JOIN), limit);
    next->kept_means = (uint32_t)most(least(spare, wanted), usual);
    next->cached_means = (uint32_t)least(cached, next->kept_means);
    next->first_mean = next->base.step;
}

/* -- Servers -- */

static bool worker_lists(const struct worker *worker, uint32_t server)
{
    for (size_t i = 0; i < worker->n_servers; i++)
        if (worker->servers[i] == server)
            return true;
    return false;
}

static bool all_workers_list(const struct elastic_job *elastic, uint32_t server, uint64_t now_ms)
{
    for (size_t i = 0; i < elastic->n_workers; i++)
        if (is_training(worker_at(elastic, i), now_ms) &&
            !worker_lists(worker_at(elastic, i), server))
            return false;
    return true;
}

/* Each worker needs each chunk of the mean, so a shard server must be one that all can use. */
static void choose_servers(const struct worker *asker, uint32_t chunks, uint64_t now_ms,
                           struct coordination *next)
{
    for (size_t i = 0; i < asker->n_servers && next->n_servers + 1 < chunks; i++)
        if (all_workers_list(asker->elastic, asker->servers[i], now_ms))
            next->servers[next->n_servers++] = asker->servers[i];
}

/* -- The decision -- */

/* A report of a lost shard counts only for the current placement. Otherwise each worker that reports
 * the same loss would cause a further failover. */
static bool can_use_shards(const struct worker *asker, const struct claim_offer *claim)
{
    const struct coordination *placement = &asker->elastic->placement;
    for (size_t i = 0; i < placement->n_servers; i++)
        if (!worker_lists(asker, placement->servers[i]))
            return false;
    return !claim->is_placement_invalid || claim->placement != placement->id;
}

/* Each new placement drops the open step, so it is opened only if the old one cannot go on. */
static bool needs_new_placement(const struct worker *asker, const struct claim_offer *claim,
                                uint64_t now_ms)
{
    const struct elastic_job *elastic = asker->elastic;
    if (!elastic_job_has_placement(elastic))
        return true;
    /* A state from a different coordinator is ahead, and no worker ever goes back. */
    if (most(asker->position.step, elastic->checkpoints.current.step) >
        elastic_job_steps_done(elastic))
        return true;
    if (placement_continues(elastic, asker->position)) /* a result needs no shard server */
        return asker->want != WANT_RESULT && !can_use_shards(asker, claim);
    /* The worker needs a checkpoint. If nobody can provide one, its own state is the best left. */
    return !placement_offers_checkpoint(elastic, asker) && !placement_has_worker(elastic, now_ms);
}

/* A larger placement begins empty. That costs nothing only when all workers are at the open step,
 * because then none needs an old mean. */
static bool may_grow(const struct worker *asker, uint64_t now_ms)
{
    const struct elastic_job *elastic = asker->elastic;
    const uint64_t done = elastic_job_steps_done(elastic);
    if (asker->want != WANT_STEP || asker->n_servers <= elastic->placement.n_servers ||
        done < elastic->placement.base.step + GROWTH_STEPS)
        return false;
    for (size_t i = 0; i < elastic->n_workers; i++)
        if (worker_is_responsive(worker_at(elastic, i), now_ms) &&
            worker_at(elastic, i)->position.step != done)
            return false;
    return true;
}

bool placement_plan(const struct core *core, const struct worker *asker,
                    const struct claim_offer *claim, struct coordination *next)
{
    const struct elastic_job *elastic = asker->elastic;
    const bool is_needed = needs_new_placement(asker, claim, core->now_ms);
    if (!is_needed && !may_grow(asker, core->now_ms))
        return false;
    *next = (struct coordination){.id = XXH3_64bits_withSeed(&core->placements_made,
                                                             sizeof core->placements_made,
                                                             core->config.uid_seed) |
                                        1,
                                  .base = most_recent_position(asker, core->now_ms)};
    next->dropped_steps =
        left_of(most(elastic_job_steps_done(elastic), elastic->saved_step), next->base.step);
    choose_servers(asker, claim->chunks, core->now_ms, next);
    plan_means(core, asker, claim, next);
    if (!is_needed)
        return next->n_servers > elastic->placement.n_servers;
    /* Workers that are ahead on another coordinator will come here if more workers can use this
     * server. A second placement would only repeat their steps. */
    return placement_continues(elastic, asker->position) ||
           presence_step_elsewhere(elastic, core->now_ms) <= next->base.step;
}
