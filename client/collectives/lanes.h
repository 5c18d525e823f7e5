/* The threads that do a leader's arithmetic, copies and encryption, each with its own connections.
 *
 * The engine's thread is the first lane, so a small collective wakes no other thread. The engine
 * alone decides the order of all chunks, and any connection can carry any chunk. So neither the
 * results nor the other machines depend on the number of lanes.
 *
 * A lane begins its transfers in their order, as far as it has buffers. The oldest chunk in flight
 * therefore has a buffer on every machine, and no machine waits for another in a circle. */
#pragma once

#include "collectives/transfer.h"

struct lane {
    struct workspace workspace;
    struct shard_lane *connections;
    size_t index;
    struct pollfd *fds; /* the connections, and then those of the caller of lane_turn() */
    int wake_fd;        /* an eventfd that ends the lane's poll(); -1 for the first lane */
    int engine_fd;      /* wakes the engine's thread; borrowed */
    pthread_t thread;
    bool has_thread;
    atomic_bool must_stop;
    _Atomic(const struct shard *) restarted; /* a server that has lost its data; NULL: none */

    struct transfer *queue[WINDOW_CHUNKS];
    _Atomic uint64_t given; /* transfers that the engine has put into the queue */
    uint64_t announced;     /* `given` at the last wake-up; engine thread only */

    /* Only the lane's thread uses the following fields. */
    uint64_t begun;
    struct transfer *running[WINDOW_CHUNKS];
    size_t n_running;
    uint8_t *buffers[WINDOW_CHUNKS]; /* free buffers; the last is still in the cache */
    size_t n_buffers;
};

struct lanes {
    struct lane *list;
    size_t n;
};

/* Starts the threads. Call lanes_free() in any case.
 * engine_fd: an eventfd that is written when transfers are done.
 * n_other: how many descriptors the engine polls with the first lane. */
gf_code lanes_init(struct lanes *lanes, struct shards *shards, const struct comm_machine *machine,
                   int engine_fd, size_t n_other, gf_error *error);

/* Ends the threads, and cancels their transfers. From then on, no memory of a caller is used. May
 * be called again. */
void lanes_stop(struct lanes *lanes);
void lanes_free(struct lanes *lanes);

/* The lane begins the transfer after lanes_wake(). */
void lane_give(struct lane *lane, struct transfer *transfer);
void lanes_wake(struct lanes *lanes);

/* Returns a server that has restarted since the first connection, or NULL. */
const struct shard *lanes_restarted(const struct lanes *lanes);

/* The descriptors that the caller of lane_turn() adds. */
struct pollfd *lane_other_fds(const struct lane *lane);

/* Begins some transfers, sends, waits unless there is more to do, receives, and ends transfers.
 * Returns true if one has ended. timeout_ms: as for poll(). */
bool lane_turn(struct lane *lane, size_t n_other, int timeout_ms);
