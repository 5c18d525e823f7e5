/* Read access to the core: for the admin interface, the log, and replies that describe parts.
 *
 * Other folders may also read the structures of core/rounds/part.h and core/rounds/round.h, with
 * the core's mutex held. Only the core changes them. Everything read is valid until the next
 * step. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/code.h"
#include "core/limits.h"
#include "core/requests.h"
#include "fold/tape.h"

struct core;
struct job;
struct part;
struct round;

enum round_state { /* numbered as on the wire */
    ROUND_OPEN = 1,
    ROUND_CLOSING = 2,
    ROUND_CLOSED = 3
};

/* A worker that has offered pushes. Nothing in the core depends on it. */
struct pusher {
    uint32_t worker;
    char host[LIMIT_HOST + 1]; /* name of the worker's host; "": its client has not told it */
    uint64_t heard_ms;         /* when the worker offered its last push */
    uint64_t gap_ms;           /* the longest of the recent times between its offers */
    uint64_t pushes;           /* final pushes that have counted */
    uint64_t pushed_ms;        /* when the last of them has counted */
    struct push_mark {         /* two earlier values of these fields, from which the rate follows */
        uint64_t pushes, ms;
    } older, newer;
    bool has_versions_behind;
    uint64_t versions_behind; /* made between the worker's last pull and its last push */
};

enum {
    WAIT_PERIODS = 5
};

/* How long clients say that they have waited for this server, in periods of a second or more. A
 * period's wait is the mean of its reports, weighted by their length. The plain mean would hide a
 * server that stalls most of the time, and answers many requests in between. */
struct reported_waits {
    uint64_t n;                      /* periods that have ended */
    uint64_t waits_ms[WAIT_PERIODS]; /* of the last ones, in a ring */
    uint64_t begun_ms;               /* of the present period; 0: no report has come */
    double sum_ms, squares;          /* of its reports */
};

/* The learning rates that one push has for its nodes. */
struct rate_range {
    bool exists;
    double lowest, highest;
};

enum {
    RECENT_ROUNDS = 9
};

/* The times of the last rounds that this server has seen, in rings. */
struct recent_rounds {
    uint64_t n;
    uint64_t whole_ms[RECENT_ROUNDS];    /* from the opening to the sums */
    uint64_t exchange_ms[RECENT_ROUNDS]; /* from the first offer to the sums */
};

#define NO_WORKER UINT32_MAX

/* What monitoring keeps of a job. Nothing in the core depends on it. */
struct job_notes {
    /* The losses and other scalars that were NaN or infinite, and the last of them. */
    struct non_finite_numbers {
        uint64_t count, at_ms, round;
        uint32_t worker; /* NO_WORKER: it is the mean of a step */
        char name[LIMIT_SCALAR_NAME + 1];
    } non_finite;

    /* The server's notes: see admin/history.h. */
    uint64_t created;            /* tells the job from earlier ones with its name; 0: unknown */
    uint64_t finished_before_ms; /* for how long the job had been finished when it was restored */
    bool has_loss;
    double loss; /* of the last step of an elastic job */
};

/* A number that a worker attached to a push, such as its loss. */
struct kept_scalar {
    char name[LIMIT_SCALAR_NAME + 1];
    double value;
};

/* What a round remembers of the first TRACED_WORKERS workers that pushed. */
struct traces {
    uint64_t pushed_ms;  /* when the worker's last push was added */
    uint64_t offered_ms; /* when the first push was offered */
    bool has_non_finite; /* a scalar is NaN or infinite */
    bool has_offers;     /* a push was offered, so `skips_norms` is decided */
    bool skips_norms;    /* the round has followed too soon on the last one with norms */
    uint32_t loss_terms; /* the lowest that an elastic worker has offered; 0: none has */
    uint32_t n_workers;
    struct worker_trace {
        uint32_t worker;
        uint32_t n_scalars;
        uint32_t repeats;            /* duplicates that the worker sent while the round was open */
        uint64_t final_ms;           /* when the worker's final push was added; 0: not yet */
        _Atomic double squares;      /* estimate of the squared norm of the worker's gradient */
        struct kept_scalar *scalars; /* NULL: none */
    } workers[];
};

/* NULL: no job has that name. */
struct job *core_find_job(const struct core *core, const char *name);

/* The job created after `job`, or the first one for NULL. NULL: there is none. */
const struct job *core_next_job(const struct core *core, const struct job *job);

/* Counts a request that was refused before it reached the core. Does nothing if no job has the
 * name. */
void core_count_refusal(const struct core *core, const char *job, enum code code);

/* NULL: the job has no part of that name. */
struct part *job_find_part(const struct job *job, const char *name);

/* The newest part that is not internal. If a model has several parts, the first of them. */
struct part *job_main_part(const struct job *job);

/* The part created after `part`, or the first one for NULL. NULL: there is none. */
const struct part *job_next_part(const struct job *job, const struct part *part);

bool round_worker_final(const struct round *round, uint32_t worker);

/* The worker has pushed, but not its final push. */
bool round_worker_unfinished(const struct round *round, uint32_t worker);

/* The round waits for the worker's final push. An elastic part needs no particular worker. */
bool round_worker_missing(const struct round *round, uint32_t worker);

/* A referenced part stays readable after its deletion. Both need the core's mutex. */
void part_ref(struct part *part);
void part_unref(struct part *part);

/* -- Counters and gauges of the whole core -- */

struct core_stats {
    uint64_t jobs;
    uint64_t jobs_removed;    /* jobs that were deleted, because their workers were gone */
    uint64_t memory_max;      /* bytes that jobs can reserve */
    uint64_t memory_used;     /* core_memory_used() */
    uint64_t memory_borrowed; /* bytes that parts use beyond their reservations */
    uint64_t memory_kept;     /* bytes of free blocks that are kept for later */
    uint64_t memory_refusals; /* requests that did not get the memory that they needed */
    uint64_t pushes_accepted, pushes_duplicate;
    uint64_t replies[CODE_COUNT]; /* all requests, by code */
    uint64_t contributions_accepted, contributions_ignored;
    uint64_t accepted_bytes;
    uint64_t rounds_closed, pushes_discarded;
    uint64_t pushes_continued; /* pushes that resumed after a lost connection */
    uint64_t folds, folds_early, folded_bytes;
    uint64_t folds_in_place, rounds_in_place; /* in-place folds that began, and that succeeded */
    uint64_t staging_used, results_used, accumulators_used; /* bytes of tensors that exist */
    uint64_t views, view_bytes; /* open views, and the size of the sums that they show */
    uint64_t pushes_waiting, pushes_waiting_in_place, pulls_waiting, bodies_receiving,
        folds_running;
};

void core_stats(const struct core *core, struct core_stats *stats);
