/* Read access to the core: for the admin interface, the log, and replies that describe parts.
 *
 * Everything read here is valid until the next step of the core. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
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

struct part_status {
    const char *job;
    const char *name;
    uint32_t number;
    bool helper;     /* has no sums that people care about */
    bool expendable; /* is deleted if others need its memory */
    const struct part_rules *rules;
    const struct members *members;
    const struct tape *tape;
    uint64_t gradient_bytes; /* of one round's sums */
    uint64_t created_ms;     /* or restored */
    uint64_t ended_ms;       /* of the job; 0: it goes on */
    bool restored;
    uint64_t restored_round;  /* the round that was open when the part was restored */
    uint64_t restored_pushes; /* accepted pushes of that round */
    size_t n_rounds;
    uint64_t staged_bytes; /* accepted pushes that are not folded yet */
    uint64_t result_bytes; /* sums of all rounds */
};

struct round_status {
    const char *job;
    const struct part *part;
    uint64_t number;
    enum round_state state;
    uint64_t pushes; /* accepted */
    uint64_t bytes;  /* bodies of accepted pushes */
    size_t nodes;
    uint32_t world_size;
    uint32_t final_workers;
    uint64_t opened_ms;
    uint64_t pushed_ms;     /* when the last push counted; 0: none has */
    uint64_t closing_ms;    /* 0: the round is open */
    uint64_t closed_ms;     /* 0: the round is not closed */
    uint64_t grace_ends_ms; /* 0: no grace is running */
    uint64_t staged_bytes;
    uint64_t result_bytes;
};

/* A worker that has offered pushes. */
struct member {
    uint32_t worker;
    char host[LIMIT_HOST + 1]; /* "": its client has not told it */
    uint64_t heard_ms;         /* when it offered the last one */
};

struct members;

/* The next one after `member`, or the first one for NULL. NULL: there is none. Of a large part,
 * only TRACED_WORKERS are known. */
const struct member *members_next(const struct members *members, const struct member *member);

/* A number that a worker attached to a push, such as its loss. */
struct kept_scalar {
    char name[LIMIT_SCALAR_NAME + 1];
    double value;
};

/* What a round remembers of the first TRACED_WORKERS workers that pushed. */
struct traces {
    uint64_t pushed_ms; /* when the last push counted */
    uint32_t n_workers;
    struct worker_trace {
        uint32_t worker;
        uint32_t n_scalars;
        uint32_t repeats;            /* pushes that had already counted, also in earlier rounds */
        uint64_t final_ms;           /* when its final push counted; 0: not yet */
        _Atomic double squares;      /* about the sum of the squares of its gradient */
        struct kept_scalar *scalars; /* NULL: none */
    } workers[];
};

/* NULL: no job has that name. */
struct job *core_find_job(const struct core *core, const char *name);

/* The job created after `job`, or the first one for NULL. NULL: there is none. */
const struct job *core_next_job(const struct core *core, const struct job *job);

const char *job_name(const struct job *job);

/* Requests about the job that were refused with this code. */
uint64_t job_refused(const struct job *job, enum code code);

/* Counts a request that was refused before it reached the core. Does nothing if no job has the
 * name. */
void core_count_refusal(const struct core *core, const char *job, enum code code);

/* The job of a part, also if the part was deleted. */
const struct job *part_job(const struct part *part);

/* NULL: the job has no part of that name. */
struct part *job_find_part(const struct job *job, const char *name);

/* The newest part with sums that people care about. Of several parts of a model, the first one. */
struct part *job_main_part(const struct job *job);

/* The part created after `part`, or the first one for NULL. NULL: there is none. */
const struct part *job_next_part(const struct job *job, const struct part *part);

void part_status(const struct part *part, struct part_status *status);

/* The part's first round with at least that number. NULL: there is none, as in a deleted part. */
const struct round *part_round(const struct part *part, uint64_t number);

/* The round that accepts pushes. Every part that was not deleted has one. */
const struct round *part_open_round(const struct part *part);

/* The newest closed round. NULL: there is none, or the part was deleted. */
const struct round *part_newest_closed(const struct part *part);

void round_status(const struct round *round, struct round_status *status);

const struct traces *round_traces(const struct round *round);

/* About the sum of the squares of a closed round's sum. */
double round_squares(const struct round *round, size_t node);

bool round_worker_final(const struct round *round, uint32_t worker);

/* The worker has pushed, but not its final push. */
bool round_worker_unfinished(const struct round *round, uint32_t worker);

/* The round needs the worker's final push. With a quorum, later rounds need only the workers that
 * were final in the round before. */
bool round_worker_missing(const struct round *round, uint32_t worker);

/* A referenced part stays readable after its deletion. Both need the core's mutex. */
void part_ref(struct part *part);
void part_unref(struct part *part);

/* -- Counters and gauges of the whole core -- */

struct core_stats {
    uint64_t jobs, parts;
    uint64_t jobs_removed;            /* after their end, because others needed the memory */
    uint64_t memory_used, memory_max; /* for tensors; used or reserved by jobs that go on */
    uint64_t pushes_accepted, pushes_duplicate;
    uint64_t replies[CODE_COUNT]; /* all requests, by code */
    uint64_t contributions_accepted, contributions_ignored;
    uint64_t accepted_bytes;
    uint64_t rounds_closed, pushes_discarded;
    uint64_t pushes_continued; /* after a lost connection */
    uint64_t folds, folds_early, folded_bytes;
    uint64_t folds_in_place, rounds_in_place; /* in-place folds that began, and that succeeded */
    uint64_t staging_used, staging_max, staging_kept;
    uint64_t results_used, results_max, results_spare;
    uint64_t views, lent_bytes; /* results that clients have mapped */
    uint64_t accumulators_used, accumulators_max;
    uint64_t overhead_used; /* everything about parts but tensors */
    uint64_t pushes_waiting, pushes_waiting_in_place, pulls_waiting, bodies_receiving,
        folds_running;
};

void core_stats(const struct core *core, struct core_stats *stats);
