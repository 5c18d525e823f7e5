#include "elastic/state/diagnostics.h"

#include <sys/param.h>

#include "base/remedies.h"
#include "elastic/job/state_difference.h"
#include "link/clock.h"

enum {
    BEHIND_MS = 5000, /* a worker that is behind for less may still catch up */
    BEHIND_STEPS = 10,
    IMPROVABLE_STEPS = 8 /* the servers of new machines shorten the exchange after some steps */
};

#define SAVED_S_MIN 0.25 /* a busy machine can delay any step for so long */

/* A difference of two states up to this one is taken for rounding. */
#define STATE_ROUNDING 1e-6

static void log_divergence(struct loop_job *job, const gf_state *own, const gf_state *saved)
{
    char text[DIFFERENCE_TEXT_MAX];
    if (!state_difference(saved, own, text))
        return;
    const bool is_rounding = state_distance(saved, own) <= STATE_ROUNDING;
    if (job->failure.code != GF_OK) /* the state could not be read, so it may not differ at all */
        return;
    /* After the warning of a large difference, a line that calls one harmless would mislead. */
    if ((job->logged & TOPIC_OTHER_STATE) == 0 &&
        loop_log_once(job, is_rounding ? TOPIC_DIVERGENCE : TOPIC_OTHER_STATE))
        loop_log(
            job, !is_rounding,
            "this worker's state differs from the checkpoint of step %" PRIu64
            ": %s. The worker loads the checkpoint, and will do so whenever this happens again. %s",
            job->position.step, text,
            is_rounding ? "The difference is only rounding, which is normal between different "
                          "processors or numbers of threads"
                        : "The difference is too large to be float32 rounding. Usual causes: the "
                          "update uses something that is not in the state, such as an evaluation "
                          "with random data, or a device is faulty. "
                          "A small checkpoint_every repairs it sooner");
}

static void log_unreported_steps(gf_loop *loop, uint64_t loaded_step)
{
    const uint64_t step = loop->job.position.step;
    if (loop->work.is_finish) /* the program wants no further steps */
        return;
    if (loop->work.is_reporter && loop->work.number == step && loaded_step > step)
        loop_log(&loop->job, true,
                 "this worker was to report step %" PRIu64
                 ", but must skip to the checkpoint of step %" PRIu64
                 ". So the logs, evaluations or files of some steps in between may be missing",
                 step, loaded_step);
}

void diagnose_replacement(gf_loop *loop, const struct packed_state *own, bool is_between_steps)
{
    struct loop_job *job = &loop->job;
    const struct packed_state *saved = &loop->fetched.packed;
    const struct position position = loop->fetched.head.position;
    if (!job->has_state || loop->updates == 0) /* a state without an update cannot have diverged */
        return;
    log_unreported_steps(loop, position.step);
    const char *array = saved->non_finite > own->non_finite
                            ? state_non_finite_array(&saved->state, &own->state)
                            : NULL;
    if (array != NULL && loop_log_once(job, TOPIC_NON_FINITE))
        loop_log(job, true,
                 "this worker is too far behind, and takes the checkpoint of step %" PRIu64
                 ". That has a NaN or an infinity in '%.100s', where the worker had a finite value",
                 position.step, array);
    if (is_between_steps && position.step == job->position.step &&
        position.lineage == job->position.lineage)
        log_divergence(job, &own->state, &saved->state);
}

void diagnose_kept_state(gf_loop *loop, struct state_digest own)
{
    const struct checkpoint_head *saved = &loop->work.newest;
    const bool is_comparable =
        own.is_known && saved->exists && saved->position.step == loop->job.position.step;
    if (is_comparable && saved->non_finite > own.non_finite &&
        loop_log_once(&loop->job, TOPIC_NON_FINITE))
        loop_log(&loop->job, true,
                 "the checkpoint of step %" PRIu64 " has more NaNs or infinities than this "
                 "worker's state. So the worker keeps its own state",
                 saved->position.step);
}

void diagnose_last_state(gf_loop *loop, const struct packed_state *own)
{
    if (own->non_finite > loop->non_finite && loop_log_once(&loop->job, TOPIC_NON_FINITE))
        loop_log(&loop->job, true,
                 "this worker's last state has %" PRIu64 " NaNs or infinities, and had %" PRIu64
                 " before. %s",
                 own->non_finite, loop->non_finite,
                 loop->work.is_leaving
                     ? "So it does not replace the job's checkpoint"
                     : "It becomes the result, unless another worker has one with fewer");
}

void diagnose_missing_file(gf_loop *loop, const struct packed_state *own)
{
    const uint64_t saved = loop->work.newest.non_finite;
    if (loop->folder != NULL && own->non_finite > saved && loop_log_once(&loop->job, TOPIC_NO_FILE))
        loop_log(&loop->job, true,
                 "step %" PRIu64 " gets no file in the checkpoint folder: the state has %" PRIu64
                 " NaNs or infinities, and the last checkpoint has %" PRIu64
                 ". No state with new ones is written there, or saved by leave(). If an array gets "
                 "them on purpose, store a finite value instead",
                 loop->job.position.step, own->non_finite, saved);
}

void diagnose_lag(gf_loop *loop)
{
    const uint64_t now_ms = clock_now_ms(), done = loop->work.steps_done;
    loop->work.outrun_ms = 0;
    if (done <= loop->job.position.step) {
        loop->behind_since_ms = 0;
        return;
    }
    if (loop->behind_since_ms == 0) {
        loop->behind_since_ms = now_ms;
        loop->behind_since_step = done;
    }
    if (done <= loop->behind_since_step + BEHIND_STEPS ||
        now_ms <= loop->behind_since_ms + BEHIND_MS)
        return;
    loop->work.outrun_ms = (now_ms - loop->behind_since_ms) / (done - loop->behind_since_step) + 1;
    if (loop_log_once(&loop->job, TOPIC_BEHIND)) {
        loop_log(&loop->job, true,
                 "this worker cannot catch up: it is at step %" PRIu64 " of %" PRIu64
                 ", and has computed nothing while the job has done %" PRIu64
                 " steps. Its link or its update is slower than a step of the others, or it loads "
                 "a checkpoint for longer than the servers keep the means. It keeps trying, at "
                 "increasing intervals. To let it take part, make a step longer, for example with "
                 "more micro-batches",
                 loop->job.position.step, done, done - loop->behind_since_step);
    }
}

static struct step_costs costs_of_last_step(const gf_loop *loop)
{
    const struct step *work = &loop->work;
    const uint64_t *lap_us = work->stopwatch.lap_us;
    uint64_t step_us = 0, exchange_us = lap_us[TIME_SENDING];
    for (size_t i = 0; i < STEP_PHASES; i++)
        step_us += lap_us[i];
    if (lap_us[TIME_COMPUTING] == 0) /* the worker has got no work, so it has only received */
        exchange_us += recent_times_usual(&work->uploads.whole_times);
    if (work->outrun_ms != 0)
        step_us = MIN(step_us, work->outrun_ms * 1000);
    return (struct step_costs){.step_s = (double)step_us / 1e6,
                               .microbatch_s =
                                   (double)recent_times_usual(&work->program_times) / 1e6,
                               .adding_s = (double)recent_times_usual(&work->adding_times) / 1e6,
                               .computing_s = (double)lap_us[TIME_COMPUTING] / 1e6,
                               .exchange_s = (double)exchange_us / 1e6,
                               .update_s = (double)lap_us[TIME_UPDATE] / 1e6,
                               .gradient_bytes = layout_gradient_bytes(&work->layout),
                               .planned_steps = work->planned_steps,
                               .steps_done = work->steps_done,
                               .microbatches = work->microbatches,
                               .workers = work->n_workers,
                               .local_steps = work->local_steps,
                               .is_rounded = work->layout.rounding != ROUNDING_OFF};
}

void diagnose_costs(gf_loop *loop)
{
    const struct step_costs costs = costs_of_last_step(loop);
    char remedies[REMEDIES_TEXT_MAX];
    if (remedies_describe(&costs, remedies) < SAVED_S_MIN) {
        loop->improvable_steps = 0;
        return;
    }
    loop->improvable_steps++;
    if (loop->improvable_steps >= IMPROVABLE_STEPS && loop_log_once(&loop->job, TOPIC_REMEDIES))
        loop_log(
            &loop->job, true,
            "a step takes %.1f s. This worker needs %.2f s to compute a micro-batch, %.2f s more "
            "to add it, and %.1f s for an exchange.%s",
            costs.step_s, costs.microbatch_s, costs.adding_s, costs.exchange_s, remedies);
}

/* Workers save only between steps, so with long steps it is normal that a joining worker waits. */
static void log_wait_for_training_workers(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    if (!loop_log_once(job, TOPIC_NEXT_CHECKPOINT))
        return;
    loop_log(job, false, "job '%s' is at step %" PRIu64 ". This worker %s its next checkpoint",
             job->name, loop->work.steps_done,
             job->has_state ? "waits for its other workers, or for" : "joins after");
}

void diagnose_wait(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    if (job->servers->target->report.stage == GF_STAGE_WAITING) /* the member's command says why */
        return;
    if (job->servers->coordinator->report.workers > 0) {
        log_wait_for_training_workers(loop);
        return;
    }
    if (!loop_log_once(job, TOPIC_NO_STATE))
        return;
    if (!job->has_state && !loop->work.newest.exists)
        loop_log(job, true,
                 "waiting for the state of job '%s', with no timeout: the job exists, but no "
                 "server that this worker can use has a checkpoint. If its other servers and its "
                 "workers are lost, `gradfoldctl delete %s` frees the name",
                 job->name, job->name);
    else
        loop_log(job, false,
                 "waiting for a checkpoint of job '%s' from other workers, with no timeout. They "
                 "may use a server that this worker cannot reach. `gradfoldctl status` shows them",
                 job->name);
}

void diagnose_unsaved_steps(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    const bool is_last_worker = loop->is_joined && loop->work.n_workers == 1;
    if (is_last_worker && !loop_has_failed(loop) && loop->work.steps_done > job->saved_step)
        loop_log(job, true,
                 "the last worker of job '%s' has left its loop with unsaved steps: %" PRIu64
                 ". The next worker may compute them again. To save them, end the loop with "
                 "leave() or finish()",
                 job->name, loop->work.steps_done - job->saved_step);
}
