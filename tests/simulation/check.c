/* Checks that do not depend on the event: after each step, and at the end of a history. */
#include <inttypes.h>

#include "core/reclaim.h"
#include "core/rounds/memory.h"
#include "core/state.h"
#include "sim.h"

static bool same_finals(const struct round *round, const struct model_round *m, uint32_t world)
{
    for (uint32_t w = 0; w < world; w++)
        if (round_worker_final(round, w) != (bool)(m->finals >> w & 1))
            return false;
    return round->n_final == m->n_final;
}

static void check_round(struct sim *sim, struct model_job *job, const struct round *round)
{
    struct model_round *m = model_round(job, round->number);
    if (m == NULL || (int)m->state != (int)round->state || m->n_pushes != round->pushes ||
        !same_finals(round, m, job->plan->spec.rules.world_size))
        sim_fail(sim,
                 "%s: round %" PRIu64 " is in state %d with %" PRIu64
                 " pushes and %u final workers; it should be in state %d with %u and %u",
                 job->plan->name, round->number, (int)round->state, round->pushes, round->n_final,
                 m == NULL ? 0 : (int)m->state, m == NULL ? 0 : m->n_pushes,
                 m == NULL ? 0 : m->n_final);
}

static void check_job(struct sim *sim, struct model_job *job)
{
    const struct part *is = job_main_part(core_find_job(sim->rig.core, job->plan->name));
    uint64_t kept = 0;
    uint64_t should = 0;
    if (is == NULL) {
        sim_fail(sim, "the core has lost job %s", job->plan->name);
        return;
    }
    list_each (link, &is->rounds) {
        check_round(sim, job, list_entry(link, struct round, link));
        kept++;
    }
    for (uint64_t n = 0; n < job->n_rounds; n++)
        should += model_round(job, n) != NULL;
    if (kept != should)
        sim_fail(sim, "%s keeps %" PRIu64 " rounds, not %" PRIu64, job->plan->name, kept, should);
}

/* A push without a body always gets staging. Extreme values can need a little more. */
static void check_memory(struct sim *sim, const struct core_stats *s)
{
    const struct core *core = sim->rig.core;
    const struct memory *m = &core->memory;
    const uint64_t max = m->max + s->bodies_receiving * sizeof(struct push);
    sim->killed_in_debt &= memory_is_overcommitted(m);
    const bool is_settled = list_empty(&core->waiting_jobs) && !reclaim_is_due(core) &&
                            !sim->killed_in_debt &&
                            !(memory_is_overcommitted(m) && plan_has_extreme_values(&sim->plan));
    const uint64_t tensors = s->staging_used + s->results_used + s->accumulators_used;
    sim->recalls += !list_empty(&core->waiting_jobs);
    if (is_settled && m->reserved + m->pinned + m->borrowed > max)
        sim_fail(sim,
                 "%" PRIu64 " bytes are reserved, %" PRIu64 " pinned and %" PRIu64
                 " lent, of %" PRIu64,
                 m->reserved, m->pinned, m->borrowed, m->max);
    if (tensors + s->memory_kept > max && !reclaim_is_due(core))
        sim_fail(sim, "tensors use %" PRIu64 " bytes and the pool %" PRIu64 ", of %" PRIu64,
                 tensors, s->memory_kept, m->max);
    if (s->folds_running != sim->folds || s->pulls_waiting != sim->n_pulls)
        sim_fail(sim, "%" PRIu64 " folds and %" PRIu64 " pulls, not %u and %u", s->folds_running,
                 s->pulls_waiting, sim->folds, sim->n_pulls);
}

/* A store that is full refuses to copy sums. Then the core folds them again a little later. */
static bool may_fold_again(const struct sim *sim)
{
    bool carries = false;
    for (unsigned i = 0; i < sim->plan.n_jobs; i++)
        carries |= sim->plan.jobs[i].spec.rules.error_feedback ||
                   sim->plan.jobs[i].spec.rules.holds_weights;
    return carries && sim->update.wake_at_ms <= sim->now_ms + 10;
}

/* When nothing is in progress, no work may be left. */
static void check_quiet(struct sim *sim)
{
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next) {
        if (job->deleted)
            continue;
        for (uint64_t n = 0; n < job->n_rounds; n++)
            if (job->rounds[n].state == MODEL_CLOSING)
                sim_fail(sim, "%s: round %" PRIu64 " does not close", job->plan->name, n);
        if (!sim->stopping && !expect_quiet_pulls(sim))
            sim_fail(sim, "a pull waits for nodes that are complete");
    }
}

/* A push may only wait for staging while something can free staging or close its round. */
static void check_waiting_pushes(struct sim *sim, const struct core_stats *s)
{
    if (s->pushes_waiting_in_place > 0 && sim->update.wake_at_ms > sim->now_ms + IN_PLACE_WAIT_MS)
        sim_fail(sim, "pushes wait for an in-place fold, but the core needs no tick");
    if (s->pushes_waiting == 0 || s->bodies_receiving > 0 || s->pushes_waiting_in_place > 0)
        return;
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next)
        if (!job->deleted && model_open(job)->grace_at_ms != NO_WAKE)
            return;
    sim_fail(sim, "%" PRIu64 " pushes wait for staging, but nothing can free any",
             s->pushes_waiting);
}

void check_step(struct sim *sim)
{
    struct core_stats s;
    core_stats(sim->rig.core, &s);
    uint64_t jobs = 0;
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next) {
        if (job->deleted)
            continue;
        jobs++;
        check_job(sim, job);
    }
    if (s.jobs != jobs)
        sim_fail(sim, "there are %" PRIu64 " jobs, not %" PRIu64, s.jobs, jobs);
    check_memory(sim, &s);
    const struct core *core = sim->rig.core;
    const bool waits_for_readers =
        sim->sending > 0 && (!list_empty(&core->due_rounds) || !list_empty(&core->waiting_jobs));
    if (s.folds_running == 0 && !may_fold_again(sim) && !waits_for_readers &&
        sim->update.wake_at_ms > sim->now_ms) {
        check_quiet(sim);
        check_waiting_pushes(sim, &s);
    }
    sim->early_folds += s.folds_early - sim->stats.folds_early;
    sim->folds_in_place += s.folds_in_place - sim->stats.folds_in_place;
    sim->in_place += s.rounds_in_place - sim->stats.rounds_in_place;
    sim->continued += s.pushes_continued - sim->stats.pushes_continued;
    sim->discarded += s.pushes_discarded - sim->stats.pushes_discarded;
    sim->stats = s;
}

/* -- The end -- */

/* All workers have finished, so all rounds that they waited for are closed. */
static void check_alive(struct sim *sim)
{
    for (unsigned i = 0; i < sim->n_workers; i++)
        if (sim->workers[i].phase != WORKER_HOME)
            sim_fail(sim, "worker %u of %s hangs in round %" PRIu64 ", phase %d",
                     sim->workers[i].rank, sim->workers[i].job->name, sim->workers[i].round,
                     (int)sim->workers[i].phase);
    for (struct wire *w = sim->wires; w != NULL; w = w->next)
        if (w->arrived > 0)
            sim_fail(sim, "wire %u is not read", w->number);
}

static bool all_empty(const struct sim *sim)
{
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next)
        if (!job->deleted && model_open(job)->n_pushes > 0)
            return false;
    return true;
}

void check_end(struct sim *sim)
{
    struct core_stats s;
    if (!sim->stopping)
        check_alive(sim);
    core_stats(sim->rig.core, &s);
    if (!core_idle(sim->rig.core) || s.folds_running > 0 || s.bodies_receiving > 0)
        sim_fail(sim, "the history has ended, but the core still has work");
    if (all_empty(sim) && s.staging_used + s.accumulators_used > 0)
        sim_fail(sim,
                 "every push is folded, and %" PRIu64 " bytes of staging and %" PRIu64
                 " of accumulators are not back",
                 s.staging_used, s.accumulators_used);
}
