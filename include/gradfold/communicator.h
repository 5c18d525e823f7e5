/* The communicator: collectives as in NCCL and MPI, with exact sums on gradfold servers. It is an
 * internal part of the backend for torch.distributed. This header is not installed, and any release
 * may change it. The library exports these functions only for the Python package.
 *
 *     gf_comm_options options = {.size = sizeof options, .address = "server:7433", .job = "train",
 *                                .name = "attempt-1", .rank = rank, .world_size = 4};
 *     gf_comm_init(&options, &comm, &error);
 *     const gf_segment all = {GF_ALL_RANKS, GF_ALL_RANKS, count, values, values};
 *     gf_exchange(comm, &all, 1, GF_F32, GF_SUM, NULL, &collective, &error);
 *     gf_collective_wait(collective, GF_NO_TIMEOUT, &error);
 *     gf_collective_free(collective);
 *     gf_comm_destroy(comm);
 *
 * The rules of gradfold.h for arguments apply.
 *
 * ORDER. All ranks submit the same collectives in the same order, and those complete in that order.
 * Submitting never waits. Threads of the communicator do the work, and begin the next
 * collective before the last one is complete. So a collective must not use the results of one that
 * is still in flight.
 *
 * MEMORY. `send` and `recv` are borrowed until the collective is complete. In an all-reduce, they
 * may be equal. In a reduce-scatter or an all-gather, one may be the rank's own part of the other.
 * They must not overlap in another way. A rank that does not need the result gives NULL for `recv`.
 *
 * SUMS. The ranks of one machine are added in their order as float64, and rounded to the dtype. The
 * sum of the machines is exact, and is rounded once. Where a machine's sum overflows, its ranks
 * count as machines. All ranks get the same bits. Integers wrap around within a machine. If the sum
 * of the machines does not fit, the error is GF_OUT_OF_RANGE.
 *
 * ERRORS. After a collective has failed, its `recv` is undefined, and all later collectives of the
 * communicator fail with the same error:
 *   GF_CONFLICT            the ranks make different calls; the message names each
 *   GF_DEADLINE_EXCEEDED   nothing has arrived for the timeout; the message names who is missing
 *   GF_UNAVAILABLE         a rank has left, or a server has lost its data in a restart
 *   GF_CLIENT_CANCELLED    gf_comm_abort()
 * and those of gf_job_create(), gf_push() and gf_pull(). A lost connection is no error. */
#ifndef GRADFOLD_COMMUNICATOR_H
#define GRADFOLD_COMMUNICATOR_H

#include "gradfold/gradfold.h"

#ifdef __cplusplus
extern "C" {
#endif

/* -- Communicators ---------------------------------------------------------------------------- */

typedef struct gf_comm gf_comm;

#define GF_NO_MACHINE UINT32_MAX

/* A server that sums an equal shard of each large collective. */
typedef struct gf_comm_server {
    const char *address; /* address of one server, copied; may differ between ranks */
    const char *token;   /* copied; NULL: as for the main server */
    uint32_t machine;    /* the server's machine, as in gf_comm_rank; or GF_NO_MACHINE */
} gf_comm_server;

typedef struct gf_comm_rank {
    /* Ranks with equal numbers meet through shared memory, and their first one talks to the
     * servers. They need the same user and the same network namespace. */
    uint32_t machine;
    uint32_t id;      /* the rank's number in messages, and towards the parent */
    const char *host; /* host name for messages, copied; NULL: none */
} gf_comm_rank;

typedef struct gf_comm_options {
    size_t size; /* sizeof(gf_comm_options) */
    /* The main server, as for gf_connect(). Of a list, all servers take equal shards. */
    const char *address;
    const gf_options *client; /* borrowed for the call; NULL: all defaults */
    const char *job;          /* copied */
    /* Copied. Equal on all ranks, and never used before in the job. Up to 128 of the characters of
     * a job's name. The communicator owns all parts that begin with this name and a dot. So only
     * the names of its children may begin like that. */
    const char *name;
    uint32_t rank;
    uint32_t world_size;
    const gf_comm_rank *ranks;     /* one for each rank, copied; NULL: each is a machine */
    const gf_comm_server *servers; /* copied; NULL: those of `address` */
    size_t n_servers;              /* number of servers, at most 128 */
    /* The name of a communicator with these and more ranks, copied; NULL: none. A rank that has
     * left the parent has also left this one, even if it has never joined. Destroy the parent
     * last. */
    const char *parent;
    uint32_t timeout_ms; /* how long a collective may make no progress; 0: 30 minutes */
    /* Connections to each summing server, at most 16; 0: chosen from the round-trip time. */
    uint32_t connections;
    bool shown; /* the dashboard shows a round for each collective or burst */
    /* Number of threads that add, quantize and encrypt for this machine, at most 16. Machines may
     * differ, and no result depends on the number. 0: the variable GRADFOLD_THREADS, or 1 to 4 as
     * the cores allow. A communicator with a parent has one thread. */
    size_t threads;
} gf_comm_options;

/* Connects to the servers, and starts the threads. Does not wait for the other ranks.
 * comm: the caller's until gf_comm_destroy(). Returns the errors of gf_connect(). */
GF_API gf_code gf_comm_init(const gf_comm_options *options, gf_comm **comm, gf_error *error);

/* Waits for the collectives in flight, and leaves. Further collectives of the other ranks fail. The
 * last rank deletes the parts. No other thread may be inside a call. NULL is allowed. */
GF_API void gf_comm_destroy(gf_comm *comm);

/* Lets all collectives in flight and all later ones fail soon. reason: their message, copied. */
GF_API void gf_comm_abort(gf_comm *comm, const char *reason);

/* For how long the oldest collective has made no progress. 0 if there is none, or if the first
 * rank of this machine waits in the place of this one. */
GF_API uint64_t gf_comm_stalled_ms(gf_comm *comm);

/* Asks the servers for whom the oldest collective waits, which can take seconds. text: gets words
 * such as "rank 2 on beta", cut to `room` bytes and 0-terminated. */
GF_API void gf_comm_missing(gf_comm *comm, char *text, size_t room);

/* -- Collectives ---------------------------------------------------------------------------------
 *
 * Each function submits a collective. On success, *collective is the caller's until
 * gf_collective_free(). call: NULL is allowed. Reductions take GF_F32, GF_F64, GF_F16 and GF_BF16,
 * and GF_SUM also GF_I32 and GF_I64. Other collectives move bytes. */

typedef struct gf_collective gf_collective;

typedef struct gf_call {
    size_t size; /* sizeof(gf_call) */
    /* Names the call in messages, and must be equal on all ranks; copied. NULL: the function and
     * its arguments. */
    const char *description;
    uint32_t timeout_ms; /* GF_DEFAULT_TIMEOUT: that of the communicator */
    /* A text such as "[2, 3]", which must be equal on all ranks that give one; copied. NULL: fits
     * any shape. */
    const char *shape;
} gf_call;

/* Gradients that are quantized in each step. Ranks and servers keep their quantization errors, and
 * add them in the next step. A mean with a sudden large value drops these residuals. */
typedef struct gf_bucket {
    const char *name; /* copied; up to 64 of the characters of a job's name */
    uint64_t version; /* a different number drops the residuals */
    gf_dtype format;  /* GF_BF16, GF_I8_BLOCK or GF_I4_BLOCK */
} gf_bucket;

/* Replaces floats by the mean of all ranks, which is quantized between machines. A machine needs 4
 * bytes for each element, until the bucket has not been used for some steps. */
GF_API gf_code gf_all_reduce_quantized(gf_comm *comm, void *buffer, uint64_t count, gf_dtype dtype,
                                       const gf_bucket *bucket, const gf_call *call,
                                       gf_collective **collective, gf_error *error);

#define GF_ALL_RANKS UINT32_MAX

/* A part of a collective. Only the pointers may differ between ranks. */
typedef struct gf_segment {
    uint32_t source;  /* a rank; in a reduction GF_ALL_RANKS */
    uint32_t target;  /* a rank, or GF_ALL_RANKS */
    uint64_t count;   /* elements in a reduction, else bytes */
    const void *send; /* is read if this rank is a source */
    void *recv;       /* is written if this rank is a target; NULL: it does not need the result */
} gf_segment;

/* Any exact collective, such as an all-reduce or a gather. Without segments, it is a barrier.
 * segments: copied. dtype and reduction: 0 to move bytes. */
GF_API gf_code gf_exchange(gf_comm *comm, const gf_segment *segments, size_t n, gf_dtype dtype,
                           gf_reduction reduction, const gf_call *call, gf_collective **collective,
                           gf_error *error);

/* Waits until the collective is complete, and returns its code. If `wait_ms` is over first, returns
 * GF_CLIENT_PENDING, and the collective continues. 0: does not wait. Can be called again, by any
 * thread, and after gf_comm_destroy(). */
GF_API gf_code gf_collective_wait(gf_collective *collective, uint32_t wait_ms, gf_error *error);

/* Waits until the collective is complete, and frees it. NULL is allowed. */
GF_API void gf_collective_free(gf_collective *collective);

/* -- The key-value store of a job ---------------------------------------------------------------
 *
 * A part with GF_IN_MEMORY can have keys, which end with the part. They are for short messages: the
 * ranks of a communicator tell each other who has left, and why.
 *
 * GF_NOT_FOUND: there is no such job or part. Neither call creates one. */

typedef struct gf_key_args {
    size_t size;         /* sizeof(gf_key_args) */
    const char *job;     /* copied */
    const gf_part *part; /* copied; NULL: the job's only part */
    const char *key;     /* copied; up to 1,024 bytes of UTF-8 */
    uint32_t timeout_ms;
    uint64_t job_id; /* gf_job.id of the part; 0: whichever job has the name */
} gf_key_args;

/* Sets a key. value: copied; NULL: deletes the key. if_absent: an existing value stays. Otherwise
 * the last put wins, which can be one that the library repeats after a lost connection.
 * GF_TOO_LARGE: the value has more than 1,024 bytes. GF_RESOURCE_EXHAUSTED: the keys of the part
 * have 12 MiB, or the server lacks memory. */
GF_API gf_code gf_put(gf_client *client, const gf_key_args *args, const char *value, bool if_absent,
                      gf_error *error);

typedef struct gf_key {
    const char *key;
    const char *value;
} gf_key;

/* Everything that this structure points to is valid until gf_keys_free(). */
typedef struct gf_keys {
    const gf_key *list; /* in the order of their puts */
    size_t n;
} gf_keys;

/* Reads the keys that begin with args->key, or all for NULL. keys: the caller's until
 * gf_keys_free(). */
GF_API gf_code gf_read(gf_client *client, const gf_key_args *args, gf_keys **keys, gf_error *error);
GF_API void gf_keys_free(gf_keys *keys); /* NULL is allowed */

#ifdef __cplusplus
}
#endif

#endif
