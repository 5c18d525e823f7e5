/* What a seed decides: jobs, memory, delays and faults. */
#pragma once

#include "core/core.h"
#include "core/rounds/pushes.h"
#include "values.h"

enum {
    /* that a push with a small body takes of the staging, at most */
    SMALL_PUSH_BYTES = sizeof(struct push) + 2 * sizeof(struct term) + PUSH_INLINE_BYTES
};

enum {
    PLAN_JOBS = 3,
    PLAN_NODES = 7,
    PLAN_WORKERS = 5,
    PLAN_PUSHES = 4, /* of each worker in a round; the last one is final */
    AUDIT_NODE = 0,  /* where each push adds 1 to an element of its own */
    AUDIT_ELEMENTS = PLAN_WORKERS * PLAN_PUSHES,
};

struct plan_job {
    char name[16];
    struct part_spec spec;
    struct node_spec nodes[PLAN_NODES];
    uint64_t shapes[PLAN_NODES][2];
    uint64_t elements[PLAN_NODES];
    enum values values; /* values for exact sums; sums in order get small integers */
    bool small_integers;
    bool weighted;   /* pushes have weights */
    unsigned pushes; /* of a worker in a round: 1 … PLAN_PUSHES */
    unsigned rounds; /* rounds that a worker takes part in */
    bool checksums;
    bool is_honest;    /* its rounds have no more than it has said when it was created */
    bool is_greedy;    /* it reserves all memory that is left when it is created */
    unsigned start_ms; /* its workers begin within this time */
};

struct plan {
    struct core_config config;
    unsigned n_jobs;
    struct plan_job jobs[PLAN_JOBS];
    unsigned delay_ms; /* of a message: 0 … */
    unsigned fold_ms;  /* a fold takes 0 … */
    unsigned repeat;   /* percent of requests that are sent twice */
    unsigned shares;   /* percent of pushes whose tensors lie in shared memory */
    unsigned views;    /* percent of pulls that ask for a view */
    unsigned mischief_ms;
    unsigned weights[8]; /* time between two faults: 0 … */
    unsigned patience_ms;
    uint64_t calm_ms; /* when faults end */
    unsigned crash;   /* the server is killed after one of so many steps; 0: never */
    bool stops;       /* the server stops during the history */
    bool deletes;     /* jobs are deleted at the end, before the core is freed */
};

/* Bytes of the sum of a node. */
uint64_t plan_sum_bytes(const struct plan_job *job, uint64_t node);

/* Is the quantization error of the node's sums added to the next ones? */
bool plan_has_residuals(const struct plan_job *job, size_t node);

/* What the job reserves when it is created. */
uint64_t plan_needed_bytes(const struct plan_job *job);

/* True if the job's sums fit two doubles each. */
bool plan_has_plain_values(const struct plan_job *job);

bool plan_has_extreme_values(const struct plan *plan);

void plan_make(struct plan *plan, struct random *random);
