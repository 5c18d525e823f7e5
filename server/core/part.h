/* Jobs and their parts. */
#pragma once

#include "base/budget.h"
#include "base/error.h"
#include "base/list.h"
#include "base/must.h"
#include "core/record.h"
#include "core/requests.h"
#include "core/shares.h"
#include "core/watch.h"
#include "fold/fold.h"
#include "fold/tape.h"

/* The last final push that a worker has sent to a retired round. */
struct retired_push {
    uint64_t next_round; /* 1 + the round of the push; 0: there is no such push */
    struct key key;
};

/* What a user starts and names. It exists as long as it has parts. */
struct job {
    struct list link;   /* core.jobs, oldest first */
    struct list bucket; /* core.job_buckets, by name */
    struct list parts;  /* struct part.of_job, oldest first; empty: the job was deleted */
    unsigned n_parts;
    uint64_t ended_ms;            /* when the job ended; 0: the job goes on */
    uint64_t staged_bytes;        /* staging that all pushes of the job use */
    unsigned refs;                /* number of its parts, deleted ones included */
    uint64_t guaranteed_bytes;    /* staging that other jobs cannot take away: see staging.c */
    uint64_t unreserved_bytes;    /* what its parts use of core.overhead beyond their reserve */
    uint64_t waiting_numbers;     /* nodes and dimensions in all waiting pulls of the job */
    uint64_t refused[CODE_COUNT]; /* number of refused requests, by code */
    char name[LIMIT_NAME + 1];
};

/* Somebody uses the job again after its end. helper: only a part that helps, as a worker does that
 * leaves after the others. */
static inline void job_goes_on(struct job *job, bool helper)
{
    if (!helper)
        job->ended_ms = 0;
}

/* Nodes and rules, with rounds of their own. Most jobs have one part. */
struct part {
    struct list link;   /* core.parts, .deleted_parts or .lingering_parts */
    struct list of_job; /* job.parts */
    struct job *job;
    uint64_t id; /* names the part in records; no other part gets it */
    char *name;
    uint32_t number; /* decides which of several servers has the part */
    bool helper;     /* the part has no sums that people care about */
    bool expendable; /* the part is deleted if others need its memory */
    struct part_rules rules;
    struct tape tape;         /* owned, with its names and shapes */
    uint64_t grads_bytes;     /* size of the sums of one round */
    uint64_t rests_bytes;     /* size of the rounding rests of one round; 0: no carry */
    uint64_t result_bytes;    /* reserved for the sums of all rounds; 0: no push needs any yet */
    uint64_t charged_bytes;   /* bytes of result_bytes that sums use now */
    bool has_fitted;          /* a push got staging since result_bytes grew: the sums have room */
    uint64_t created_ms;      /* when this server created or restored the part */
    bool restored;            /* an earlier server created the part */
    uint64_t restored_round;  /* the round that was open when the part was restored */
    uint64_t restored_pushes; /* accepted pushes that restored_round had then */

    struct list rounds;   /* struct round, ascending; the last one is open */
    struct list waiting;  /* struct intake.wait: pushes that wait for staging */
    struct list turn;     /* core.staging_queue */
    struct list intakes;  /* struct intake.link: pushes that wait, or whose body is arriving */
    struct list spare;    /* struct results, for later rounds */
    struct record record; /* RECORD_PART, RECORD_ENDED or RECORD_GONE */

    uint64_t stored[STORED_COUNT];      /* bytes that a store keeps, by enum resource */
    uint64_t stored_peak[STORED_COUNT]; /* maximum of `stored`; counts in the share */

    /* Memory for everything but tensors. */
    struct budget *budget;   /* core.overhead; NULL: the part has reserved nothing */
    uint64_t tape_bytes;     /* size of the nodes, retired_pushes and members */
    uint64_t reserved_bytes; /* reserved for rounds and their keys */
    uint64_t used_bytes;     /* used by rounds and their keys; can exceed reserved_bytes */
    bool deleted;
    unsigned refs; /* references from the core, pushes, pulls, folds and readers */

    struct retired_push *retired_pushes; /* one for each worker */
    struct member *members; /* the first TRACED_WORKERS workers that have offered a push */
    uint32_t n_members;
};

/* The number of workers that part.members and the traces of a round have room for. */
static inline uint32_t part_traced_workers(const struct part *part)
{
    return part->rules.world_size < TRACED_WORKERS ? part->rules.world_size : TRACED_WORKERS;
}

/* Checks the spec against the rules of the protocol (proto/README.md). model_bytes_max: the limit
 * for the sums of one round. */
MUST_USE enum code part_check(const struct part_spec *spec, uint64_t model_bytes_max,
                              struct error *error);

/* Checks the spec and makes a part without rounds. Sets *part only if it returns CODE_OK. */
MUST_USE enum code part_create(const struct part_spec *spec, uint64_t model_bytes_max,
                               struct part **part, struct error *error);

/* Returns CODE_OK if a valid spec describes the part, else CODE_ALREADY_EXISTS and the first
 * difference. */
MUST_USE enum code part_compare(const struct part *part, const struct part_spec *spec,
                                struct error *error);

/* Reserves memory for the part's nodes, and `bytes` for its rounds. CODE_RESOURCE_EXHAUSTED: the
 * budget has too little left. */
MUST_USE enum code part_reserve(struct part *part, uint64_t bytes, struct budget *budget,
                                struct error *error);

/* What the part takes from the budget. */
uint64_t part_overhead_bytes(const struct part *part);

/* Charges the budget for a round, or for keys. A part can use all that it has reserved. Beyond
 * that, its job gets at most as much as it leaves to others. False: that is too little. */
MUST_USE bool part_charge(struct part *part, uint64_t bytes);
void part_discharge(struct part *part, uint64_t bytes);

/* Bytes that a round needs for what rounding takes away from the sums of a node. 0: the node does
 * not carry it on. */
uint64_t part_carry_bytes(const struct part_spec *spec, size_t node);

struct fold_rule part_rule(const struct part *part, size_t node);
