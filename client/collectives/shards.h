/* A leader's connections to the servers, and the requests that push and pull chunks.
 *
 * An exact chunk is one round of a *slot*: a part with a node for each power of two, so that it
 * takes any length. Each worker makes one final push, and pulls the sum or one element. When that
 * pull is complete, the round is closed, and the slot can take the next chunk. So no request
 * depends on one in flight, and any connection can carry any chunk.
 *
 * All workers use the slots of a server in the same order. Their number limits the bytes in flight.
 * Dividing a link between these bytes is left to TCP.
 *
 * A server on this machine reads large chunks in the memory of their lane, and shows their sums as
 * views.
 *
 * Parts are in memory only, so that no step waits for a disk. The engine's thread reserves
 * requests, and the lane of a request's connection (lanes.h) does the rest. */
#pragma once

#include "collectives/plan.h"
#include "lib/client.h"

enum {
    MAIN_SHARD = 0,
    SHARD_REQUEST_NODES_MAX = 18,
    SLOT_KINDS = 2 * (GF_I64 + 1) /* for each dtype a sum and a mean; dtype 0 moves bytes */
};

struct shard_connection {
    gf_client *client;
    size_t lane;     /* the only lane whose thread uses this client */
    size_t requests; /* number of requests that are reserved on this connection */
};

/* The connections of one lane. */
struct shard_lane {
    gf_client **clients;
    size_t n_clients;
    gf_buffer *memory; /* buffer for the lane's chunks; NULL for a follower */
};

struct shard_part {
    char name[PART_NAME_BYTES];
    struct shard *shard;
    uint64_t round;                   /* the open round */
    struct shard_connection *creator; /* creates the part and sends round 0; NULL: none yet */
    bool is_busy;                     /* a slot's round is in flight */
};

struct slot_ring {
    struct shard_part *slots; /* NULL: none is used so far */
    size_t n;
    size_t next;
};

struct shard {
    char address[SERVER_TEXT_MAX];
    /* Number of the shard's parts, so that clients with a list of servers find them. */
    uint32_t number;
    bool is_summing;     /* the server sums large chunks */
    uint32_t worker;     /* the worker on whose machine the server runs, or GF_NO_MACHINE */
    uint64_t started_us; /* a different value means that the server has restarted */
    gf_client *control;  /* client for blocking calls, which any thread may use */
    struct shard_connection connections[CONNECTIONS_MAX];
    size_t n_connections; /* 0 for a follower */
    size_t next_lane;     /* the lane that gets the next large chunk */
    struct slot_ring large[SLOT_KINDS];
};

/* The bytes that each shard has got so far. */
struct shard_loads {
    double bytes[SHARD_SERVERS_MAX + 1];
};

struct shards {
    const struct comm_group *group;
    struct shard *list; /* the main server is the first */
    size_t n;
    size_t n_summing;       /* number of servers that sum large chunks */
    uint32_t connections;   /* connections to each summing server: see gf_comm_options */
    size_t divisor;         /* the numbers of slots and connections are divided by this number */
    bool has_local_servers; /* each worker has a server, and there are no others */
    struct shard_loads loads;
    struct slot_ring small[SLOT_KINDS];
    struct shard_lane lanes[LANES_MAX];
    size_t n_lanes;
    struct shard *local; /* the server that has made the memory of the lanes */
};

/* One push with its pull. */
struct shard_request {
    struct shard_part *part;             /* NULL: no request is in flight */
    struct shard_connection *connection; /* NULL: the request is released */
    uint64_t round;
    bool creates;  /* the part */
    bool is_final; /* the push */
    gf_op *creation;
    gf_op *op;
    gf_gradient gradients[SHARD_REQUEST_NODES_MAX];
    size_t n_gradients;
    uint8_t *terms;   /* memory of the push that shard_request_clear() frees, or NULL */
    uint64_t ignored; /* the element that a worker pulls only to see the end of a round */
};

/* Opens the connections, which blocks. Call shards_free() in any case. */
gf_code shards_init(struct shards *shards, const struct comm_group *group,
                    const gf_comm_options *options, gf_error *error);
void shards_free(struct shards *shards);

/* Returns the summing shard that has got the fewest bytes. */
struct shard *shards_least_loaded(const struct shards *shards, const struct shard_loads *loads);

/* Takes the slot for the plan's next chunk. *slot is NULL while that slot is busy. */
gf_code shards_take_slot(struct shards *shards, const struct plan *plan, struct shard_part **slot,
                         gf_error *error);

/* Takes the part's open round and a connection. A final push ends that round for this worker.
 * is_spread: any lane may carry the request, and not only the first one. */
void shard_request_reserve(struct shard_request *request, const struct shards *shards,
                           struct shard_part *part, bool is_final, bool is_spread);

/* Frees the slot and the connection of a request that has ended. May be called again. */
void shard_request_release(struct shard_request *request);

/* -- For the thread of a lane -- */

/* Returns a server that has restarted since the first connection, or NULL. */
const struct shard *shards_restarted(const struct shards *shards, size_t lane);

/* Is the chunk cheaper for this request if it lies in the lane's memory? */
bool shard_request_reads_in_place(const struct shard_request *request, const struct shards *shards,
                                  const struct chunk *chunk);

/* Sends a chunk through its slot. push, pull: its bytes, padded to a multiple of 8 if they are
 * moved; NULL: this worker has or needs none. They may be equal.
 * n_terms: the number of contributions at `push`, one after the other. */
gf_code shard_request_through_slot(struct shard_request *request, const struct shards *shards,
                                   const struct chunk *chunk, const uint8_t *push, size_t n_terms,
                                   uint8_t *pull, gf_error *error);

/* Returns the spec of a part without nodes. shard_request_start() sets its `part`. */
gf_job_args shard_part_spec(const struct shards *shards);

/* Starts a reserved request, and pulls `n_gradients` of request->gradients.
 * spec: borrowed for the call; read only if the request creates its part. push: its job, part,
 * round, worker and `final` are set here. */
gf_code shard_request_start(struct shard_request *request, const struct shards *shards,
                            const gf_job_args *spec, gf_push_args push, size_t n_gradients,
                            gf_error *error);

/* Returns true unless the request is in flight. Copies completed sums out of shared memory. */
bool shard_request_has_ended(struct shard_request *request);

/* The outcome of a request that has ended. */
gf_code shard_request_outcome(const struct shard_request *request, gf_error *error);

/* Frees the operations, and cancels them if they are in flight. */
void shard_request_clear(struct shard_request *request);

/* -- For any thread -- */

/* Adds the workers that have not pushed in a round, or a server that does not answer. Blocks. */
void shards_name_missing(const struct shards *shards, const struct shard_part *part, uint64_t round,
                         struct words *words);
