#include "elastic/state/comparison.h"

#include <string.h>

#include "base/settings.h"
#include "elastic/state/loop_state.h"

enum {
    /* A worker that computes four micro-batches in a step thus computes 0.4 % more. */
    PERIODIC_INTERVAL_STEPS = 64,
    DOUBTED_STEPS = 8,
    SKIPS_MIN = 4,
    SKIPS_PAUSE_STEPS = 25
};

void comparison_init(struct comparison *comparison, const gf_loop_args *args)
{
    const bool checks = !args->no_determinism_check;
    const bool has_local_steps = args->local_steps > 1;
    const bool checks_periodically = checks && !args->no_periodic_check && !has_local_steps &&
                                     setting_is_on(SETTING_PERIODIC_CHECK, true);
    *comparison = (struct comparison){.compares_once = checks,
                                      .has_local_steps = has_local_steps,
                                      .checks_periodically = checks_periodically,
                                      .may_refuse = checks_periodically,
                                      .skips_pause = SKIPS_PAUSE_STEPS};
}

void comparison_stop_periodic_check(struct comparison *c)
{
    c->checks_periodically = c->is_periodic_due = c->may_refuse = false;
    c->has_warned = true;
}

/* The schedule follows the job's steps, so all workers repeat at the same time, and none of them
 * waits for another's repetition. */
static bool is_periodic_step(uint64_t number)
{
    const bool is_power_of_two = (number & (number - 1)) == 0;
    return number > 0 && (is_power_of_two || number % PERIODIC_INTERVAL_STEPS == 0);
}

void comparison_begin_step(struct comparison *c, const struct step *step)
{
    const bool is_replay = step->outcome != STEP_OPEN;
    /* An update that differs from the job's shows best after all replayed steps. */
    const bool is_last_replay = is_replay && step->steps_done == step->number + 1;
    c->is_first_due = c->compares_once && (is_last_replay || (c->has_local_steps && !is_replay));
    if (!is_replay && !c->has_local_steps) /* the worker has caught up */
        c->compares_once = false;
    /* A worker that replays adds nothing to the step, and the others may be waiting for it. */
    const bool is_scheduled = !is_replay && is_periodic_step(step->number);
    c->is_periodic_due = c->checks_periodically && (is_scheduled || c->doubted_steps > 0);
    memset(c->is_used, 0, sizeof c->is_used);
}

void comparison_record(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    struct comparison *c = &loop->comparison;
    const struct step *step = &loop->work;
    const unsigned number = fingerprint_number(step->number, step->microbatches, loop->index);
    bool has_gradient = weight > 0 && loop->stream.is_open;
    for (size_t i = 0; i < step->layout.n_checked && !has_gradient; i++)
        has_gradient = loop->pushed[i] != NULL;
    c->skips = has_gradient ? 0 : c->skips + 1;
    if (number == NO_FINGERPRINT || weight == 0)
        return;
    c->is_used[number] = true;
    loop->pushed[layout_fingerprint(&step->layout, number)] = sample;
}

/* Chooses a micro-batch with a fingerprint among the worker's own, or among those of the others. */
static bool choose_microbatch(gf_loop *loop, bool is_own)
{
    struct comparison *c = &loop->comparison;
    const struct step *step = &loop->work;
    for (unsigned number = 0; number < FINGERPRINTS; number++) {
        struct fingerprint of_job;
        uint32_t weight;
        if (c->is_used[number] != is_own)
            continue;
        if (!fingerprint_of_job(&step->means, number, &of_job, &weight))
            continue;
        c->is_used[number] = true;
        c->is_own = is_own;
        loop->index = fingerprint_microbatch(step->number, step->microbatches, number);
        recomputation_begin(&loop->recomputation, loop->index);
        loop->recomputation.reference.fingerprint = of_job;
        loop->recomputation.reference.weight = weight;
        return true;
    }
    return false;
}

bool comparison_next(gf_loop *loop)
{
    struct comparison *c = &loop->comparison;
    const struct step *step = &loop->work;
    const bool keeps_skipping = c->skips >= SKIPS_MIN && step->number >= c->skips_checked_until;
    /* A worker that leaves may have only seconds left. */
    const bool is_periodic_due = c->is_periodic_due && !loop->job.wants_to_leave;
    const bool is_first_due = c->is_first_due;
    /* One comparison serves all purposes, and a step that is undone does not check again. */
    c->is_periodic_due = c->is_first_due = false;
    if (step->outcome != STEP_HAS_MEAN || (!is_first_due && !keeps_skipping && !is_periodic_due))
        return false;
    /* Only another worker's micro-batch reveals a device that always makes the same mistake. With
     * local steps, a job's only worker takes its own, because it has not repeated its first one. */
    const bool joins_alone = c->has_local_steps && is_first_due && step->n_workers == 1;
    bool is_chosen = choose_microbatch(loop, false);
    if (!is_chosen && (joins_alone || is_periodic_due))
        is_chosen = choose_microbatch(loop, true);
    if (!is_chosen)
        return false;
    if (keeps_skipping &&
        !c->is_own) { /* many bad micro-batches must not cost a check in each step */
        c->skips_checked_until = step->number + c->skips_pause;
        c->skips_pause *= 2;
    }
    c->compares_once &= !is_first_due;
    return true;
}

/* Comes after the first push, because the worker's arithmetic is unknown before. */
static void compare_arithmetic(gf_loop *loop)
{
    struct reference *reference = &loop->recomputation.reference;
    const struct arithmetic_hashes own = loop->work.own_arithmetic;
    const struct arithmetic_hashes of_job = loop->work.job_arithmetic;
    const bool is_own = loop->comparison.is_own;
    const bool is_known = own.hardware != 0;
    reference->has_same_hardware = is_own || (is_known && own.hardware == of_job.hardware);
    reference->has_same_libraries = is_own || (is_known && own.libraries == of_job.libraries);
    reference->may_have_device = true;
}

static const char *first_computer(const struct comparison *c)
{
    return c->is_own ? "it" : "another worker";
}

static void warn_of_difference(gf_loop *loop)
{
    struct comparison *c = &loop->comparison;
    if (c->has_warned)
        return;
    c->has_warned = true;
    loop_log(&loop->job, true,
             "this worker has repeated micro-batch %" PRIu32 " of step %" PRIu64
             ", which %s had computed, and got a different result: %s. Either %s may be wrong, and "
             "the model depends on who computes what. Usual causes: a layer or a loss that keeps "
             "something from earlier batches, such as a memory bank, a queue or a counter; random "
             "numbers without a seed; %s",
             loop->index, loop->work.number, first_computer(c), loop->recomputation.difference,
             c->is_own ? "computation" : "worker",
             c->is_own ? "a faulty device"
                       : "other data or code; a faulty device; unequal GPUs or libraries");
}

bool comparison_fail_for_drop(gf_loop *loop)
{
    return loop_fail(&loop->job, GF_ALREADY_EXISTS,
                     "cannot continue job '%.100s': this worker skips micro-batch %" PRIu32
                     " of step %" PRIu64 ", which another worker has computed. The batches that it "
                     "skips would be missing from the training. Usual cause: its device is out of "
                     "memory, and the program catches that error. The job continues with its other "
                     "workers",
                     loop->job.name, loop->index, loop->work.number);
}

bool comparison_stop_job(gf_loop *loop)
{
    step_dispute(&loop->job, &loop->work);
    return loop_fail(&loop->job, GF_CONFLICT,
                     "job '%.60s' has stopped, because its gradients cannot be reproduced: in "
                     "micro-batch %" PRIu32 " of step %" PRIu64 ", %s. Any worker may be wrong, "
                     "and so may the last 64 steps. Usual causes: a faulty device, other data or "
                     "code, or something that is not in the state. The checkpoint is "
                     "kept. " LOOP_OVERRIDE_ADVICE,
                     loop->job.name, loop->index, loop->work.number, loop->recomputation.difference,
                     loop->work.newest.position.step);
}

static bool fail_alone(gf_loop *loop)
{
    return loop_fail(
        &loop->job, GF_ALREADY_EXISTS,
        "cannot continue job '%.60s': this worker does not compute what the job has "
        "computed. In micro-batch %" PRIu32 " of step %" PRIu64 ", %s. Usual causes: "
        "other data or code, or an update that differs from the job's, as by another "
        "learning rate or by code that a replay skips. The job is unchanged. " LOOP_OVERRIDE_ADVICE,
        loop->job.name, loop->index, loop->work.number, loop->recomputation.difference,
        loop->joined_step);
}

static bool act_on_fault(gf_loop *loop)
{
    struct comparison *c = &loop->comparison;
    if (!loop->check.has_contributed && loop->job.accepted_step != loop->joined_step)
        return fail_alone(loop);
    if (c->doubted_steps > 0)
        return comparison_stop_job(loop);
    warn_of_difference(loop);
    if (loop->check.has_contributed)
        c->doubted_steps = DOUBTED_STEPS;
    return true;
}

static void warn_of_drop(gf_loop *loop)
{
    loop->comparison.skips_checked_until = UINT64_MAX;
    if (loop_log_once(&loop->job, TOPIC_SKIPS))
        loop_log(&loop->job, true,
                 "this worker skips micro-batch %" PRIu32 " of step %" PRIu64
                 ", which another worker has computed. The batches that it skips are missing from "
                 "the training. Usual cause: its device is out of memory",
                 loop->index, loop->work.number);
}

bool comparison_take(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    struct comparison *c = &loop->comparison;
    struct recomputation *recomputation = &loop->recomputation;
    if (recomputation->repeats == 0)
        compare_arithmetic(loop);
    const enum verdict verdict = recomputation_take(
        recomputation, &loop->work.layout, &loop->arithmetic, loop->args.can_vary, sample, weight);
    /* A measurement is of no use without the right to refuse, or without the time for it. */
    const bool measures = c->may_refuse && !loop->job.wants_to_leave;
    recomputation->is_active &= measures;
    if (recomputation->is_active)
        return true;
    if (verdict == VERDICT_FAULT)
        return act_on_fault(loop);
    c->doubted_steps -= c->doubted_steps > 0;
    if (verdict == VERDICT_DROPPED && !c->is_own && c->may_refuse)
        return comparison_fail_for_drop(loop);
    if (verdict == VERDICT_DROPPED && !c->is_own)
        warn_of_drop(loop);
    else if (verdict != VERDICT_ROUNDING)
        warn_of_difference(loop);
    else if (recomputation->distance > 0)
        log_rounding(&loop->job, loop->work.number, loop->index, recomputation->distance);
    /* Results that change with each repetition prove nothing, and more of them feed a memory bank. */
    if (c->is_own && verdict == VERDICT_TOLERATED && recomputation->repeats > 1)
        comparison_stop_periodic_check(c);
    return true;
}
