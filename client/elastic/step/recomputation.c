#include "elastic/step/recomputation.h"

#include <math.h>
#include <stdio.h>

enum {
    REPEATS_MAX = 16,
    SPREAD_FACTOR = 3,
    FINE_BITS = 16,  /* far more than the rounding of float32 */
    COARSE_BITS = 10 /* about the rounding of float16 and TF32 */
};

/* Fractions of a result. */
#define STRICT_FLOOR     1e-4
#define FLOOR            2e-2
#define GROSS_REPETITION 0.2
#define CONVERGED        1e-3 /* of the largest result so far: see struct arithmetic */

static struct extent size_of_pair(const struct arithmetic *own, const struct fingerprint *a,
                                  uint32_t a_weight, const struct fingerprint *b, uint32_t b_weight)
{
    const struct extent size =
        extent_max(fingerprint_size(a, a_weight), 1, fingerprint_size(b, b_weight));
    return extent_max(size, CONVERGED, own->largest);
}

double repetition_gross_distance(const struct arithmetic *own, const struct fingerprint *first,
                                 uint32_t first_weight, const struct fingerprint *second,
                                 uint32_t second_weight)
{
    const struct extent apart = fingerprint_distance(first, first_weight, second, second_weight);
    const struct extent size = size_of_pair(own, first, first_weight, second, second_weight);
    /* A GPU may round the forward pass differently each time, and some models amplify that. An equal
     * loss rules it out, and so does one that differs by far more than rounding. */
    const bool has_clear_loss =
        size.loss > 0 && (apart.loss == 0 || apart.loss > FLOOR * size.loss);
    if (apart.gradient <= GROSS_REPETITION * size.gradient || (own->has_device && !has_clear_loss))
        return 0;
    return apart.gradient / size.gradient;
}

void recomputation_begin(struct recomputation *r, uint32_t index)
{
    *r = (struct recomputation){.is_active = true, .reference.index = index};
}

/* A processor repeats its bits, and its rounding of 32 bits is small. */
static bool has_same_kernels(const struct recomputation *r, const struct arithmetic *own)
{
    return r->reference.has_same_hardware && !own->has_device && !own->has_16_bits;
}

static bool may_have_other_generator(const struct recomputation *r, const struct arithmetic *own)
{
    return !r->reference.has_same_hardware && (own->has_device || r->reference.may_have_device);
}

/* A different loss alone does not change the model, so it is never a fault. */
static bool is_explained(const struct recomputation *r, const struct arithmetic *own, bool can_vary)
{
    struct extent allowed = extent_max(r->floor, SPREAD_FACTOR, r->spread);
    /* A GPU may choose other kernels in each process, whose effect plain repeats do not show. */
    if (!can_vary && own->has_device)
        allowed.gradient = INFINITY;
    if (r->apart.gradient <= r->floor.gradient)
        return true;
    return r->apart.gradient <= allowed.gradient && r->apart.loss <= allowed.loss;
}

static void describe_difference(struct recomputation *r)
{
    const struct reference *of_job = &r->reference;
    if (r->first_weight != of_job->weight)
        snprintf(r->difference, sizeof r->difference, "its weight is %" PRIu32 ", and was %" PRIu32,
                 r->first_weight, of_job->weight);
    else if (r->first.arrays != of_job->fingerprint.arrays)
        snprintf(r->difference, sizeof r->difference,
                 "it has gradients for %.0f arrays, and the job had %.0f", r->first.arrays,
                 of_job->fingerprint.arrays);
    else
        snprintf(r->difference, sizeof r->difference,
                 "its gradient or its loss differs by %.1e of its size", r->distance);
}

static enum verdict take_first(struct recomputation *r, const struct layout *layout,
                               const struct arithmetic *own, bool can_vary,
                               const struct fingerprint *sample, uint32_t weight)
{
    const struct reference *of_job = &r->reference;
    if (sample == NULL && weight > 0) { /* as by an overflow of float16, which a push judges */
        snprintf(r->difference, sizeof r->difference, "it has a NaN or an infinity");
        return VERDICT_UNCLEAR;
    }
    if (sample != NULL)
        r->first = *sample;
    r->first_weight = weight;
    const struct gradient_difference difference =
        fingerprint_difference(&r->first, &of_job->fingerprint);
    r->distance = difference.distance;
    describe_difference(r);
    const bool has_same_form =
        weight == of_job->weight && r->first.arrays == of_job->fingerprint.arrays;
    if (has_same_form && difference_is_rounding(layout, difference))
        return VERDICT_ROUNDING;
    if (r->first.arrays == 0 && of_job->fingerprint.arrays > 0)
        return VERDICT_DROPPED;
    const struct extent size =
        size_of_pair(own, &r->first, weight, &of_job->fingerprint, of_job->weight);
    const bool is_strict = of_job->is_strict && has_same_kernels(r, own);
    r->floor = extent_max((struct extent){0}, is_strict ? STRICT_FLOOR : FLOOR, size);
    r->apart = fingerprint_distance(&r->first, weight, &of_job->fingerprint, of_job->weight);
    if (is_explained(r, own, can_vary))
        return VERDICT_TOLERATED;
    const bool can_measure =
        (can_vary || of_job->has_same_hardware) && !of_job->has_other_precision;
    return of_job->has_same_libraries && can_measure ? VERDICT_OPEN : VERDICT_UNCLEAR;
}

static enum verdict take_repeat(struct recomputation *r, const struct arithmetic *own,
                                bool can_vary, const struct fingerprint *sample, uint32_t weight)
{
    if (sample == NULL)
        return VERDICT_UNCLEAR;
    const struct extent moved = fingerprint_distance(&r->first, r->first_weight, sample, weight);
    const bool has_only_other_seeds = r->variation.changes_seeds && r->variation.weight_bits == 0;
    if (has_only_other_seeds && (moved.gradient > r->floor.gradient || moved.loss > r->floor.loss))
        return VERDICT_UNCLEAR;
    r->spread = extent_max(r->spread, 1, moved);
    if (is_explained(r, own, can_vary))
        return VERDICT_TOLERATED;
    const bool repeats_its_bits = !can_vary && r->spread.gradient == 0 && r->spread.loss == 0;
    return r->repeats == REPEATS_MAX || repeats_its_bits ? VERDICT_FAULT : VERDICT_OPEN;
}

static gf_variation next_variation(const struct recomputation *r, const struct arithmetic *own)
{
    if (r->repeats == 1 && may_have_other_generator(r, own))
        return (gf_variation){.number = r->repeats, .changes_seeds = true};
    return (gf_variation){.number = r->repeats,
                          .weight_bits = has_same_kernels(r, own) ? FINE_BITS : COARSE_BITS,
                          .changes_seeds = !r->reference.has_same_hardware};
}

enum verdict recomputation_take(struct recomputation *r, const struct layout *layout,
                                const struct arithmetic *own, bool can_vary,
                                const struct fingerprint *sample, uint32_t weight)
{
    const enum verdict verdict = r->repeats == 0
                                     ? take_first(r, layout, own, can_vary, sample, weight)
                                     : take_repeat(r, own, can_vary, sample, weight);
    r->is_active = verdict == VERDICT_OPEN;
    r->repeats++;
    if (can_vary)
        r->variation = next_variation(r, own);
    return verdict;
}

void log_rounding(struct loop_job *job, uint64_t step, uint32_t index, double distance)
{
    if (loop_log_once(job, TOPIC_ROUNDING))
        loop_log(job, false,
                 "two computations of micro-batch %" PRIu32 " of step %" PRIu64 " differ by %.1e, "
                 "which is rounding. That is normal on GPUs, and between unequal processors. All "
                 "workers still train one model, but its last bits depend on who computes what",
                 index, step, distance);
}
