/* A worker's side of one step. docs/design/elastic.md shows the messages.
 *
 * 1. The worker pulls the means, and reports that it has begun the step.
 * 2. It claims work, and waits for an order.
 * 3. ORDER_COMPUTE: it adds the micro-batches of the assignment, and reports before each further one.
 *    After the last, it begins to push the sum, and goes back to 2. With several servers, it begins
 *    the assignment before the last, and commits it later: see elastic/placement.h.
 *    ORDER_SAVE: it lists its checkpoint, begins to push the missing blobs, and goes back to 2.
 * 4. ORDER_DONE: it waits for the rest of the means.
 *
 * What can go wrong:
 *   3   the assignment is of no use any more    the answer to a report says so, and it is dropped
 *   any a worker has ended the job         the step is lost, too, unless it lies before that end
 *   4   the means are retired              the step is lost, and the worker needs a checkpoint */
#pragma once

#include "elastic/checkpoints.h"
#include "elastic/means.h"
#include "elastic/uploads.h"

enum step_outcome {
    STEP_OPEN,
    STEP_HAS_MEAN,
    STEP_LOST
};

struct step {
    struct layout layout;
    struct local_sum sum;
    struct uploads uploads;
    struct means means;
    const gf_loop_args *args; /* borrowed */
    char name[64];            /* of this worker, for people */
    uint64_t planned_steps;   /* 0: unknown */
    bool is_finish;           /* the program has ended the training before this step */

    uint64_t number;
    enum step_outcome outcome;
    const struct packed_state
        *checkpoint; /* the state before the step; NULL: it has no checkpoint */
    bool has_saved;  /* this worker was told to save that state */

    uint64_t non_finite; /* elements of the last checkpoint whose step has got its mean */

    /* The assignment that the worker computes. */
    struct assignment assignment; /* empty: there is none */
    gf_op *begin_marker;          /* NULL: the assignment is not opened */
    uint32_t n_added;
    struct assignment_weights weights;
    uint32_t deaths; /* workers that were lost in micro-batch `fatal` */
    uint32_t fatal;

    /* Claims. */
    gf_op *claim;                 /* NULL: all answers are taken */
    bool has_claimed_work;        /* `claim` was sent with the last assignment, and asks for work */
    size_t n_claimed_assignments; /* that `claim` lists */
    uint32_t unsubmitted_chunks;  /* of the last assignment, while that claim is made */
    bool is_done;                 /* ORDER_DONE has come */
    uint64_t steps_done;          /* of the job, at the last answer */
    struct checkpoint_head newest; /* at the last answer */
    uint32_t n_workers;            /* at the last answer */
    bool is_reporter;              /* at the last answer */
    struct recent_times microbatch_times;
    struct recent_times pause_times; /* from ORDER_DONE to the next claim for work */
    uint64_t done_us;                /* when ORDER_DONE came; 0: the pause is measured */
    uint64_t idle_steps;             /* steps in a row in which the worker has got no assignment */
    uint64_t idle_steps_max;
};

/* Call step_free() in any case. */
bool step_init(struct loop_job *job, struct step *step, const gf_loop_args *args);
void step_free(struct step *step);

/* Step 1. If the job has the mean already, also steps 2 and 4. checkpoint: borrowed until
 * step_release_checkpoint(). */
bool step_begin(struct loop_job *job, struct step *step, uint64_t number,
                const struct packed_state *checkpoint);

/* Steps 2 to 4. Sets either *index or the outcome. */
bool step_next(struct loop_job *job, struct step *step, uint32_t *index);

/* Tells the server that the worker begins the last index again. */
bool step_repeat(struct loop_job *job, struct step *step);

/* Adds the micro-batch of the last index. arrays: see elastic/local_sum.h; all NULL for the weight 0. */
bool step_add(struct loop_job *job, struct step *step, const void *const *arrays, uint32_t weight);

/* For a worker that begins or ends: waits until the job has a checkpoint of this step, or of a later
 * one. Saves the state if the server asks for that. */
bool step_finalize(struct loop_job *job, struct step *step, uint64_t number,
                   const struct packed_state *state);

/* About how long it takes to send this state, as far as the pushes of assignments tell. */
uint64_t step_save_ms(const struct step *step, const struct packed_state *state);

void step_release_checkpoint(struct step *step);

/* Ends all requests, and drops the assignment. The step can then begin again. */
void step_cancel(struct step *step);

/* Sets the outcome STEP_LOST, and the means to zeros. */
void step_lose(struct step *step);
