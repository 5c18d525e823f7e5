#include "elastic/state/determinism.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/shape.h"
#include "elastic/servers/joining.h"
#include "elastic/state/memory_estimate.h"
#include "elastic/state/user_state.h"
#include "link/report.h"

enum {
    EARLY_STEP_MAX = 2 /* a worker that begins with the checkpoint of step 1 checks this one */
};

static bool has_local_steps(const gf_loop *loop)
{
    return loop->args.local_steps > 1;
}

static bool repeats_first_microbatch(const gf_loop *loop)
{
    return !has_local_steps(loop) && !loop->args.no_repeated_first_microbatch;
}

void determinism_init(gf_loop *loop)
{
    const bool checks = !loop->args.no_determinism_check;
    loop->check.microbatch = checks ? CHECK_DUE : CHECK_OVER;
    loop->check.update = checks && !loop->args.no_repeated_steps ? CHECK_DUE : CHECK_OVER;
}

void determinism_free(struct determinism_check *check)
{
    packed_state_free(&check->before);
    packed_state_free(&check->before_hashes);
    packed_state_free(&check->reference);
    packed_state_free(&check->first_gradient);
}

const char *determinism_abandon_new_job(gf_loop *loop)
{
    /* A worker that has added nothing has not spoilt the job, and an older job is worth too much. */
    if (!loop->check.has_contributed || loop->job.position.step > EARLY_STEP_MAX)
        return "";
    if (job_abandon(&loop->job))
        return "The job was deleted, so a corrected program starts from the beginning";
    return "The job was kept. If all its workers run this program, export what you need and "
           "delete the job";
}

/* After a failure in the first steps, tries to delete the job, and appends the outcome to the error
 * message. Always returns false. */
static bool fail_determinism_check(gf_loop *loop)
{
    const gf_error plain = loop->job.failure;
    if (plain.code != GF_INVALID_ARGUMENT)
        return false;
    const char *outcome = determinism_abandon_new_job(loop);
    if (outcome[0] != '\0')
        report(&loop->job.failure, plain.code, "%.430s. %s", plain.message, outcome);
    return false;
}

/* -- The repeated update ----------------------------------------------------------------------- */

static bool copy_before(gf_loop *loop)
{
    step_free_sums(&loop->work);
    return user_state_copy(loop, &loop->check.before);
}

/* Undoing an update needs a copy of the state. To lower the peak memory, the copy is made after the
 * gradient sums are freed. That can postpone the check by a step, so a worker's first update gets
 * its copy at once. */
bool determinism_begin_step(gf_loop *loop)
{
    const uint64_t step = loop->job.position.step;
    const bool computes_next = step > 0 && loop->fetched.steps_done <= step + 1;
    comparison_begin_step(&loop->comparison, &loop->work);
    loop->work.expects_comparison = loop->comparison.is_periodic_due ||
                                    (has_local_steps(loop) && loop->comparison.is_first_due);
    /* Optimizers create their arrays in the first update, so that one is hard to undo. It is checked
     * only if the worker would otherwise compute for the job with an unchecked state. */
    if (loop->check.update != CHECK_DUE || (loop->updates == 0 && !computes_next))
        return true;
    /* The step's mean is kept for the second update, too. */
    const uint64_t copy_bytes =
        loop->memory.state_bytes + layout_gradient_bytes(&loop->work.layout);
    if (!memory_estimate_admits_copy(loop, copy_bytes, "the repeated update")) {
        loop->check.update = CHECK_OVER;
        return true;
    }
    loop->check.update = CHECK_FIRST_TIME;
    const bool copies_now =
        loop->work.outcome != STEP_OPEN || loop->updates == 0 || loop->check.changes_state_early;
    if (!user_state_hash_arrays(loop, &loop->check.before_hashes))
        return false;
    if (copies_now)
        return copy_before(loop);
    return true;
}

bool determinism_begin_update(gf_loop *loop)
{
    struct determinism_check *check = &loop->check;
    char text[DIFFERENCE_TEXT_MAX];
    const bool needs_copy = check->update == CHECK_FIRST_TIME && check->before.data == NULL;
    if (!needs_copy || loop->work.outcome == STEP_LOST) /* a lost step is not repeated */
        return true;
    if (!user_state_compare(loop, &check->before_hashes, &check->changes_state_early, text))
        return false;
    if (!check->changes_state_early)
        return copy_before(loop);
    check->update = CHECK_DUE; /* this step cannot be undone, so the next one is checked */
    return true;
}

/* An update may do nothing if the means are zeros, and GradScaler skips those that are not finite. */
static bool means_call_for_update(const struct means *means)
{
    const struct layout *layout = means->layout;
    bool has_value = false;
    for (const struct slice *s = layout->slices; s->array < layout->n_checked; s++) {
        const enum dtype dtype = (enum dtype)layout->arrays[s->array].dtype;
        const uint8_t *data = (const uint8_t *)means_array(means, s->array) + s->offset;
        if (fold_find_non_finite(dtype, data, s->elements) != FOLD_ALL_FINITE)
            return false;
        has_value |= data[0] != 0 || memcmp(data, data + 1, s->bytes - 1) != 0;
    }
    return has_value;
}

/* Takes the first array with the shape of a gradient for its weights. Returns the name of one if the
 * update has changed none of them, else NULL. The optimizer's moments may still have changed. */
static const char *unchanged_weights(const gf_loop *loop)
{
    const gf_state *before = &loop->check.before.state, *after = &loop->check.reference.state;
    const char *name = NULL;
    for (size_t g = 0; g < loop->work.layout.n_checked; g++) {
        const gf_array *like = &loop->work.layout.arrays[g], *a = before->arrays;
        const gf_array *end = a + before->n_arrays;
        char text[DIFFERENCE_TEXT_MAX];
        if (!means_has_array(&loop->work.means, g)) /* its weights should not change */
            return NULL;
        while (a < end && !shape_equal(a->shape, a->ndim, like->shape, like->ndim))
            a++;
        const size_t i = (size_t)(a - before->arrays);
        const gf_array *b = a < end ? state_find(after, a->name, i) : NULL;
        a = b != NULL ? state_find(&loop->check.before_hashes.state, b->name, i) : NULL;
        if (a == NULL || state_difference(&(gf_state){a, 1, NULL}, &(gf_state){b, 1, NULL}, text))
            return NULL;
        name = name != NULL ? name : a->name;
    }
    return name;
}

/* Fails if an update with a nonzero gradient has left the state unchanged. Only the first steps are
 * checked: later, an update may be too small to change a bit. */
static bool check_update_has_effect(gf_loop *loop)
{
    if (loop->job.position.step > EARLY_STEP_MAX || !means_call_for_update(&loop->work.means))
        return true;
    if (loop->check.reference.hash == loop->check.before_hashes.hash)
        return loop_fail_in_step(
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
                 loop->job.position.step, name);
    return true;
}

static bool undo_update(gf_loop *loop)
{
    if (!user_state_hash_arrays(loop, &loop->check.reference))
        return false;
    if (!check_update_has_effect(loop))
        return false;
    loop->comparison.is_first_due = false;
    loop->check.update = CHECK_SECOND_TIME;
    return user_state_set(loop, &loop->check.before);
}

static bool check_repeated_update(gf_loop *loop)
{
    char text[DIFFERENCE_TEXT_MAX];
    bool differs = false;
    if (!user_state_compare(loop, &loop->check.reference, &differs, text))
        return false;
    packed_state_free(&loop->check.reference);
    /* A worker's first update does not use what an optimizer outside of the state has kept. */
    loop->check.update = loop->updates > 0 ? CHECK_OVER : CHECK_DUE;
    if (!differs)
        return true;
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                     "step %" PRIu64
                     ": the update was undone and repeated, and gave a different result: %s. A "
                     "worker that joins would therefore train a different model. Usual causes: the "
                     "state lacks the optimizer, a scheduler or a counter, or the program reads "
                     "its weights from an old variable, and not from the state",
                     loop->job.position.step, text);
}

bool determinism_end_step(gf_loop *loop, bool may_repeat, bool *repeats)
{
    struct determinism_check *check = &loop->check;
    bool is_ok = true;
    *repeats = check->update == CHECK_FIRST_TIME && may_repeat && loop->work.outcome != STEP_LOST;
    if (*repeats)
        is_ok = undo_update(loop);
    else if (check->update == CHECK_SECOND_TIME)
        is_ok = check_repeated_update(loop);
    else if (check->update == CHECK_FIRST_TIME)
        check->update = CHECK_DUE;
    packed_state_free(&check->before);
    packed_state_free(&check->before_hashes);
    if (!is_ok)
        return fail_determinism_check(loop);
    return true;
}

/* -- The repeated micro-batch ------------------------------------------------------------------ */

/* The program has pushed its first micro-batch. */
static bool check_state_is_unchanged(gf_loop *loop)
{
    char text[DIFFERENCE_TEXT_MAX];
    bool differs = false;
    if (!user_state_compare(loop, &loop->check.reference, &differs, text))
        return false;
    packed_state_free(&loop->check.reference);
    if (!differs)
        return true;
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                     "step %" PRIu64
                     ": a micro-batch has changed the state: %s. Only the update may change it, "
                     "because each worker computes different micro-batches. Usual causes: "
                     "BatchNorm's statistics, which must be pushed like gradients, or a generator "
                     "of random numbers, which must get its seed from the step and the index",
                     loop->job.position.step, text);
}

bool determinism_discards_microbatch(const gf_loop *loop)
{
    return loop->check.microbatch == CHECK_FIRST_TIME && repeats_first_microbatch(loop);
}

bool determinism_repeat_microbatch(gf_loop *loop, bool *repeats)
{
    *repeats = determinism_discards_microbatch(loop);
    if (loop->check.microbatch != CHECK_FIRST_TIME)
        return true;
    loop->check.microbatch = loop->check.compares_gradients ? CHECK_SECOND_TIME : CHECK_OVER;
    if (!check_state_is_unchanged(loop))
        return fail_determinism_check(loop);
    return true;
}

bool determinism_begin_microbatch(gf_loop *loop)
{
    if (loop->check.microbatch != CHECK_DUE)
        return true;
    loop->check.microbatch = CHECK_FIRST_TIME;
    /* A gradient that comes in pieces is gathered beside the copy of the first one. Without that
     * memory, the check still sees whether the micro-batch changes the state. */
    const uint64_t copy_bytes = 2 * layout_gradient_bytes(&loop->work.layout);
    if (repeats_first_microbatch(loop))
        loop->check.compares_gradients =
            memory_estimate_admits_copy(loop, copy_bytes, "the comparison of two gradients");
    return user_state_hash_arrays(loop, &loop->check.reference);
}

void determinism_drop_microbatch(struct determinism_check *check)
{
    packed_state_free(&check->first_gradient);
    if (check->microbatch != CHECK_OVER)
        check->microbatch = CHECK_DUE;
}

static bool has_equal_losses(const gf_state *a, const gf_state *b, const char *name)
{
    if (a->n_arrays == 0 || b->n_arrays == 0)
        return false;
    const gf_array *x = &a->arrays[a->n_arrays - 1], *y = &b->arrays[b->n_arrays - 1];
    const bool are_losses = y->name == name && strcmp(x->name, name) == 0;
    const bool is_number = x->dtype == GF_F64 && x->ndim == 0;
    return are_losses && is_number && memcmp(x->data, y->data, sizeof(double)) == 0;
}

/* The gradients are also measured without the loss, which can be much larger. */
static void log_unequal_repeat(gf_loop *loop, const gf_state *pushed)
{
    char text[DIFFERENCE_TEXT_MAX];
    const struct layout *layout = &loop->work.layout;
    gf_state first = loop->check.first_gradient.state, second = *pushed;
    const bool has_same_loss =
        has_equal_losses(&first, &second, layout->arrays[layout_loss(layout)].name);
    const double of_all = state_distance(&first, &second);
    if (loop->pushed[layout_loss(layout)] != NULL && first.n_arrays > 0) {
        first.n_arrays--;
        second.n_arrays--;
    }
    if (!state_difference(&first, &second, text)) /* the program's arrays do not include the loss */
        snprintf(text, sizeof text, "only its loss differs");
    const double distance = fmax(of_all, state_distance(&first, &second));
    if (difference_is_rounding(layout, (struct gradient_difference){distance, has_same_loss})) {
        log_rounding(&loop->job, loop->job.position.step, loop->index, distance);
        return;
    }
    comparison_stop_periodic_check(&loop->comparison);
    loop_log(&loop->job, true,
             "micro-batch %" PRIu32 " of step %" PRIu64
             " was computed twice, and gave a different gradient: %s. That is more than "
             "rounding, so the result will depend on who computes what. Usual causes: dropout "
             "or data that is not determined by the step and the micro-batch's index, "
             "gradients that are not set to zero for each micro-batch, or a layer or a loss that "
             "keeps something from earlier batches, such as a memory bank, a queue or a counter",
             loop->index, loop->job.position.step, text);
}

/* Keeps the first of the two gradients, and compares the second. */
static bool compare_gradients(gf_loop *loop, const gf_state *pushed)
{
    char text[DIFFERENCE_TEXT_MAX];
    gf_error error;
    if (loop->check.microbatch == CHECK_FIRST_TIME) {
        if (packed_state_copy(&loop->check.first_gradient, pushed, &error) != GF_OK)
            return loop_fail_with(&loop->job, &error);
        return true;
    }
    if (state_difference(&loop->check.first_gradient.state, pushed, text))
        log_unequal_repeat(loop, pushed);
    packed_state_free(&loop->check.first_gradient);
    loop->check.microbatch = CHECK_OVER;
    return true;
}

static bool check_gradient_repeats(gf_loop *loop)
{
    const struct layout *layout = &loop->work.layout;
    gf_array *arrays = calloc(layout->n_arrays, sizeof *arrays);
    size_t n = 0;
    if (arrays == NULL)
        return loop_fail_for_memory(&loop->job);
    for (size_t i = 0; i <= layout_loss(layout); i++) {
        arrays[n] = layout->arrays[i];
        arrays[n].data = (void *)(uintptr_t)loop->pushed[i];
        n += loop->pushed[i] != NULL;
    }
    const bool is_ok = compare_gradients(loop, &(gf_state){arrays, n, NULL});
    free(arrays);
    return is_ok;
}

/* No spread can be measured here, because the difference is that spread. */
static bool check_sample_repeats(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    struct determinism_check *check = &loop->check;
    if (check->microbatch == CHECK_FIRST_TIME) {
        check->first_weight = sample != NULL ? weight : 0;
        check->first_sample = loop->sample;
        return true;
    }
    const bool may_refuse =
        !loop->args.no_periodic_check && loop->job.accepted_step != loop->joined_step;
    if (!may_refuse || sample == NULL || check->first_weight == 0)
        return true;
    const double distance = repetition_gross_distance(&loop->arithmetic, &check->first_sample,
                                                      check->first_weight, sample, weight);
    if (distance == 0)
        return true;
    loop_fail(&loop->job, GF_INVALID_ARGUMENT,
              "micro-batch %" PRIu32 " of step %" PRIu64
              " was computed twice, and gave a different "
              "gradient, by %.0f %%. Usual causes: gradients that are not set to zero for each "
              "micro-batch, dropout or data that is not determined by the step and the "
              "micro-batch's index, or something that is kept from earlier "
              "batches. " LOOP_OVERRIDE_ADVICE,
              loop->index, loop->job.position.step, 100 * distance, loop->joined_step);
    return fail_determinism_check(loop);
}

bool determinism_check_push(gf_loop *loop, const struct fingerprint *sample, uint32_t weight,
                            bool *counts)
{
    *counts = !determinism_discards_microbatch(loop);
    if (loop->check.microbatch != CHECK_OVER) {
        if (!check_sample_repeats(loop, sample, weight))
            return false;
    }
    loop->check.has_contributed |= *counts;
    if (loop->check.microbatch == CHECK_OVER || !loop->check.compares_gradients)
        return true;
    return check_gradient_repeats(loop);
}
