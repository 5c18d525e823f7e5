/* Decides what a waiting worker of an elastic job does next. The decision is a pure function of
 * the workers' reports and of the step's pushes, so the server stores no plan.
 *
 * The first of these rules that applies is used:
 * 1. If only some chunks of an assignment have arrived, and its worker is gone, the waiting
 *    worker recomputes that assignment.
 * 2. If micro-batches are unassigned, the worker gets the number that lets the step end soonest.
 *    If pushes are cheap, it gets them in several small assignments.
 * 3. If the worker of an assignment is unresponsive or clearly slower, the waiting worker
 *    computes that assignment too. This is speculative execution, as in MapReduce.
 * Rules 1 and 2 are skipped if a faster worker is about to ask for work.
 *
 * A worker that prefetches its data first gets the micro-batches that it has prefetched. For all
 * others, rules 2 and 3 add the time for loading them.
 *
 * A wrong decision costs only time, because core/rounds/partial_sums.h counts each micro-batch
 * once. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "core/limits.h"
#include "core/requests.h"
#include "core/rounds/partial_sums.h"

/* What the server knows of a worker. All points in time are those of the core's clock. */
struct worker_status {
    uint64_t step;
    bool is_waiting; /* a claim of the worker waits for an order */
    bool is_idle;    /* the worker loads, ends, or waits for a checkpoint, so it gets no work */
    /* The assignments of `step` that it computes or sends. */
    struct assignment assignments[LIMIT_HELD_ASSIGNMENTS];
    unsigned n_assignments;
    bool is_computing;         /* the worker computes the last of its assignments */
    uint64_t microbatch_us;    /* usual time of a micro-batch; 0: unknown */
    uint64_t load_us;          /* of data that is not prefetched; 0: the worker never prefetches */
    uint64_t pace_us;          /* microbatch_us without its jitter; 0: unknown */
    uint32_t local_steps;      /* for advice */
    uint32_t push_ms;          /* usual time for sending the sum of an assignment; 0: unknown */
    uint64_t mean_bytes;       /* about the size of a gradient */
    bool wants_one_assignment; /* see the message Claim */
    bool wants_whole_step;     /* see the message Claim */
    uint32_t long_path_ms;     /* see the message Claim */
    uint32_t pause_ms;         /* usual time from ORDER_DONE to the next step's work */
    uint64_t heard_ms;         /* when the worker last sent a claim or got an order */
    uint32_t quiet_ms;         /* the next claim comes so long after heard_ms; 0: unknown */
    uint64_t ready_ms;         /* when the worker can begin new work */
    bool is_sending;           /* the worker has pushes without an answer */
    uint64_t sending_since_ms;
    uint64_t link_free_ms; /* when the worker expects all answers to its pushes */
};

/* An assignment, with a worker that computes or sends it. */
struct held_assignment {
    struct assignment assignment;
    const struct worker_status *assignee;
};

/* The input of a scheduling decision: the state of one training step. */
struct scheduler {
    uint64_t now_ms;
    uint64_t step;
    uint32_t microbatches;                  /* 0: the step is not open */
    const struct pushed_assignment *pushed; /* ascending, and without overlaps */
    size_t n_pushed;
    struct worker_status *const *workers; /* all workers of the job, at any step */
    size_t n_workers;
    struct held_assignment *scratch; /* room for LIMIT_HELD_ASSIGNMENTS of each worker */
    bool saves_traffic;              /* each worker gets its whole share of the step at once */
};

struct decision {
    enum order order; /* ORDER_COMPUTE, or ORDER_CONTINUE for no work */
    struct assignment assignment;
    uint64_t wake_ms; /* ORDER_CONTINUE: the decision may differ from then on; UINT64_MAX: never */
};

/* asker: one of the workers, which waits and is at the step. */
struct decision scheduler_decide(const struct scheduler *scheduler,
                                 const struct worker_status *asker);

/* The micro-batches that the owner, which is one of the workers, gets first in a step. The part is
 * empty if no worker prefetches, or if the owner is too slow to shorten a step. */
struct assignment scheduler_part(struct worker_status *const *workers, size_t n_workers,
                                 const struct worker_status *owner, uint32_t microbatches);

/* Is a worker's assignment still of use? Not if it is complete, or overlaps a different pushed
 * one. */
bool scheduler_needs_assignment(const struct scheduler *scheduler, struct assignment assignment);
