/* A communicator, and the thread that runs its collectives, which we call the *engine*. On each
 * machine, one rank (the *leader*) talks to the servers for the other ranks (its *followers*).
 *
 * 1. Callers append collectives to `submitted`, and the engine cuts them into chunks (plan.h).
 * 2. The engine *issues* the chunks in order, with at most WINDOW_CHUNKS in flight. It continues
 *    with the next collective without waiting, so that the links stay busy. A follower writes a
 *    chunk to shared memory (machine.h). A leader reserves a request to a server (shards.h,
 *    buckets.h), and hands the chunk to one of its threads (lanes.h).
 * 3. The engine *retires* finished chunks in the same order. A collective is complete when its
 *    last chunk is retired.
 *
 * The first chunk of a collective describes the call itself, and is compared among the ranks
 * (calls.h). Otherwise, ranks that call different collectives would add unrelated tensors.
 *
 * A lost connection is harmless, because its requests are sent again. These events are failures:
 *   2  a follower has exited, or makes a different call
 *   3  the machines' calls differ, a server has restarted, or a rank has left (notices.h)
 *   3  no chunk has finished within the timeout
 * The first failure stops the engine, and all unfinished collectives return that error. */
#pragma once

#include "collectives/calls.h"
#include "collectives/lanes.h"
#include "collectives/notices.h"

/* What the oldest collective waits for. */
struct stall {
    uint64_t since_ms; /* 0: nothing that this rank has to report */
    uint32_t rank;     /* a rank of this machine; GF_ALL_RANKS: a round of `part` */
    struct shard_part part;
    uint64_t round;
};

struct gf_comm {
    struct comm_group group;
    uint32_t timeout_ms;
    int wake_fd; /* an eventfd that ends the engine's poll() */
    pthread_t thread;

    pthread_mutex_t lock; /* guards the fields up to `stall` */
    struct list submitted;
    uint64_t n_submitted;
    bool is_closing;
    gf_error abortion; /* GF_OK: none */
    gf_error failure;  /* GF_OK: the engine runs */
    struct stall stall;

    /* Only the engine uses the following fields, until its thread has ended. */
    struct shards shards;
    struct comm_machine machine;
    struct notices notices;
    struct buckets buckets;
    struct lanes lanes;
    struct calls calls;
    struct list waiting; /* collectives without an issued chunk */
    struct list begun;   /* the other collectives that are not complete */
    struct plan plan;
    /* The bucket of the current plan, set at the plan's first chunk of data. */
    struct bucket *bucket;
    struct transfer transfers[WINDOW_CHUNKS];
    uint64_t issued, retired; /* chunks */
    uint64_t completed;       /* collectives */
    size_t in_flight;         /* chunks that lanes have not done */
    uint64_t progress_ms;     /* when a chunk has last ended, or a first collective has come */
    uint64_t checked_ms;      /* when the notice table was last read */
};

/* Starts the thread of a communicator whose other parts are ready. */
gf_code engine_start(gf_comm *comm, gf_error *error);

/* Any thread may call these. */
void engine_submit(gf_comm *comm, gf_collective *collective);
void engine_wake(gf_comm *comm);
void engine_name_missing(gf_comm *comm, struct words *words);
