/* Checks that a worker keeps computing the same gradients as the rest of its job. After a step has
 * its mean, the worker recomputes a micro-batch of another worker: see elastic/step/recomputation.h.
 *
 * - The periodic check compares in steps 1, 2, 4 and so on, and then at a fixed interval. It reveals
 *   a layer that keeps something from earlier batches, and a device that becomes faulty. If no other
 *   worker has left a fingerprint, the worker repeats a micro-batch of its own.
 * - A joining worker compares in its last replayed step. That reveals a different update, which the
 *   witness of its checkpoint cannot show.
 * - With local steps, a worker compares only once, because a micro-batch then takes as long as a
 *   whole step.
 * - A worker that skips many micro-batches in a row checks whether the others skip them too.
 *
 * After a fault, a worker that has added nothing ends alone, and so does one that drops a micro-batch.
 * Any other worker compares in each of its next steps, and stops the whole job at a second fault:
 * nobody knows which side is wrong, and the faulty one could otherwise publish its model.
 *
 * A smaller or unclear difference causes one warning. */
#pragma once

#include "elastic/step/fingerprints.h"
#include "elastic/step/step.h"

struct comparison {
    bool compares_once; /* the worker has not made the comparison of its join yet */
    bool has_local_steps;
    bool checks_periodically;
    bool may_refuse;
    bool has_warned;
    unsigned doubted_steps;       /* that still compare because of a first fault */
    uint64_t skips;               /* the worker has skipped its last so many micro-batches */
    uint64_t skips_checked_until; /* no step before this one checks that again */
    uint64_t skips_pause;         /* steps from one such check to the next */

    /* Of the current step. */
    bool is_first_due;          /* the comparison of the join is due */
    bool is_periodic_due;       /* the periodic check still needs a comparison in this step */
    bool is_used[FINGERPRINTS]; /* the worker has computed this one in the step */
    bool is_own;                /* the worker repeats a micro-batch of its own */
};

void comparison_init(struct comparison *comparison, const gf_loop_args *args);

/* The worker has warned of a difference, which later comparisons would only report again. */
void comparison_stop_periodic_check(struct comparison *comparison);

/* Call it after step_begin(). */
void comparison_begin_step(struct comparison *comparison, const struct step *step);

/* Adds the fingerprint, if one is due, to loop.pushed. sample: NULL if there is none */
void comparison_record(gf_loop *loop, const struct fingerprint *sample, uint32_t weight);

/* For a step with its mean. Returns true, and sets loop.index, if a comparison begins. */
bool comparison_next(gf_loop *loop);

/* Takes the push of that micro-batch, and acts on the verdict. */
bool comparison_take(gf_loop *loop, const struct fingerprint *sample, uint32_t weight);

/* Ends a worker whose recomputation has given VERDICT_DROPPED. */
bool comparison_fail_for_drop(gf_loop *loop);

/* Stops the job after a recomputation has given VERDICT_FAULT. */
bool comparison_stop_job(gf_loop *loop);
