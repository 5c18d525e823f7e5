/* Decides whether a micro-batch that this worker computes again differs from the job's by a fault.
 *
 * No constant can say what rounding explains. In bfloat16, other kernels change the gradient of one
 * model by 0.3 %, and that of another by 30 %. So a worker that differs measures it:
 *
 * 1. It computes the micro-batch, and is done if the difference is below a small floor.
 * 2. It repeats the micro-batch up to 16 times, with the last bits of its weights changed. On
 *    other hardware than the job's, it changes more bits, and its seeds.
 * 3. It passes as soon as the difference is within three times the spread of its own results.
 *
 * A false refusal loses work, too. So the verdict stays unclear
 *   - if a library has another version,
 *   - if only one side computes in 16 bits, because repeats miss most of that rounding,
 *   - on other hardware, if the program cannot vary its weights,
 *   - on another kind of GPU, if the result depends on the seeds, which give other numbers there. */
#pragma once

#include "elastic/step/worker_arithmetic.h"

/* What the job has computed, and how. */
struct reference {
    uint32_t index;
    uint32_t weight;
    struct fingerprint fingerprint;
    bool has_same_hardware;
    bool has_same_libraries;
    bool may_have_device;
    bool has_other_precision;
    bool is_strict; /* with the same kernels, less than a gross difference is a fault */
};

enum verdict {
    VERDICT_OPEN,      /* the program must compute the micro-batch again, with `variation` */
    VERDICT_ROUNDING,  /* the results are equal, or differ by so little as any kernels do */
    VERDICT_TOLERATED, /* the difference is larger, but within the floor or the spread */
    VERDICT_UNCLEAR,
    VERDICT_DROPPED, /* this worker has left no gradient, and the job has one */
    VERDICT_FAULT
};

struct recomputation {
    bool is_active;
    gf_variation variation; /* of the next computation */
    double distance;        /* of the first result from the job's, relative to their size */
    char difference[100];   /* that difference in words */

    struct reference reference;
    unsigned repeats;
    struct fingerprint first;
    uint32_t first_weight;
    struct extent apart;  /* the first result and the job's */
    struct extent floor;  /* a difference that needs no measurement */
    struct extent spread; /* of the repeats around the first result */
};

void recomputation_begin(struct recomputation *recomputation, uint32_t index);

/* Takes one computation. Set `reference` before the first. Any verdict but VERDICT_OPEN ends it.
 * sample: NULL with the weight 0, or if it is not finite. can_vary: see gf_loop_args */
enum verdict recomputation_take(struct recomputation *recomputation, const struct layout *layout,
                                const struct arithmetic *own, bool can_vary,
                                const struct fingerprint *sample, uint32_t weight);

/* For two computations by one worker. Returns their relative distance if it is gross, and else 0. */
double repetition_gross_distance(const struct arithmetic *own, const struct fingerprint *first,
                                 uint32_t first_weight, const struct fingerprint *second,
                                 uint32_t second_weight);

/* Logs once that two computations of a micro-batch differ by their rounding. */
void log_rounding(struct loop_job *job, uint64_t step, uint32_t index, double distance);
