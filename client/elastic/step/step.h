/* A worker's side of one step. docs/design/elastic.md shows the messages.
 *
 * 1. After ORDER_START, the worker sends its pulls, which wait for the means.
 * 2. It claims work, and waits for an order.
 * 3. After ORDER_COMPUTE, it adds the micro-batches of its assignment, and reports its progress
 *    between them. It then starts to push the sum, and returns to 2. With several servers, it
 *    also pushes the markers that elastic/servers/placement.h describes.
 * 4. After ORDER_DONE, it waits for the remaining means.
 *
 * On a long path, ORDER_DONE usually includes the assignment for the next step. The worker can
 * then start that step at 3, which saves two round trips.
 *
 * A job's only worker *keeps* the mean: it rounds its own sum, and pushes no gradient. The
 * servers then lack that mean, so a joining worker needs a checkpoint. The worker pushes its
 * sums again as soon as an answer mentions a second worker.
 *
 * A worker drops its assignment if the coordinator answers that it is no longer needed. After
 * any other problem, elastic/state/recovery.h restarts the step. */
#pragma once

#include "elastic/step/means.h"
#include "elastic/step/metrics.h"
#include "elastic/step/shared_sums.h"

enum step_outcome {
    STEP_OPEN,
    STEP_HAS_MEAN,
    STEP_LOST /* the mean is gone, and a checkpoint will replace the state */
};

/* What a worker tells the coordinator about its state between two steps. */
struct state_digest {
    bool is_known;
    uint64_t hash;
    uint64_t non_finite; /* elements that are NaN or infinite */
};

/* 0: unknown. */
struct arithmetic_hashes {
    uint64_t hardware;
    uint64_t libraries;
};

struct step {
    struct layout layout;
    struct local_sum sum;
    struct uploads uploads;
    struct shared_sums shared;
    struct means means;
    uint32_t microbatches;
    uint32_t checkpoint_every;
    uint64_t cache_bytes; /* see the message Claim */
    bool is_memory_tight; /* the worker keeps one exact sum: see elastic/state/memory_estimate.h */
    bool is_alone_on_machine;    /* no other worker of the job shares its memory limit */
    uint64_t spare_memory_bytes; /* see the message Claim; UINT64_MAX: unknown */
    bool pushes_alone;      /* the worker never keeps a mean, so that others can replay each step */
    char name[64];          /* of this worker, for people */
    uint64_t planned_steps; /* 0: unknown */
    bool is_plan_estimate;  /* see the message Claim */
    bool is_finish;         /* the program has ended the training before this step */

    uint64_t number;
    enum step_outcome outcome;
    uint64_t lineage;    /* with STEP_HAS_MEAN: the placement that has made the mean */
    bool has_kept_mean;  /* the servers have accepted that only this worker has the mean */
    uint64_t keeps_from; /* the worker keeps no mean of an earlier step */

    /* The assignment that the worker computes. */
    struct assignment assignment; /* empty: there is none */
    gf_op *begin_marker;          /* NULL: the assignment is not opened */
    bool keeps_mean;              /* the assignment is the whole step, and is not pushed */
    bool has_waited_for_sum;      /* see step_wait_for_sum() */
    uint32_t n_added;
    struct assignment_weights weights;
    uint32_t deaths; /* workers that were lost in micro-batch `fatal` */
    uint32_t fatal;

    struct assignment next; /* of step `number` + 1, from ORDER_DONE; empty: there is none */

    /* For the checks of the workers against each other: see the messages Claim and ClaimResult. */
    bool gives_witness;
    struct arithmetic_hashes own_arithmetic;
    struct arithmetic_hashes job_arithmetic; /* at the last answer */

    /* Claims. */
    struct plotted_metrics plotted; /* for the next claim */
    uint32_t save_ms;      /* for the next claim: the duration of a save; 0: there was none */
    bool is_leaving;       /* the worker ends here because of gf_loop_leave() */
    gf_op *claim;          /* NULL: all answers are taken */
    bool has_claimed_work; /* `claim` was sent with the last assignment, and asks for work */
    size_t n_claimed_assignments;  /* that `claim` lists */
    uint32_t unsubmitted_chunks;   /* of the last assignment, while that claim is made */
    bool is_done;                  /* ORDER_DONE has come */
    uint64_t steps_done;           /* of the job, at the last answer */
    uint64_t reached_step;         /* the highest that a worker has asked for, at the last answer */
    struct checkpoint_head newest; /* at the last answer */
    uint32_t n_workers;            /* at the last answer */
    bool is_reporter;              /* of step `number`, at the last answer */
    uint32_t successor;            /* of the last answer, if that was ORDER_MOVE */
    uint64_t outrun_ms; /* the time of the job's steps if the worker cannot catch up; else 0 */
    struct recent_times microbatch_times;
    struct pace pace;
    struct recent_times load_times; /* see gf_loop_report_load() */
    uint32_t loaders;               /* micro-batches that load at once; 0: nothing is prefetched */
    struct assignment part;         /* at the last answer; see the message ClaimResult */
    bool has_got_part;              /* in any answer, so workers of the job prefetch */
    /* The time of the current micro-batch up to its push; 0: it is not pushed, or was skipped. */
    uint64_t until_push_us;
    /* For advice: see the message Claim. */
    struct recent_times program_times;
    struct recent_times adding_times;
    uint32_t local_steps;
    bool expects_comparison; /* after this step's mean, all workers recompute a micro-batch */
    struct recent_times pause_times; /* from ORDER_DONE to the next claim for work */
    uint64_t done_us;                /* when ORDER_DONE came; 0: the pause is measured */
    bool is_pause_unusual;           /* the pause since done_us includes an expected comparison */
    uint64_t idle_steps;             /* steps in a row in which the worker has got no assignment */
    uint64_t idle_steps_max;
    struct stopwatch stopwatch;
};

/* Call step_free() in any case. */
bool step_init(struct loop_job *job, struct step *step, const gf_loop_args *args);
void step_free(struct step *step);

/* Sends one claim for the worker's position, unless the worker can begin the step with the assignment
 * from ORDER_DONE. Sets the order. After ORDER_START, the step has
 * begun. If the job has its mean already, the step also has its outcome.
 * want: WANT_STATE, WANT_STEP, WANT_RESUME or WANT_RESULT */
bool step_ask(struct loop_job *job, struct step *step, Gradfold__V1__Want want,
              struct state_digest digest, Gradfold__V1__Order *order);

/* Tells all servers to stop the job, because the coordinator may end with this worker's machine, and
 * the faulty worker would fail over. Waits for their answers, and sets no failure. */
void step_dispute(struct loop_job *job, const struct step *step);

/* Notes how long the program has computed a micro-batch. */
void step_note_microbatch_time(struct step *step, uint64_t us);

/* Claims work until the worker has a micro-batch or the mean. Sets *index or the outcome. */
bool step_next(struct loop_job *job, struct step *step, uint32_t *index);

/* Tells the server that the worker begins the last index again. */
bool step_repeat(struct loop_job *job, struct step *step);

/* A worker with a single sum waits until its last assignment has left that memory. step_add() does
 * that by itself, but step_add_slice() does not. */
bool step_wait_for_sum(struct loop_job *job, struct step *step);

/* Adds the micro-batch of the last index. arrays: see elastic/step/local_sum.h; all NULL for the weight 0. */
bool step_add(struct loop_job *job, struct step *step, const void *const *arrays, uint32_t weight);

/* Adds one slice of that micro-batch ahead of step_add(), which then gets NULL for its array.
 * data: of the slice */
bool step_add_slice(struct loop_job *job, struct step *step, uint32_t chunk, size_t slice,
                    const void *data, uint32_t weight);

/* Is the micro-batch an assignment by itself, which is copied and not added? */
bool step_copies_microbatch(const struct step *step);

/* Ends all requests, and drops the assignment. The step can then begin again. */
void step_cancel(struct loop_job *job, struct step *step);

/* Makes room for a copy of the state. Sums that are being added or sent stay. */
void step_free_sums(struct step *step);

/* Sets the outcome STEP_LOST, and the means to zeros. */
void step_lose(struct step *step);
