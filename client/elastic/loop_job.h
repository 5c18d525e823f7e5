/* What all parts of an elastic loop have in common: the job, the first error, and waits without a limit.
 *
 * A function of this folder that returns false has set `failure`, unless it says otherwise. */
#pragma once

#include "gradfold/elastic.h"
#include "lib/call.h"

#define CHECKPOINT_PART "checkpoint" /* the part of the job that has its checkpoints */

/* Ends an error about a program that does not fit its job. */
#define LOOP_OTHER_JOB_ADVICE "Give all workers the same program, or take another name for the job"

/* Lines that a loop says only once. */
enum log_topic {
    TOPIC_NO_SERVER = 1, /* once for each outage */
    TOPIC_LONG_STEP = 2,
    TOPIC_OTHER_GRADIENT = 4,
    TOPIC_OTHER_STATE = 8,
    TOPIC_BEHIND = 16,
    TOPIC_ROUNDING = 32,
    TOPIC_SKIPS = 64,
    TOPIC_NON_FINITE = 128,
    TOPIC_DIVERGENCE = 256,   /* like TOPIC_OTHER_STATE, for a difference that is rounding */
    TOPIC_REFUSED = 512,      /* once for each outage */
    TOPIC_RESEED = 1024,      /* once for each outage */
    TOPIC_LOST_SERVER = 2048, /* once for each outage */
    TOPIC_UNRESPONSIVE_SERVER = 4096,
};

enum {
    TOMBSTONES_MAX = 8
};

/* Why a loop has failed. recover() in loop.c can take back the last two. */
enum cause {
    CAUSE_FINAL,
    CAUSE_LOSS,   /* the server lacks the job, or some of its steps */
    CAUSE_REFUSAL /* the server refuses the worker, or something else answers in its place */
};

struct loop_job {
    gf_client *client;
    gf_client *given;     /* the program's handle, whose gf_shutdown() ends the waits; NULL: none */
    struct link *data;    /* to the coordinator, for tensors */
    struct link *control; /* to the coordinator, for claims */
    struct server_list *servers; /* see elastic/servers.h */
    struct placement *placement; /* see elastic/placement.h; NULL: the caller is no worker */
    /* Is called during each wait, and ends it by a failure. NULL: nothing is watched. */
    bool (*watch)(struct loop_job *job);
    char *name;
    uint64_t id;  /* of the part with the checkpoints; all requests carry it */
    uint64_t run; /* the id that the job had when the worker loaded its state; 0: it has none yet */
    uint64_t step; /* the number of steps in the worker's state */
    uint32_t checkpoint_every;
    uint64_t tombstones[TOMBSTONES_MAX]; /* of jobs with this name, the newest first */
    size_t n_tombstones;
    bool waits_forever; /* false: calls have the timeout of the client */
    gf_error failure;
    enum cause cause; /* of `failure` */
    void (*log)(void *context, bool is_warning, const char *line);
    void *context;
    unsigned logged; /* enum log_topic */
};

/* Keeps the first error. Returns false. */
bool loop_fail(struct loop_job *job, gf_code code, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Like loop_fail(), with the error of a call. */
bool loop_fail_with(struct loop_job *job, const gf_error *error);

/* Like loop_fail_with(), for a request about a job that the loop has joined. Sets the cause. */
bool loop_fail_in_job(struct loop_job *job, const gf_error *error);

enum cause loop_cause_of(gf_code code);

bool loop_fail_for_memory(struct loop_job *job);
bool loop_fail_as_deleted(struct loop_job *job);

void loop_log(struct loop_job *job, bool is_warning, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* True the first time for each topic. */
bool loop_log_once(struct loop_job *job, enum log_topic topic);

/* Warns once if the server is away, or has told why requests must wait. Call it after a long wait. */
void loop_log_if_stalled(struct loop_job *job);

/* Waits. Fails if that is interrupted. */
bool loop_pause(struct loop_job *job, uint32_t ms);

/* The timeout of operations for loop_wait(). */
uint32_t loop_timeout_ms(const struct loop_job *job);

/* Waits until one of the operations is complete, or until until_ms. NULLs are skipped. Fails
 * only by `watch`. */
bool loop_wait_any(struct loop_job *job, gf_op *const *ops, size_t n, uint64_t until_ms);

/* Like loop_wait_any(), for at most a moment. Returns false, without a failure, if that is over. */
bool loop_wait_unwatched(struct loop_job *job, gf_op *const *ops, size_t n, uint32_t ms);

/* Waits for an operation whose submission has returned `submitted`, and returns its code. If
 * `watch` has failed, that is the code, and the operation is not complete. */
gf_code loop_wait(struct loop_job *job, gf_code submitted, gf_op *op, gf_error *error);

/* Submits a request about the job: see call_submit(). It gets job.id, unless it has an id. Sets no
 * `failure`. */
gf_code loop_submit(struct loop_job *job, struct link *link, Gradfold__V1__Request *message,
                    gf_op **op, gf_error *error);

/* Like loop_submit(), and waits. Free *op after every code. */
gf_code loop_call(struct loop_job *job, struct link *link, Gradfold__V1__Request *message,
                  gf_op **op, gf_error *error);

/* Sets an optional field of a message. */
#define SET(message, name, value) ((message)->has_##name = true, (message)->name = (value))

/* Makes a message the operation of a request. */
#define REQUEST(member, MEMBER, message)                                                           \
    (&(Gradfold__V1__Request){.base = PROTOBUF_C_MESSAGE_INIT(&gradfold__v1__request__descriptor), \
                              .op_case = GRADFOLD__V1__REQUEST__OP_##MEMBER,                       \
                              .member = (message)})
