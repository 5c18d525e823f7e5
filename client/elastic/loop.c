/* The functions of elastic.h: the order of steps, and all that reads or writes the program's state.
 *
 * 1. A worker loads the newest checkpoint, and runs the steps from there. Those that have their
 *    mean are replays. This one path serves a start, a join, and a worker that was frozen.
 * 2. Before a step with a checkpoint, each worker copies its state. After the step, it compares the
 *    copy with the checkpoint that counts. If they differ, it goes back to 1. With
 *    no_repeated_steps, it compares before the update, and continues with that checkpoint.
 * 3. At the end, the first worker's state becomes a checkpoint, and the others take that one.
 *    After gf_loop_finish(), they do so wherever they are.
 *
 * A worker holds the whole state, so it outlives any server and its disk: see recover().
 *
 * The determinism check finds programs that a replay would change:
 *   - The first micro-batch is computed twice. It must give the same bytes, and leave the state.
 *   - The second update is undone and made again. It must change the state, both times alike. The
 *     first update would not do: optimizers create their arrays in it. But a worker that has loaded
 *     a later checkpoint, and would next compute for the job, checks its first update, too.
 *   - elastic/comparison.h compares the worker with the job.
 * A job that a worker has begun to train before it fails the determinism check is deleted. */
#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/shape.h"
#include "elastic/comparison.h"
#include "elastic/joining.h"
#include "elastic/metrics.h"
#include "elastic/state_difference.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    CHECKPOINT_EVERY_DEFAULT = 4,
    CHECKPOINT_EVERY_MAX = 127,
    EARLY_STEP_MAX = 2, /* a worker that begins with the checkpoint of step 1 checks this one */
    MICROBATCHES_MAX = 1 << 16,
    WEIGHT_MAX = 1 << 24,
    CONSTANT_BYTES_MIN = 16 << 20, /* a smaller part of the state that never changes costs little */
    PAUSE_MS_MIN = 50,             /* between two attempts to join again */
    PAUSE_MS_MAX = 2000,
    COPY_TRIES = 3,
    CONSTANT_UPDATES = 4, /* what so many updates have not changed counts as constant */
    BEHIND_MS = 5000      /* a worker that is behind for less may still catch up */
};

#define EPOCHS_ADVICE                                                                             \
    "The number counts from the job's beginning, so make one loop over the steps of all epochs, " \
    "and compute the epoch from the step"

/* A difference of two states up to this one is taken for rounding. */
#define STATE_ROUNDING 1e-6

enum phase {
    PHASE_BETWEEN_STEPS,
    PHASE_IN_STEP,
    PHASE_COMPUTING, /* in a step; the program has an index that it has not pushed */
    PHASE_FINISHED
};

enum determinism_check {
    CHECK_OVER,
    CHECK_DUE,
    CHECK_FIRST_TIME,
    CHECK_SECOND_TIME
};

struct gf_loop {
    struct loop_job job;
    gf_loop_args args; /* without the name and the gradients; owns `settings` */
    struct step work;
    const void **pushed; /* room for the arrays of a micro-batch */

    enum phase phase;
    uint64_t step;          /* the current step, or the next one */
    uint64_t steps_at_load; /* steps that the job had done when the state was loaded */
    bool is_as_loaded;      /* no step has ended since the state was loaded or saved */
    bool is_result; /* the loaded checkpoint is the one with which a worker has ended the job */
    bool has_missed_end;  /* the job has ended before this worker's step */
    bool keeps_own_state; /* at the last comparison, because the checkpoint was spoiled */
    bool has_begun;       /* gf_loop_next_step() was called */
    bool is_replay;
    bool has_ended;       /* gf_loop_next_step() has returned false at this step */
    bool has_passed;      /* gf_loop_next_microbatch() has returned false in this step */
    bool has_asked;       /* gf_loop_next_microbatch() was called in this step */
    bool has_compared;    /* the state was compared with the checkpoint of this step */
    bool has_taken_mean;  /* in this step */
    bool has_contributed; /* this worker has added a micro-batch, or saved the first checkpoint */
    uint32_t index;       /* of the last micro-batch that the program has got */
    uint64_t computing_from_us; /* when the program got it */
    /* The state before the step, if that is needed. Else an earlier state, whose blobs a load can
     * use. */
    struct packed_state before;
    struct loaded_checkpoint fetched; /* replaces the state after a lost step */

    /* The blobs of the state that this worker has begun with. NULL: they were compared. */
    struct blob_name *first_blobs;
    size_t n_first_blobs;
    uint64_t behind_since_ms;   /* when the worker found itself behind the job; 0: it is not */
    uint64_t behind_since_step; /* steps that the job had done then */

    uint32_t pause_ms; /* before the next attempt to join again; 0 after each step */

    uint64_t updates; /* optimizer steps that this worker has made */
    enum determinism_check microbatch_check, update_check;
    struct comparison comparison;
    struct metrics metrics;
    struct packed_state reference;      /* the state before the micro-batch, or after the update */
    struct packed_state first_gradient; /* of the repeated micro-batch */
};

static bool has_failed(const gf_loop *loop)
{
    return loop->job.failure.code != GF_OK;
}

static bool fail_in_order(gf_loop *loop, const char *what)
{
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT, "step %" PRIu64 ": %s", loop->step, what);
}

/* The determinism check has set the failure. What the worker has given to a young job is wrong, and a
 * corrected program must not continue from it. */
static bool fail_determinism_check(gf_loop *loop)
{
    const gf_error plain = loop->job.failure;
    if (plain.code != GF_INVALID_ARGUMENT || !loop->has_contributed || loop->step > EARLY_STEP_MAX)
        return false;
    report(&loop->job.failure, plain.code, "%.440s. %s", plain.message,
           job_abandon(&loop->job) ? "The job is deleted, so a corrected program begins anew"
                                   : "That has corrupted the job: delete it");
    return false;
}

/* -- The program's state ----------------------------------------------------------------------- */

static bool get_state(gf_loop *loop, gf_state *state)
{
    *state = loop->args.state;
    return loop->args.get_state == NULL || loop->args.get_state(loop->args.context, state) ||
           loop_fail(&loop->job, GF_CLIENT_CANCELLED, "the program cannot give its state");
}

static bool copy_state(gf_loop *loop, struct packed_state *to)
{
    gf_state state;
    gf_error error;
    return get_state(loop, &state) &&
           (packed_state_copy(to, &state, &error) == GF_OK || loop_fail_with(&loop->job, &error));
}

/* Checks that a saved state can be loaded. The shapes must match. If the program has no set_state
 * callback, the number of arrays and their dtypes must match, too. */
static bool check_fit(gf_loop *loop, const gf_state *own, const gf_state *saved)
{
    const bool is_fixed = loop->args.set_state == NULL;
    char own_shape[SHAPE_TEXT_MAX], saved_shape[SHAPE_TEXT_MAX];
    for (size_t i = 0; i < own->n_arrays; i++) {
        const gf_array *a = &own->arrays[i], *b = state_find(saved, a->name, i);
        uint64_t a_bytes = 0, b_bytes = 0;
        if (b != NULL && !shape_equal(a->shape, a->ndim, b->shape, b->ndim))
            return loop_fail(&loop->job, GF_SHAPE_MISMATCH,
                             "cannot load the state of job '%s': '%s' has the shape %s, and had %s "
                             "when it was saved. " LOOP_OTHER_JOB_ADVICE,
                             loop->job.name, a->name, shape_text(own_shape, a->shape, a->ndim),
                             shape_text(saved_shape, b->shape, b->ndim));
        if (is_fixed && (b == NULL || a->dtype != b->dtype || !array_bytes(a, &a_bytes) ||
                         !array_bytes(b, &b_bytes) || a_bytes != b_bytes))
            return loop_fail(&loop->job, GF_SHAPE_MISMATCH,
                             "cannot load the state of job '%s': it has no array '%s' of this "
                             "type. " LOOP_OTHER_JOB_ADVICE,
                             loop->job.name, a->name);
    }
    if (is_fixed && own->n_arrays != saved->n_arrays)
        return loop_fail(&loop->job, GF_SHAPE_MISMATCH,
                         "cannot load the state of job '%s': it has %zu arrays, "
                         "not %zu. " LOOP_OTHER_JOB_ADVICE,
                         loop->job.name, saved->n_arrays, own->n_arrays);
    return true;
}

static bool set_state(gf_loop *loop, const struct packed_state *from)
{
    gf_state own;
    if (!get_state(loop, &own) || !check_fit(loop, &own, &from->state))
        return false;
    if (loop->args.set_state != NULL)
        return loop->args.set_state(loop->args.context, &from->state) ||
               loop_fail(&loop->job, GF_CLIENT_CANCELLED, "the program cannot take a state");
    for (size_t i = 0; i < own.n_arrays; i++) {
        uint64_t bytes = 0;
        if (array_bytes(&own.arrays[i], &bytes) && bytes > 0)
            memcpy(own.arrays[i].data, state_find(&from->state, own.arrays[i].name, i)->data,
                   bytes);
    }
    return true;
}

/* Compares the program's state with a copy. *differs: `text` tells how. */
static bool compare_state(gf_loop *loop, const struct packed_state *copy, bool *differs,
                          char text[static DIFFERENCE_TEXT_MAX])
{
    gf_state now;
    gf_error error;
    if (!get_state(loop, &now))
        return false;
    if (state_check(&now, &error) != GF_OK)
        return loop_fail_with(&loop->job, &error);
    *differs = state_difference(&copy->state, &now, text);
    return true;
}

/* -- Checkpoints ------------------------------------------------------------------------------- */

/* Step 1 has one, so that a state that grows in the first update is refused early if it is too
 * large. */
static bool has_checkpoint(const gf_loop *loop)
{
    return loop->step % loop->args.checkpoint_every == 0 || loop->step == 1;
}

static bool copy_before(gf_loop *loop)
{
    step_release_checkpoint(&loop->work);
    return copy_state(loop, &loop->before);
}

/* Gives the checkpoint to the program. `before` takes it over. */
static bool take_checkpoint(gf_loop *loop, struct loaded_checkpoint *loaded)
{
    const char *spoiled = loaded->packed.non_finite > loop->before.non_finite && loop->updates > 0
                              ? state_non_finite_array(&loaded->packed.state, &loop->before.state)
                              : NULL;
    if (spoiled != NULL && loop_log_once(&loop->job, TOPIC_NON_FINITE))
        loop_log(&loop->job, true,
                 "this worker is too far behind, and takes the checkpoint of step %" PRIu64
                 ". That has a NaN or an infinity in '%.100s', where the worker had a finite value",
                 loaded->head.step, spoiled);
    step_release_checkpoint(&loop->work);
    packed_state_free(&loop->before);
    loop->before = loaded->packed;
    loaded->packed = (struct packed_state){0};
    loop->job.run = loaded->run;
    loop->steps_at_load = loaded->head.is_finish ? loaded->head.step : loaded->steps_done;
    loop->job.step = loop->step = loaded->head.step;
    loop->is_result = loaded->head.is_finish;
    loop->has_missed_end = false;
    loop->is_as_loaded = true;
    return set_state(loop, &loop->before);
}

static bool fetch_newest(gf_loop *loop)
{
    const gf_error missing = {GF_NOT_FOUND, "the job has no checkpoint"};
    return checkpoint_load(&loop->job, &loop->before, &loop->fetched) &&
           (loop->fetched.head.exists || loop_fail_in_job(&loop->job, &missing));
}

static bool load_newest(gf_loop *loop)
{
    return fetch_newest(loop) && take_checkpoint(loop, &loop->fetched);
}

/* After STEP_LOST. Means are only retired behind a checkpoint. Without a later one, the pull has met a
 * server that had lost the job, and the step must begin again. */
static bool fetch_later(gf_loop *loop)
{
    const gf_error missing = {GF_NOT_FOUND, "the job has lost a mean"};
    return fetch_newest(loop) &&
           (loop->fetched.run != loop->job.run || loop->fetched.head.step > loop->step ||
            loop->fetched.head.is_finish ||
            placement_fail(&loop->job, loop->work.means.gone_from, &missing));
}

/* -- A server that has lost the job, or refuses the worker ------------------------------------- */

/* Has the server another run under the job's name, which is at least as far as this worker? */
static bool has_other_run(const gf_loop *loop)
{
    return loop->job.id != loop->job.run;
}

static bool must_load(const gf_loop *loop)
{
    return has_other_run(loop) || loop->has_missed_end;
}

static void log_reseed(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    if (job->servers->n == 1 && loop_log_once(job, TOPIC_RESEED))
        loop_log(job, true,
                 "the server has lost job '%s', or its last steps. The workers recover it from "
                 "their state; this "
                 "one has step %" PRIu64,
                 job->name, loop->step);
    else if (loop_log_once(job, TOPIC_RESEED))
        loop_log(job, true,
                 "no server that answers has the last steps of job '%s'. The workers fail over "
                 "to %s; this one has step %" PRIu64,
                 job->name, job->control->text, loop->step);
}

/* Recovers the job if the worker is ahead of it, or cannot use its placement. The program's state is
 * that before `step`. */
static bool join_again(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    struct job_progress coordinator;
    uint64_t spoiled = job->placement->is_invalid ? job->placement->id : 0;
    bool created;
    while (servers_choose_coordinator(job) &&
           job_join(job, &loop->args, &loop->work.layout, &created) &&
           checkpoint_ask(job, &coordinator)) {
        loop->has_missed_end = coordinator.head.is_finish && job->id == job->run &&
                               coordinator.head.step <= loop->step;
        const bool has_step = loop->has_missed_end ||
                              (coordinator.head.exists && coordinator.steps_done >= loop->step &&
                               coordinator.head.step + loop->args.checkpoint_every >= loop->step);
        const struct reseed reseed = {.run = job->run,
                                      .step = loop->step,
                                      .replaces = coordinator.placement == spoiled ? spoiled : 0,
                                      .is_finish = loop->phase == PHASE_FINISHED ||
                                                   (loop->is_as_loaded && loop->is_result)};
        if (job->run == 0 || (has_step && reseed.replaces == 0))
            return job_join_means(job, &loop->args, &loop->work.layout);
        if (!has_step)
            log_reseed(loop);
        if (!copy_before(loop) ||
            !checkpoint_reseed(job, &loop->work.uploads, reseed, &loop->before))
            return false;
        spoiled = 0; /* if it is still there, the job has a later checkpoint */
    }
    return false;
}

/* A worker without a trained state loses nothing by its end, and its owner should hear of a refusal
 * at once. The state may still grow in the first update. */
static bool can_recover(const gf_loop *loop)
{
    const gf_code code = loop->job.failure.code;
    const uint64_t trained_from = code == GF_RESOURCE_EXHAUSTED || code == GF_TOO_LARGE ? 2 : 1;
    return loop->job.cause == CAUSE_LOSS ||
           (loop->job.cause == CAUSE_REFUSAL && loop->job.run != 0 && loop->step >= trained_from);
}

static void forget_failure(gf_loop *loop)
{
    report_ok(&loop->job.failure);
    loop->job.cause = CAUSE_FINAL;
}

/* Takes back a failure that the server has caused, and joins the job again. Afterwards the step must
 * begin again, or with must_load() a checkpoint must be loaded. */
static bool recover(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    do {
        if (!can_recover(loop))
            return false;
        if (job->cause == CAUSE_REFUSAL && loop_log_once(job, TOPIC_REFUSED))
            loop_log(job, true,
                     "waiting for the server, without a limit, because this worker has a trained "
                     "state: %s",
                     job->failure.message);
        forget_failure(loop);
        step_cancel(&loop->work);
        job->placement->is_in_use = false;
        if (loop->pause_ms > 0 && !loop_pause(job, loop->pause_ms))
            return false;
        loop->pause_ms = MIN(MAX(2 * loop->pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX);
    } while (!join_again(loop));
    if (has_other_run(loop) && job->run != 0)
        loop_log(
            job, true,
            "job '%s' now has another training, which is at least as far as this worker's step "
            "%" PRIu64 ". The worker drops its state, and continues with that one",
            job->name, loop->step);
    return true;
}

/* -- Replica divergence ------------------------------------------------------------------------ */

/* Does this worker take a checkpoint of its step, in place of its copy `before`? Says why. */
static bool takes_other_state(gf_loop *loop, const struct packed_state *theirs)
{
    const gf_state *own = &loop->before.state;
    char text[DIFFERENCE_TEXT_MAX];
    const char *spoiled =
        theirs->non_finite > 0 ? state_non_finite_array(&theirs->state, own) : NULL;
    if (spoiled != NULL && loop_log_once(&loop->job, TOPIC_NON_FINITE))
        loop_log(&loop->job, true,
                 "the checkpoint of step %" PRIu64
                 " has a NaN or an infinity in '%.100s', where this "
                 "worker has a finite value. So the worker keeps its own state",
                 loop->step, spoiled);
    loop->keeps_own_state = spoiled != NULL;
    if (spoiled != NULL || !state_difference(&theirs->state, own, text))
        return false;
    if (loop->job.logged & TOPIC_OTHER_STATE)
        return true;
    const bool is_rounding = state_distance(&theirs->state, own) <= STATE_ROUNDING;
    if (loop_log_once(&loop->job, is_rounding ? TOPIC_DIVERGENCE : TOPIC_OTHER_STATE))
        loop_log(&loop->job, !is_rounding,
                 "this worker's state differs from the checkpoint of step %" PRIu64
                 ", which counts: %s. The worker takes the checkpoint, now and whenever that "
                 "happens. %s",
                 loop->step, text,
                 is_rounding
                     ? "That is rounding, as between unequal processors or numbers of threads"
                     : "That is more than the rounding of 32 bits. Usual causes: the update "
                       "uses something that is not in the state, or a device is faulty");
    return true;
}

/* Loads the server's checkpoint of this step if it differs from this worker's copy, `before`. Does
 * nothing if the server's checkpoint is of another step. */
static bool repair_divergence(gf_loop *loop, bool *was_repaired)
{
    const struct checkpoint_head *head = &loop->work.newest;
    struct loaded_checkpoint theirs = {0};
    bool is_ok = true;
    if (head->exists && head->step == loop->step && head->hash != loop->before.hash)
        is_ok = checkpoint_load(&loop->job, &loop->before, &theirs);
    loop->keeps_own_state = false;
    *was_repaired = is_ok && theirs.head.exists && theirs.head.step == loop->step &&
                    takes_other_state(loop, &theirs.packed);
    if (*was_repaired)
        is_ok = take_checkpoint(loop, &theirs);
    packed_state_free(&theirs.packed);
    return is_ok;
}

/* No step follows the last state, so no push would show that it is spoiled. */
static bool copy_last_state(gf_loop *loop)
{
    const uint64_t non_finite = loop->before.non_finite;
    if (!copy_before(loop))
        return false;
    if (loop->before.non_finite > non_finite && loop_log_once(&loop->job, TOPIC_NON_FINITE))
        loop_log(&loop->job, true,
                 "this worker's last state has %" PRIu64 " NaNs or infinities, and had %" PRIu64
                 " before. It becomes the result, unless another worker has one with fewer",
                 loop->before.non_finite, non_finite);
    return true;
}

/* A copy that fails costs only safety. */
static void copy_result_to(gf_loop *loop, size_t server)
{
    struct loop_job *job = &loop->job;
    const struct reseed result = {.run = job->run,
                                  .step = loop->step,
                                  .planned_steps = loop->work.planned_steps,
                                  .is_finish = loop->work.newest.is_finish};
    bool created;
    servers_use(job, server);
    /* The job gets another id when the copy of a different worker is whole. */
    for (unsigned tries = 1; job_join(job, &loop->args, &loop->work.layout, &created) &&
                             !checkpoint_reseed(job, &loop->work.uploads, result, &loop->before) &&
                             job->failure.code == GF_NOT_FOUND && tries < COPY_TRIES;
         tries++)
        forget_failure(loop);
    if (job->cause == CAUSE_FINAL)
        return;
    loop_log(job, true, "%s gets no copy of the result: %s", job->control->text,
             job->failure.message);
    forget_failure(loop);
}

/* The workers are about to end, and then the coordinator would have the only copy. So each server that
 * answers gets one, and drops its chunks. */
static bool spread_result(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    struct server_list *servers = job->servers;
    const size_t coordinator = servers->coordinator;
    if (servers->n == 1 || loop->work.newest.step != loop->step || loop->keeps_own_state)
        return true;
    if (!servers_check_all(job))
        return false;
    servers->has_coordinator = false;
    for (size_t i = 0; i < servers->n && !has_failed(loop); i++) {
        const struct server_view *server = &servers->all[i];
        if (i != coordinator && !server_is_absent(server) &&
            (server->run == 0 || server->step < loop->step))
            copy_result_to(loop, i);
    }
    servers->has_coordinator = true;
    servers_use(job, coordinator);
    job->id = job->run;
    return !has_failed(loop) &&
           ((loop->work.steps_done > loop->step && !loop->is_result) || servers_drop_chunks(job));
}

/* Leaves the state on the servers, or takes the one that another worker has left. */
static bool finalize(gf_loop *loop)
{
    bool was_repaired;
    const bool is_known = loop->is_as_loaded;
    loop->work.is_finish = loop->phase == PHASE_FINISHED || (is_known && loop->is_result);
    if (!(is_known || copy_last_state(loop)) ||
        !step_finalize(&loop->job, &loop->work, loop->step, &loop->before))
        return false;
    const bool ends_elsewhere = loop->work.newest.is_finish && loop->work.newest.step != loop->step;
    if (ends_elsewhere ? !load_newest(loop) : !(is_known || repair_divergence(loop, &was_repaired)))
        return false;
    loop->is_result = loop->work.newest.is_finish;
    loop->is_as_loaded = true;
    return spread_result(loop);
}

static bool keep_first_blobs(gf_loop *loop)
{
    const size_t bytes = loop->before.n_blobs * sizeof *loop->first_blobs;
    if (loop->before.bytes < CONSTANT_BYTES_MIN)
        return true;
    if ((loop->first_blobs = malloc(bytes)) == NULL)
        return loop_fail_for_memory(&loop->job);
    memcpy(loop->first_blobs, loop->before.blobs, bytes);
    loop->n_first_blobs = loop->before.n_blobs;
    return true;
}

/* `before` is a new copy. */
static void log_if_mostly_constant(gf_loop *loop)
{
    if (loop->first_blobs == NULL || loop->updates < CONSTANT_UPDATES)
        return;
    const uint64_t bytes =
        checkpoint_common_bytes(&loop->before, loop->first_blobs, loop->n_first_blobs);
    free(loop->first_blobs);
    loop->first_blobs = NULL;
    if (bytes >= CONSTANT_BYTES_MIN && bytes > loop->before.bytes / 2)
        loop_log(
            &loop->job, false,
            "%" PRIu64 " of the state's %" PRIu64 " MB have not changed in %" PRIu64
            " steps. They travel only once, but each worker copies them for each checkpoint, and "
            "the server keeps them. Frozen weights that each worker loads by itself may be left "
            "out of the state",
            bytes / 1000000, loop->before.bytes / 1000000, loop->updates);
}

/* A replay is usually much faster than the step was. */
static void log_if_behind(gf_loop *loop)
{
    const uint64_t now_ms = clock_now_ms(), done = loop->work.steps_done;
    if (done <= loop->step) {
        loop->behind_since_ms = 0;
    } else if (loop->behind_since_ms == 0) {
        loop->behind_since_ms = now_ms;
        loop->behind_since_step = done;
    } else if (done > loop->behind_since_step + 2 * (loop->args.checkpoint_every + 1) &&
               now_ms > loop->behind_since_ms + BEHIND_MS &&
               loop_log_once(&loop->job, TOPIC_BEHIND)) {
        loop_log(
            &loop->job, true,
            "this worker cannot catch up: it is at step %" PRIu64 " of %" PRIu64
            ", and has computed nothing while the job has done %" PRIu64
            " steps. Its link or its update is slower than a step of the others, or it loads a "
            "checkpoint for longer than checkpoint_every steps. It keeps trying",
            loop->step, done, done - loop->behind_since_step);
    }
}

/* -- Startup ----------------------------------------------------------------------------------- */

static bool check_arguments(struct loop_job *job, const gf_loop_args *args)
{
    const char *wrong = NULL;
    if (args->microbatches < 1 || args->microbatches > MICROBATCHES_MAX)
        wrong = "microbatches must be 1 to 65,536";
    else if (args->checkpoint_every > CHECKPOINT_EVERY_MAX)
        wrong = "checkpoint_every must be 1 to 127";
    else if (args->non_finite != GF_REJECT && args->non_finite != GF_PROPAGATE)
        wrong = "non_finite must be GF_REJECT or GF_PROPAGATE";
    else if (args->reduction != GF_SUM && args->reduction != GF_MEAN)
        wrong = "reduction must be GF_SUM or GF_MEAN";
    else if (args->has_metrics && args->microbatches > METRICS_MICROBATCHES_MAX)
        wrong = "with metrics, microbatches must be at most 4,096";
    else if (args->n_gradients == 0 || args->gradients == NULL)
        wrong = "there is no gradient";
    else if ((args->get_state == NULL) != (args->set_state == NULL))
        wrong = "get_state and set_state go together";
    else if (args->get_state == NULL && (args->state.n_arrays == 0 || args->state.arrays == NULL))
        wrong = "the state has no array";
    for (size_t i = 0; wrong == NULL && i < args->n_gradients; i++)
        if (args->gradients[i].dtype == 0 || !array_bytes(&args->gradients[i], &(uint64_t){0}))
            wrong = "each gradient needs a name, a shape, and a dtype without blocks";
    return wrong == NULL ||
           loop_fail(job, GF_INVALID_ARGUMENT, "cannot begin an elastic loop: %s", wrong);
}

static bool check_array_names(gf_loop *loop, const gf_state *state)
{
    for (size_t i = 0; i < state->n_arrays; i++)
        if (state_find(state, state->arrays[i].name, i + 1) != &state->arrays[i])
            return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                             "cannot begin an elastic loop: the state has two arrays named '%s'",
                             state->arrays[i].name);
    return true;
}

/* The first worker loads its own checkpoint, too, so that all workers take one path. */
static bool load_first(gf_loop *loop)
{
    const gf_error lost = {GF_NOT_FOUND, "the coordinator has lost its checkpoint"};
    struct loop_job *job = &loop->job;
    struct job_progress coordinator;
    if (!checkpoint_ask(job, &coordinator))
        return false;
    if (!coordinator.head.exists &&
        job->servers->has_found_job) /* another server may have the model */
        return loop_fail_in_job(job, &lost);
    return (coordinator.head.exists || step_finalize(job, &loop->work, 0, &loop->before)) &&
           load_newest(loop);
}

static void log_if_server_is_absent(struct loop_job *job)
{
    const struct server_view *absent = servers_first_absent(job->servers);
    gf_error fault;
    if (absent == NULL)
        return;
    server_fault(job, absent, &fault);
    loop_log(
        job, true,
        "continuing without a server. If it has a newer checkpoint of job '%s', the workers take "
        "that when it is back: %s",
        job->name, fault.message);
}

/* created: the worker has created the job on its first coordinator */
static bool begin_or_resume(gf_loop *loop, bool *created)
{
    struct loop_job *job = &loop->job;
    const uint64_t own_hash = loop->before.hash;
    bool is_joined = servers_choose_coordinator(job) &&
                     job_join(job, &loop->args, &loop->work.layout, created) &&
                     job_join_means(job, &loop->args, &loop->work.layout);
    while (!(is_joined && load_first(loop)))
        if (!(is_joined = recover(loop)))
            return false;
    loop->has_contributed = loop->work.has_saved && loop->before.hash == own_hash;
    if (loop->has_contributed)
        loop_log(job, false, "job '%s' is new, and begins with this worker's state", job->name);
    else
        loop_log(job, false,
                 "job '%s' resumes from step %" PRIu64 ", with the checkpoint of step %" PRIu64,
                 job->name, loop->steps_at_load, loop->step);
    log_if_server_is_absent(job);
    return keep_first_blobs(loop);
}

static bool loop_begin(gf_loop *loop, gf_client *client, const gf_loop_args *args)
{
    struct loop_job *job = &loop->job;
    bool created = false;
    *job = (struct loop_job){.waits_forever = true, .log = args->log, .context = args->context};
    if (args->job == NULL)
        return loop_fail(job, GF_INVALID_ARGUMENT, "cannot begin an elastic loop: job is NULL");
    if ((job->name = strdup(args->job)) == NULL)
        return loop_fail_for_memory(job);
    loop->args = *args;
    if ((loop->args.settings = strdup(args->settings != NULL ? args->settings : "")) == NULL)
        return loop_fail_for_memory(job);
    if (!args->no_determinism_check)
        loop->microbatch_check = CHECK_DUE;
    if (!args->no_determinism_check && !args->no_repeated_steps)
        loop->update_check = CHECK_DUE;
    comparison_init(&loop->comparison, !args->no_determinism_check);
    if (!check_arguments(job, args) || !step_init(job, &loop->work, &loop->args) ||
        !placement_init(job, &loop->work.layout))
        return false;
    job->checkpoint_every = args->checkpoint_every;
    if ((loop->pushed = calloc(loop->work.layout.n_arrays, sizeof *loop->pushed)) == NULL)
        return loop_fail_for_memory(job);
    if (!copy_before(loop) || !check_array_names(loop, &loop->before.state) ||
        !job_connect(job, client))
        return false;
    job->watch = job->servers->n > 1 ? placement_watch : NULL;
    if (begin_or_resume(loop, &created))
        return true;
    if (created && job->failure.code != GF_CLIENT_CANCELLED &&
        (loop->has_contributed || !job_has_checkpoint(job)))
        job_abandon(job);
    return false;
}

gf_code gf_loop_open(gf_client *client, const gf_loop_args *given, gf_loop **loop, gf_error *error)
{
    gf_loop_args args;
    gf_code code = args_read(&args, sizeof args, given, "gf_loop_args", error);
    if (code != GF_OK)
        return code;
    if (args.checkpoint_every == 0)
        args.checkpoint_every = CHECKPOINT_EVERY_DEFAULT;
    if (args.non_finite == 0)
        args.non_finite = GF_REJECT;
    if (args.reduction == 0)
        args.reduction = GF_MEAN;
    gf_loop *made = calloc(1, sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the elastic loop");
    loop_begin(made, client, &args);
    code = gf_loop_error(made, error);
    if (code == GF_OK)
        *loop = made;
    else
        gf_loop_close(made);
    return code;
}

gf_code gf_loop_error(const gf_loop *loop, gf_error *error)
{
    return report_copy(error, &loop->job.failure);
}

void gf_loop_close(gf_loop *loop)
{
    if (loop == NULL)
        return;
    step_free(&loop->work);
    job_disconnect(&loop->job);
    placement_free(&loop->job);
    packed_state_free(&loop->before);
    metrics_free(&loop->metrics);
    packed_state_free(&loop->reference);
    packed_state_free(&loop->first_gradient);
    packed_state_free(&loop->fetched.packed);
    free((void *)(uintptr_t)loop->args.settings);
    free(loop->first_blobs);
    free(loop->pushed);
    free(loop->job.name);
    free(loop);
}

/* -- Steps ------------------------------------------------------------------------------------- */

/* If the means of the step are gone, loads a checkpoint instead, and stays between steps. */
static bool begin_step(gf_loop *loop)
{
    const bool computes_next = loop->step > 0 && loop->steps_at_load <= loop->step + 1;
    const bool checks = loop->update_check == CHECK_DUE && (loop->updates > 0 || computes_next);
    if ((has_checkpoint(loop) || checks) && !copy_before(loop))
        return false;
    if (has_checkpoint(loop))
        log_if_mostly_constant(loop);
    servers_set_timeout(loop->job.servers, step_save_ms(&loop->work, &loop->before));
    if (!step_begin(&loop->job, &loop->work, loop->step,
                    has_checkpoint(loop) ? &loop->before : NULL))
        return false;
    log_if_behind(loop);
    if (loop->work.outcome == STEP_LOST)
        return fetch_later(loop) && take_checkpoint(loop, &loop->fetched);
    if (checks)
        loop->update_check = CHECK_FIRST_TIME;
    comparison_begin_step(&loop->comparison, &loop->work);
    loop->is_replay = loop->work.outcome != STEP_OPEN;
    loop->has_ended = loop->has_passed = loop->has_taken_mean = false;
    loop->has_asked = loop->has_compared = false;
    loop->phase = PHASE_IN_STEP;
    return true;
}

static bool check_has_outcome(gf_loop *loop, const char *function)
{
    if (loop->phase == PHASE_BETWEEN_STEPS || loop->phase == PHASE_FINISHED)
        return loop_fail(&loop->job, GF_INVALID_ARGUMENT, "cannot call %s() outside of a step",
                         function);
    return (loop->work.outcome != STEP_OPEN && loop->phase != PHASE_COMPUTING) ||
           fail_in_order(loop, "the loop over the micro-batches has not ended");
}

/* An update may do nothing if the means are zeros, and GradScaler skips those that are not finite. */
static bool means_call_for_update(const struct means *means)
{
    const struct layout *layout = means->layout;
    const uint64_t bytes = layout->offsets[layout->n_gradients];
    for (const struct slice *s = layout->slices; s->array < layout->n_gradients; s++)
        if (fold_find_non_finite((enum dtype)layout->arrays[s->array].dtype,
                                 (const uint8_t *)means_array(means, s->array) + s->offset,
                                 s->elements) != FOLD_ALL_FINITE)
            return false;
    return bytes > 0 &&
           (means->data[0] != 0 || memcmp(means->data, means->data + 1, bytes - 1) != 0);
}

/* Takes the first array with the shape of a gradient for its weights. Returns the name of one if the
 * update has changed none of them, else NULL. The optimizer's moments may still have changed. */
static const char *unchanged_weights(const gf_loop *loop)
{
    const gf_state *before = &loop->before.state, *after = &loop->reference.state;
    const char *name = NULL;
    for (size_t g = 0; g < loop->args.n_gradients; g++) {
        const gf_array *like = &loop->work.layout.arrays[g], *a = before->arrays;
        const gf_array *end = a + before->n_arrays;
        char text[DIFFERENCE_TEXT_MAX];
        if (!means_has_array(&loop->work.means, g)) /* its weights should not change */
            return NULL;
        while (a < end && !shape_equal(a->shape, a->ndim, like->shape, like->ndim))
            a++;
        const gf_array *b =
            a < end ? state_find(after, a->name, (size_t)(a - before->arrays)) : NULL;
        if (b == NULL || state_difference(&(gf_state){a, 1, NULL}, &(gf_state){b, 1, NULL}, text))
            return NULL;
        name = name != NULL ? name : a->name;
    }
    return name;
}

/* Fails if an update with a nonzero gradient has left the state unchanged. Only the first steps are
 * checked: later, an update may be too small to change a bit. */
static bool check_update_has_effect(gf_loop *loop)
{
    if (loop->step > EARLY_STEP_MAX || !means_call_for_update(&loop->work.means))
        return true;
    if (loop->reference.hash == loop->before.hash)
        return fail_in_order(
            loop, "the update has not changed the state, so the server would keep an untrained "
                  "model. Usual cause: the program has put new arrays in its own variables, as in "
                  "`state = update(state, mean)`. Write `state |= update(state, mean)`. If the "
                  "step is meant to change nothing, turn the determinism check off");
    const char *name = unchanged_weights(loop);
    if (name != NULL)
        loop_log(&loop->job, true,
                 "the update of step %" PRIu64 " has not changed '%s' and the arrays beside it. If "
                 "these are the weights, the server keeps an untrained model. Usual cause: the "
                 "program has the new weights in a variable of its own, and not in the state",
                 loop->step, name);
    return true;
}

/* Undoes the update, so that the program makes it again. */
static bool repeat_update(gf_loop *loop)
{
    if (!copy_state(loop, &loop->reference))
        return false;
    if (!check_update_has_effect(loop))
        return fail_determinism_check(loop);
    loop->has_passed = loop->has_taken_mean = false;
    loop->comparison.wanted = 0;
    loop->update_check = CHECK_SECOND_TIME;
    loop->is_replay = true;
    return set_state(loop, &loop->before);
}

static bool check_repeated_update(gf_loop *loop)
{
    char text[DIFFERENCE_TEXT_MAX];
    bool differs = false;
    if (!compare_state(loop, &loop->reference, &differs, text))
        return false;
    packed_state_free(&loop->reference);
    loop->update_check = loop->updates > 0 ? CHECK_OVER : CHECK_DUE;
    return !differs ||
           loop_fail(
               &loop->job, GF_INVALID_ARGUMENT,
               "step %" PRIu64 ": the update was undone and repeated, and gave another "
               "result: %s. So a worker that joins would train another model. Usual causes: "
               "the state lacks the optimizer, a scheduler or a counter, or the program reads "
               "its weights from an old variable, and not from the state",
               loop->step, text);
}

/* Leaves the loop between two steps, or in the same step for the determinism check. */
static bool end_step(gf_loop *loop, bool is_last)
{
    bool was_repaired = false;
    if (!check_has_outcome(loop, is_last ? "gf_loop_finish" : "gf_loop_next_step"))
        return false;
    if (loop->work.outcome == STEP_LOST) {
        if (loop->update_check == CHECK_FIRST_TIME)
            loop->update_check = CHECK_DUE;
        loop->phase = PHASE_BETWEEN_STEPS;
        return take_checkpoint(loop, &loop->fetched);
    }
    if (loop->update_check == CHECK_FIRST_TIME && !is_last)
        return repeat_update(loop);
    if (loop->update_check == CHECK_SECOND_TIME && !check_repeated_update(loop))
        return fail_determinism_check(loop);
    loop->phase = PHASE_BETWEEN_STEPS;
    loop->updates++;
    if (has_checkpoint(loop) && !loop->is_as_loaded && !is_last && !loop->args.no_repeated_steps &&
        !repair_divergence(loop, &was_repaired) && loop->job.cause == CAUSE_FINAL)
        return false;
    forget_failure(loop); /* the next step meets the server's error again, with the right state */
    loop->pause_ms = 0;
    loop->is_as_loaded = was_repaired;
    loop->job.step = loop->step += !was_repaired;
    return true;
}

static bool has_result(const gf_loop *loop)
{
    return loop->is_as_loaded && loop->is_result;
}

static bool check_steps(gf_loop *loop, uint64_t steps)
{
    const uint64_t done = loop->has_begun ? loop->step : loop->steps_at_load;
    if (!loop->has_begun && loop->is_result)
        loop_log(
            &loop->job, false,
            "job '%s' has ended after %" PRIu64
            " steps, so this worker only loads the result. For a new training, take a new job name",
            loop->job.name, done);
    else if (!loop->has_begun && done == steps && steps > 0)
        loop_log(
            &loop->job, false,
            "job '%s' has already done its %" PRIu64
            " steps, so this worker only loads the result. For a new training, take a new job name",
            loop->job.name, steps);
    loop->has_begun = true;
    if (has_result(loop))
        return true;
    if (done == steps && loop->has_ended && loop->updates > 0)
        return loop_fail(
            &loop->job, GF_INVALID_ARGUMENT,
            "cannot run %" PRIu64 " steps again: this loop has done them. " EPOCHS_ADVICE, steps);
    return done <= steps ||
           loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                     "cannot run %" PRIu64 " steps: job '%s' has done %" PRIu64
                     " already. " EPOCHS_ADVICE ". For a different training, take another name",
                     steps, loop->job.name, done);
}

/* Only now can the loop see a finish() between mean() and the update. */
static void check_state_is_as_finished(gf_loop *loop)
{
    char text[DIFFERENCE_TEXT_MAX];
    bool differs = false;
    if (compare_state(loop, &loop->before, &differs, text) && differs)
        loop_fail(
            &loop->job, GF_INVALID_ARGUMENT,
            "the state has changed after finish(): %s. So the checkpoint of step %" PRIu64
            " lacks that change, which has corrupted the job. Call finish() as the last thing "
            "in a step",
            text, loop->step);
}

bool gf_loop_next_step(gf_loop *loop, uint64_t steps, uint64_t *step)
{
    if (has_failed(loop))
        return false;
    if (loop->phase == PHASE_FINISHED && loop->has_ended)
        return fail_in_order(loop, "no step follows finish(). Leave all loops over steps after it");
    if (loop->phase == PHASE_FINISHED) {
        loop->has_ended = true;
        check_state_is_as_finished(loop);
        return false;
    }
    if (loop->phase != PHASE_BETWEEN_STEPS && !end_step(loop, false))
        return false;
    while (loop->phase == PHASE_BETWEEN_STEPS) {
        if (!check_steps(loop, steps))
            return false;
        loop->work.planned_steps = has_result(loop) ? 0 : steps;
        if (must_load(loop))
            load_newest(loop);
        else if (loop->step < steps && !has_result(loop))
            begin_step(loop);
        else if ((loop->has_ended = finalize(loop)))
            return false;
        if (has_failed(loop) && !recover(loop))
            return false;
    }
    *step = loop->step;
    return true;
}

/* The job may have got another run, whose checkpoint is older than the program's decision to end. */
static bool check_has_reached(gf_loop *loop, uint64_t step)
{
    return loop->step >= step || has_result(loop) ||
           loop_fail(&loop->job, GF_CONFLICT,
                     "cannot finish job '%s' after %" PRIu64 " steps: it has a different training "
                     "now, whose checkpoint is of step %" PRIu64 ". Start this worker again",
                     loop->job.name, step, loop->step);
}

bool gf_loop_finish(gf_loop *loop)
{
    if (has_failed(loop) || loop->phase == PHASE_FINISHED)
        return !has_failed(loop);
    if (loop->phase == PHASE_IN_STEP && !loop->has_asked &&
        loop->update_check != CHECK_SECOND_TIME) {
        step_cancel(&loop->work);
        loop->phase = PHASE_BETWEEN_STEPS;
    }
    if (loop->phase != PHASE_BETWEEN_STEPS && !loop->has_taken_mean)
        return fail_in_order(loop, "finish() comes before the update, which the checkpoint would "
                                   "lack. Call it after mean() and the update. To leave at once, "
                                   "just leave the loop: no finished step is lost");
    const uint64_t step = loop->step + (loop->phase != PHASE_BETWEEN_STEPS);
    if (loop->phase != PHASE_BETWEEN_STEPS && !end_step(loop, true))
        return false;
    loop->phase = PHASE_FINISHED;
    while (!((!must_load(loop) || load_newest(loop)) && check_has_reached(loop, step) &&
             finalize(loop)))
        if (!recover(loop))
            return false;
    return true;
}

bool gf_loop_is_replay(const gf_loop *loop)
{
    return loop->is_replay;
}

/* -- Micro-batches ----------------------------------------------------------------------------- */

/* The program has pushed the repeated micro-batch for the first time. */
static bool check_state_is_unchanged(gf_loop *loop)
{
    char text[DIFFERENCE_TEXT_MAX];
    bool differs = false;
    if (!compare_state(loop, &loop->reference, &differs, text))
        return false;
    packed_state_free(&loop->reference);
    return !differs ||
           loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                     "step %" PRIu64 ": a micro-batch has changed the state: %s. Only the update "
                     "may, because each worker computes other micro-batches. Usual causes: "
                     "BatchNorm's statistics, which must be pushed like gradients, or a generator "
                     "of random numbers, which must get its seed from the step and the index",
                     loop->step, text);
}

/* Sets `index` to a micro-batch of an assignment, or sets the outcome of the step. */
static bool next_of_assignment(gf_loop *loop)
{
    if (loop->microbatch_check == CHECK_FIRST_TIME) {
        loop->microbatch_check = CHECK_SECOND_TIME;
        return (check_state_is_unchanged(loop) || fail_determinism_check(loop)) &&
               step_repeat(&loop->job, &loop->work);
    }
    if (!step_next(&loop->job, &loop->work, &loop->index))
        return false;
    if (loop->work.outcome != STEP_OPEN)
        return true;
    if (loop->microbatch_check != CHECK_DUE)
        return true;
    loop->microbatch_check = CHECK_FIRST_TIME;
    return copy_state(loop, &loop->reference);
}

/* After a failure in a step, or after its loss. The update of a lost step spoils the state, which may
 * be the only good copy. So the checkpoint that replaces it is fetched first. */
static bool resume_step(gf_loop *loop)
{
    struct step *work = &loop->work;
    if (loop->microbatch_check != CHECK_OVER)
        loop->microbatch_check = CHECK_DUE;
    do {
        const bool begins_again = has_failed(loop);
        if (begins_again && !recover(loop))
            return false;
        if (must_load(loop))
            step_lose(work);
        else if (begins_again)
            step_begin(&loop->job, work, loop->step, has_checkpoint(loop) ? &loop->before : NULL);
    } while (has_failed(loop) || (work->outcome == STEP_LOST && !fetch_later(loop)));
    return true;
}

/* The checkpoint is on the server before the mean is. */
static bool repair_divergence_in_step(gf_loop *loop)
{
    bool was_repaired;
    const bool is_due = loop->args.no_repeated_steps && !loop->has_compared &&
                        loop->work.outcome == STEP_HAS_MEAN && has_checkpoint(loop) &&
                        !loop->is_as_loaded;
    loop->has_compared = true;
    if (is_due && !repair_divergence(loop, &was_repaired) && loop->job.cause == CAUSE_FINAL)
        return false;
    forget_failure(loop); /* the next step meets the server's error again */
    return true;
}

bool gf_loop_next_microbatch(gf_loop *loop, uint32_t *index)
{
    if (has_failed(loop))
        return false;
    if (loop->phase == PHASE_COMPUTING)
        return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                         "step %" PRIu64 ": micro-batch %" PRIu32
                         " was not pushed. If its data must be skipped, push it with the weight 0",
                         loop->step, loop->index);
    if (loop->phase != PHASE_IN_STEP)
        return check_has_outcome(loop, __func__);
    if (loop->has_passed)
        return fail_in_order(
            loop,
            "a step has one pass over its micro-batches, and this is a second one. Make a step of "
            "each pass in the same job, such as one for even steps and one for odd steps");
    loop->has_asked = true;
    while (loop->work.outcome == STEP_OPEN &&
           !(next_of_assignment(loop) && loop->work.outcome != STEP_LOST))
        if (!resume_step(loop))
            return false;
    if (loop->work.outcome != STEP_OPEN) {
        loop->is_replay |= loop->work.outcome == STEP_LOST;
        if (!repair_divergence_in_step(loop))
            return false;
        loop->has_passed = !comparison_next(&loop->comparison, &loop->work);
        if (loop->has_passed)
            return false;
        loop->index = loop->comparison.index;
    }
    *index = loop->index;
    loop->phase = PHASE_COMPUTING;
    loop->computing_from_us = clock_now_us();
    return true;
}

static bool has_equal_losses(const gf_state *a, const gf_state *b, const char *name)
{
    const gf_array *x = a->n_arrays > 0 ? &a->arrays[a->n_arrays - 1] : NULL;
    const gf_array *y = b->n_arrays > 0 ? &b->arrays[b->n_arrays - 1] : NULL;
    return x != NULL && y != NULL && y->name == name && strcmp(x->name, name) == 0 &&
           x->dtype == GF_F64 && x->ndim == 0 && memcmp(x->data, y->data, sizeof(double)) == 0;
}

/* The gradients are also measured without the loss, which can be much larger. */
static void log_other_gradient(gf_loop *loop, const gf_state *pushed, const char *text)
{
    const struct layout *layout = &loop->work.layout;
    gf_state first = loop->first_gradient.state, second = *pushed;
    const bool has_same_loss =
        has_equal_losses(&first, &second, layout->arrays[layout_loss(layout)].name);
    const double of_all = state_distance(&first, &second);
    if (loop->pushed[layout_loss(layout)] != NULL && first.n_arrays > 0) {
        first.n_arrays--;
        second.n_arrays--;
    }
    const double distance = fmax(of_all, state_distance(&first, &second));
    if (difference_is_rounding(layout, (struct gradient_difference){distance, has_same_loss}))
        log_rounding(&loop->job, loop->step, loop->index, distance);
    else
        loop_log(
            &loop->job, true,
            "micro-batch %" PRIu32 " of step %" PRIu64 " was computed twice, and gave another "
            "gradient: %s. That is more than rounding, so the result will depend on who computes "
            "what. Usual causes: dropout or data that do not follow from the step and the index, "
            "or gradients that are not set to zero for each micro-batch",
            loop->index, loop->step, text);
}

/* Keeps the first of the two gradients, and compares the second. */
static bool compare_gradients(gf_loop *loop, const gf_state *pushed)
{
    char text[DIFFERENCE_TEXT_MAX];
    gf_error error;
    if (loop->microbatch_check == CHECK_FIRST_TIME)
        return packed_state_copy(&loop->first_gradient, pushed, &error) == GF_OK ||
               loop_fail_with(&loop->job, &error);
    if (state_difference(&loop->first_gradient.state, pushed, text))
        log_other_gradient(loop, pushed, text);
    packed_state_free(&loop->first_gradient);
    loop->microbatch_check = CHECK_OVER;
    return true;
}

static bool check_gradient_repeats(gf_loop *loop)
{
    const struct layout *layout = &loop->work.layout;
    gf_array *arrays = calloc(layout->n_arrays, sizeof *arrays);
    size_t n = 0;
    for (size_t i = 0; arrays != NULL && i <= layout_loss(layout); i++) {
        arrays[n] = layout->arrays[i];
        arrays[n].data = (void *)(uintptr_t)loop->pushed[i];
        n += loop->pushed[i] != NULL;
    }
    const bool is_ok = arrays != NULL ? compare_gradients(loop, &(gf_state){arrays, n, NULL})
                                      : loop_fail_for_memory(&loop->job);
    free(arrays);
    return is_ok;
}

/* Nothing of the assignment has left the worker yet. */
static bool check_finite(gf_loop *loop)
{
    const struct layout *layout = &loop->work.layout;
    char what[GF_ERROR_MESSAGE_MAX / 2] = "the loss";
    uint64_t element = 0;
    const size_t array = loop->args.non_finite == GF_PROPAGATE
                             ? layout->n_arrays
                             : find_non_finite(layout, loop->pushed, &element);
    if (array == layout->n_arrays)
        return true;
    if (array != layout_loss(layout))
        snprintf(what, sizeof what, "element %" PRIu64 " of '%.100s'", element,
                 layout->arrays[array].name);
    return loop_fail(
        &loop->job, GF_NON_FINITE,
        "cannot push micro-batch %" PRIu32 " of step %" PRIu64
        ": %s is NaN or infinite. The job is unharmed. If the program scales its loss, as with "
        "GradScaler, set non_finite to \"propagate\" (GF_PROPAGATE in C)",
        loop->index, loop->step, what);
}

static bool add_pushed(gf_loop *loop, uint32_t weight)
{
    const bool is_kept_back = loop->microbatch_check == CHECK_FIRST_TIME;
    if (!check_finite(loop) ||
        (loop->microbatch_check != CHECK_OVER && !check_gradient_repeats(loop)))
        return false;
    if (is_kept_back)
        return true;
    loop->has_contributed = true;
    comparison_record(&loop->comparison, &loop->work, loop->index, loop->pushed, weight);
    return step_add(&loop->job, &loop->work, loop->pushed, weight) || resume_step(loop);
}

bool gf_loop_add_metric(gf_loop *loop, const char *name, double value)
{
    if (has_failed(loop))
        return false;
    if (!loop->args.has_metrics || loop->phase != PHASE_COMPUTING || name == NULL ||
        name[0] == '\0')
        return fail_in_order(loop,
                             "a metric needs a name, a micro-batch that is not pushed yet, and "
                             "a loop that was opened for metrics");
    return metrics_add(&loop->metrics, name, value) ||
           fail_in_order(loop, "the metrics of a micro-batch take more than 4,000 bytes");
}

bool gf_loop_push(gf_loop *loop, uint32_t index, const void *const *gradients, const double *loss,
                  uint32_t weight)
{
    static const double one = 1;
    const struct layout *layout = &loop->work.layout;
    if (has_failed(loop))
        return false;
    if (loop->phase != PHASE_COMPUTING || index != loop->index)
        return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                         "step %" PRIu64 ": cannot push micro-batch %" PRIu32
                         ": push once, for the index that the loop has given",
                         loop->step, index);
    if (weight > WEIGHT_MAX)
        return fail_in_order(loop, "a weight must be 0 to 2^24");
    memset(loop->pushed, 0, layout->n_arrays * sizeof *loop->pushed);
    for (size_t i = 0; weight > 0 && gradients != NULL && i < layout->n_gradients; i++)
        loop->pushed[i] = gradients[i];
    loop->pushed[layout_loss(layout)] = weight > 0 ? loss : NULL;
    loop->pushed[layout_presence(layout)] = weight > 0 ? &one : NULL;
    const double *metrics = metrics_take(&loop->metrics);
    if (metrics != NULL && weight > 0)
        loop->pushed[layout_metrics(layout, index)] = metrics;
    loop->phase = PHASE_IN_STEP;
    if (weight > 0)
        recent_times_add(&loop->work.microbatch_times, clock_now_us() - loop->computing_from_us);
    if (!loop->comparison.is_active)
        return add_pushed(loop, weight);
    comparison_end(&loop->job, &loop->comparison, &loop->work, loop->pushed, weight);
    return true;
}

bool gf_loop_mean(gf_loop *loop, void *const *means)
{
    const struct layout *layout = &loop->work.layout;
    if (has_failed(loop) || !check_has_outcome(loop, __func__))
        return false;
    for (size_t i = 0; i < layout->n_gradients; i++) {
        uint64_t bytes = 0;
        if (array_bytes(&layout->arrays[i], &bytes) && bytes > 0)
            memcpy(means[i], means_array(&loop->work.means, i), bytes);
    }
    loop->has_taken_mean = true;
    return true;
}

bool gf_loop_has_gradient(gf_loop *loop, size_t gradient)
{
    const struct step *work = &loop->work;
    const uint64_t *offsets = work->layout.offsets;
    if (has_failed(loop) || !check_has_outcome(loop, __func__))
        return false;
    if (gradient >= work->layout.n_gradients)
        return fail_in_order(loop, "gf_loop_has_gradient() got a gradient that does not exist");
    return work->outcome == STEP_LOST || offsets[gradient] == offsets[gradient + 1] ||
           !means_has_array(&work->means, layout_presence(&work->layout)) ||
           means_has_array(&work->means, gradient);
}

bool gf_loop_loss(gf_loop *loop, double *loss)
{
    const struct step *work = &loop->work;
    if (has_failed(loop))
        return false;
    if (work->outcome == STEP_OPEN && loop->phase != PHASE_BETWEEN_STEPS)
        return fail_in_order(loop, "the loop over the micro-batches has not ended");
    if (work->outcome != STEP_HAS_MEAN ||
        !means_has_array(&work->means, layout_loss(&work->layout)))
        return false;
    memcpy(loss, means_array(&work->means, layout_loss(&work->layout)), sizeof *loss);
    return true;
}

bool gf_loop_metrics(gf_loop *loop, const gf_metric **metrics, size_t *n)
{
    if (has_failed(loop) || !check_has_outcome(loop, __func__))
        return false;
    if (!metrics_read(&loop->metrics,
                      &loop->work.means)) /* a lost step has zeros, which name none */
        return loop_fail_for_memory(&loop->job);
    *metrics = loop->metrics.means;
    *n = loop->metrics.n;
    return true;
}

gf_loop_info gf_loop_get_info(const gf_loop *loop)
{
    const struct step *work = &loop->work;
    return (gf_loop_info){.workers = work->n_workers,
                          .is_reporter = work->is_reporter,
                          .microbatch_us = recent_times_usual(&work->microbatch_times),
                          .push_us = recent_times_usual(&work->uploads.whole_times)};
}
