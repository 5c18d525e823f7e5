/* An elastic job on the real core, with simulated workers. Time passes in milliseconds.
 *
 * Whatever happens, the simulation checks that each mean has the bits that an oracle computes, and
 * that the checkpoint is whole. A worker never loads a step before its own. */
#pragma once

#include "core_rig.h"
#include "random.h"

enum {
    SIM_WORKERS = RIG_PEERS / 2, /* a worker claims on one connection, and pushes on a second */
    SIM_STEPS = 10,
    SIM_CHUNKS = 3,
    SIM_SENDS_MAX = 32
};

/* One push: a chunk of an assignment, or else a blob of a checkpoint. */
struct sim_send {
    uint64_t step;
    struct assignment assignment; /* empty for a blob */
    uint32_t index;               /* of the chunk or the blob */
    uint64_t placement;
};

/* A reply that a worker has not read yet. */
struct sim_mail {
    bool has_come;
    struct error error;
    struct claim_answer claim;
    uint64_t placement;
};

struct elastic_worker {
    /* Set by the test. */
    uint32_t microbatch_ms;
    uint32_t chunk_ms; /* time for one push, if no other worker uses the link */
    uint64_t frozen_until_ms;
    uint32_t save_ms; /* what the worker reports as the duration of each save */

    bool is_alive;
    enum want want;
    bool has_hash;
    bool has_unreported_save;
    uint64_t step, lineage, placement;
    uint64_t claim_id; /* the claim that has no answer; 0: none */
    struct sim_mail order, verdict;
    struct assignment assignment; /* that the worker computes; empty: none */
    uint32_t computing;
    uint64_t busy_until_ms;
    struct sim_send sends[SIM_SENDS_MAX];
    unsigned n_sends;
    bool has_offered; /* the server has the header of sends[0] */
    double sent_ms;   /* the part of chunk_ms that sends[0] has had */
    uint64_t sending_since_ms, share_since_ms;
    uint32_t known_microbatch_ms, known_push_ms; /* measured; 0: not yet */
    unsigned computed;                           /* micro-batches in all steps */
    bool has_reported[SIM_STEPS];                /* it has ended that step as the job's reporter */
};

struct elastic_sim {
    struct rig rig; /* first: the rig's callback converts the pointer */
    struct core_config config;
    uint64_t seed;
    struct random random;

    /* Set by the test. */
    uint32_t microbatches;
    uint32_t checkpoint_every;  /* 0: checkpoints go by time */
    uint64_t mean_bytes;        /* what the workers report */
    bool shares_link;           /* all workers send over one link */
    unsigned wrong_plan_one_in; /* how rarely a worker ignores its assignment; 0: never */
    struct elastic_worker workers[SIM_WORKERS];

    uint64_t steps_done;
    uint64_t done_ms[SIM_STEPS]; /* when each step got its mean */
    unsigned n_assigned;
    uint32_t missing[SIM_SENDS_MAX]; /* the answer to the last Save */
    size_t n_missing;
    struct blob_name pulled; /* what the last pull of a blob has got */
};

/* Creates the job, without workers. */
void sim_begin(struct elastic_sim *sim, uint64_t seed, uint32_t microbatches,
               uint32_t checkpoint_every);

/* Deletes the job, and checks that all its memory is free. */
void sim_end(struct elastic_sim *sim);

/* One millisecond passes. Fails if the job takes too long. */
void sim_tick(struct elastic_sim *sim);

/* Does the server have the checkpoint of the last step? */
bool sim_is_finished(const struct elastic_sim *sim);

void sim_join(struct elastic_sim *sim, int worker, uint32_t microbatch_ms, uint32_t chunk_ms);
void sim_kill(struct elastic_sim *sim, int worker);
void sim_reconnect(struct elastic_sim *sim, int worker);
void sim_restart_server(struct elastic_sim *sim);
