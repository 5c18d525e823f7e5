/* Checks that do not depend on the event: after each step, and at the end of a history. */
#include <inttypes.h>
#include <sys/param.h>

#include "core/round.h"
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

/* A push without a body may exceed the staging budget. So may restored pushes, which the earlier
 * core had folded early. */
static void check_budgets(struct sim *sim, const struct core_stats *s)
{
    uint64_t grace = s->bodies_receiving * SMALL_PUSH_BYTES;
    bool restored = sim->crashes > 0 && sim->plan.config.store_copies &&
                    s->staging_used <= sim->stats.staging_used + grace;
    if (s->staging_used > s->staging_max + grace && !restored)
        sim_fail(sim, "staging: %" PRIu64 " of %" PRIu64 " bytes", s->staging_used, s->staging_max);
    if (s->results_used > s->results_max)
        sim_fail(sim, "results: %" PRIu64 " of %" PRIu64 " bytes", s->results_used, s->results_max);
    if (s->accumulators_used > s->accumulators_max)
        sim_fail(sim, "accumulators: %" PRIu64 " of %" PRIu64 " bytes", s->accumulators_used,
                 s->accumulators_max);
    if (s->folds_running != sim->folds || s->pulls_waiting != sim->n_pulls)
        sim_fail(sim, "%" PRIu64 " folds and %" PRIu64 " pulls, not %u and %u", s->folds_running,
                 s->pulls_waiting, sim->folds, sim->n_pulls);
}

static uint64_t grads_cost(const struct plan_job *job)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < job->spec.n_nodes; i++)
        bytes += job->elements[i] * 8;
    return pool_cost(bytes);
}

/* Spare segments are free memory. */
static uint64_t results_left(const struct core_stats *s)
{
    return s->results_max - s->results_used + s->results_spare;
}

/* A store that is full refuses to copy sums. Then the core folds them again a little later. */
static bool may_fold_again(const struct sim *sim)
{
    bool carries = false;
    for (unsigned i = 0; i < sim->plan.n_jobs; i++)
        carries |= sim->plan.jobs[i].spec.rules.carry;
    return carries && sim->update.wake_at_ms <= sim->now_ms + 10;
}

/* When nothing is in progress, no work may be left. The results of a deleted job may still be being
 * sent. */
static void check_quiet(struct sim *sim, const struct core_stats *s)
{
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next) {
        if (job->deleted || results_left(s) < 2 * grads_cost(job->plan))
            continue;
        for (uint64_t n = 0; n < job->n_rounds; n++)
            if (job->rounds[n].state == MODEL_CLOSING)
                sim_fail(sim, "%s: round %" PRIu64 " does not close", job->plan->name, n);
        if (!sim->stopping && !expect_quiet_pulls(sim))
            sim_fail(sim, "a pull waits for nodes that are complete");
    }
}

/* True if each job with a waiting push has less staging than another one, and the wait will end. */
static bool wait_for_other_jobs(const struct sim *sim)
{
    uint64_t most = 0;
    uint64_t most_waiting = 0;
    for (const struct job *job = NULL; (job = core_next_job(sim->rig.core, job)) != NULL;)
        for (const struct part *part = NULL; (part = job_next_part(job, part)) != NULL;) {
            most = MAX(most, job->staged_bytes);
            if (!list_empty(&part->waiting))
                most_waiting = MAX(most_waiting, job->staged_bytes);
        }
    return most_waiting < most &&
           sim->update.wake_at_ms <= sim->now_ms + sim->plan.config.late_worker_ms;
}

/* A push may only wait for staging while something can free staging or close its round. */
static void check_waiting_pushes(struct sim *sim, const struct core_stats *s)
{
    if (s->pushes_waiting_in_place > 0 && sim->update.wake_at_ms > sim->now_ms + IN_PLACE_WAIT_MS)
        sim_fail(sim, "pushes wait for an in-place fold, but the core needs no tick");
    if (s->pushes_waiting == 0 || s->bodies_receiving > 0 || s->pushes_waiting_in_place > 0 ||
        wait_for_other_jobs(sim))
        return;
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next)
        if (!job->deleted && (model_open(job)->grace_at_ms != NO_WAKE ||
                              results_left(s) < 2 * grads_cost(job->plan)))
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
    check_budgets(sim, &s);
    if (s.folds_running == 0 && !may_fold_again(sim)) {
        check_quiet(sim, &s);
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
