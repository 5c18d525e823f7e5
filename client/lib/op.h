/* An operation stands for the requests of one call.
 *
 *   1. op_new(), and its requests are made.
 *   2. op_submit_or_free() queues them. From now on, a thread needs the lock to use the operation.
 *   3. Each request ends once (op_part_ended()). If a push fails, its pull fails too.
 *   4. After the last request, the operation is complete. Only its owner uses it: no lock is
 *      needed. */
#pragma once

#include "gradfold/communicator.h"
#include "lib/client.h"

struct gf_op;

/* What a layer above learns of an operation. The first three functions run with the lock. */
struct op_watcher {
    /* Before the requests are submitted. An error ends the submission. */
    gf_code (*begin)(struct gf_op *op, bool background, gf_error *error);
    void (*push_ended)(struct gf_op *op);   /* may change the outcome of the push */
    void (*ended)(struct gf_op *op);        /* all requests have ended; may change their outcome */
    void (*outcome_read)(struct gf_op *op); /* the handle may be closed */
    void (*free)(struct gf_op *op);         /* the handle may be closed */
};

/* An operation that makes its requests itself. The first two functions run with the lock. */
struct op_plan {
    void (*start)(struct gf_op *op); /* op_complete() is called once, now or later */
    void (*cancel)(struct gf_op *op, const gf_error *reason); /* completes the operation */
    gf_code (*outcome)(const struct gf_op *op, gf_error *error);
    /* Like gf_op_push_result() and gf_op_pull_result(), for a complete operation. */
    bool (*push_result)(const struct gf_op *op, gf_push_result *result);
    bool (*pull_result)(struct gf_op *op, gf_pull_result *result);
    void (*free)(struct gf_op *op); /* the handle may be closed */
};

struct gf_op {
    gf_client *client;    /* must not be used once `complete` is set: it may be closed */
    atomic_bool complete; /* once it is set, the library does not touch the operation */
    unsigned in_flight;   /* requests that have not ended */
    uint64_t ended_ms;    /* when the last request ended, by clock_now_ms() */
    struct request *push;
    struct request *pull;
    struct spare *spare;                /* has the tensors of the push; NULL: none */
    struct lent_ranges *lent;           /* the bytes of buffers that the push reads; NULL: none */
    struct request *other;              /* the request of a call without tensors */
    const struct op_watcher *watcher;   /* NULL: none */
    void *watched;                      /* belongs to the watcher */
    struct failed_push *_Atomic failed; /* likewise */
    const struct op_plan *plan;         /* in place of the requests above; NULL: none */
    void *planned;                      /* belongs to the plan */
};

/* The owner may free the operation at once. Hold the lock. */
void op_complete(struct gf_op *op);

/* Returns an operation without requests, or NULL without memory. */
struct gf_op *op_new(gf_client *client);

/* Submits `made` if `code` is GF_OK, and sets *op to it. Frees it after a failure.
 * Unless `code` is GF_OK, `made` may be NULL.
 * background: the caller does not wait at once, so the background thread may have to drive. */
gf_code op_submit_or_free(gf_op *made, gf_code code, bool background, gf_op **op, gf_error *error);

/* Sends the one request of a blocking call. The caller waits with gf_op_wait(*op), which owns the
 * request. Call gf_op_free(*op) after every code; *op may be NULL if the code is not GF_OK. */
gf_code op_start(gf_client *client, struct request *request, struct gf_op **op, gf_error *error);

/* Waits like a call, for so long. Returns false if the wait was interrupted. */
bool op_pause(gf_client *client, uint32_t ms);

/* Call it before all requests are cancelled, after which the program may change its buffers: makes
 * the server count the pushes that it holds there. Hold the lock, after event_loop_quiesce(). */
void ops_release_buffers(gf_client *client);

/* Like gf_op_wait(), for a short request that cleans up after a call that may be interrupted. */
gf_code op_wait_uninterrupted(gf_op *op);

/* Cancels a push if none of its bytes are sent. So the connection stays. */
void op_withdraw(struct gf_op *op);

/* These functions start an operation without the background thread. It makes progress while a
 * thread waits for it, or in event_loop_together(). *op is NULL or must be freed, whatever the code
 * is. */
gf_code transfer_start(gf_client *client, const gf_push_args *push, const gf_pull_args *pull,
                       gf_op **op, gf_error *error);
gf_code job_create_start(gf_client *client, const gf_job_args *args, gf_op **op, gf_error *error);
gf_code job_delete_start(gf_client *client, const char *name, const gf_part *part,
                         uint32_t timeout_ms, gf_op **op, gf_error *error);

/* Describes a job of which the handle knows no id. Returns true if it is spread. */
bool job_discover_spread(gf_client *client, const char *name);

/* The two halves of gf_read(). The first sets *op on success, and the second *keys. */
gf_code keys_read_start(gf_client *client, const gf_key_args *args, bool background, gf_op **op,
                        gf_error *error);
gf_code keys_read_wait(gf_op *op, gf_keys **keys, gf_error *error);
