/* What all parts of an elastic loop have in common: the job, the first error, and waits without a limit.
 *
 * A function of this folder that returns false has set `failure`, unless it says otherwise. */
#pragma once

#include <inttypes.h>

#include "elastic/job/tombstone_list.h"
#include "gradfold/elastic.h"
#include "lib/call.h"

#define CHECKPOINT_PART "checkpoint" /* the part of the job that has its checkpoints */

/* Ends an error about a program that does not fit its job. */
#define LOOP_OTHER_JOB_ADVICE "Give all workers the same program, or choose a different job name"

/* Ends an error about a difference. Takes the step. */
#define LOOP_OVERRIDE_ADVICE "To accept the difference once, set GRADFOLD_CONTINUE_ANYWAY=%" PRIu64

/* Lines that a loop logs only once. */
enum log_topic {
    TOPIC_LONG_STEP = 1 << 0,
    TOPIC_OTHER_GRADIENT = 1 << 1,
    TOPIC_OTHER_STATE = 1 << 2,
    TOPIC_DIVERGENCE = 1 << 3, /* like TOPIC_OTHER_STATE, for a difference that is rounding */
    TOPIC_BEHIND = 1 << 4,
    TOPIC_ROUNDING = 1 << 5,
    TOPIC_SKIPS = 1 << 6,
    TOPIC_NON_FINITE = 1 << 7,
    TOPIC_NO_DISK = 1 << 8,
    TOPIC_NO_SERVER = 1 << 9,
    TOPIC_REFUSED = 1 << 10,
    TOPIC_NO_RUN = 1 << 11,
    TOPIC_NO_STATE = 1 << 12,
    TOPIC_LOST_JOB = 1 << 13,
    TOPIC_OTHER_RUN = 1 << 14,
    TOPIC_FULL_FOLDER = 1 << 15,
    TOPIC_DELETION = 1 << 16,
    TOPIC_NO_FILE = 1 << 17,
    TOPIC_REMEDIES = 1 << 18,
    TOPIC_BALANCER = 1 << 19,
    TOPIC_HOST_MEMORY = 1 << 20,
    TOPIC_NEXT_CHECKPOINT = 1 << 21,
    TOPIC_PROXY_LOGIN = 1 << 22,
    /* These topics are logged again in the next outage. */
    TOPICS_OF_OUTAGE =
        TOPIC_NO_SERVER | TOPIC_REFUSED | TOPIC_NO_RUN | TOPIC_NO_STATE | TOPIC_LOST_JOB
};

/* Why a loop has failed. elastic/state/recovery.h recovers from the last two. */
enum cause {
    CAUSE_FINAL,
    CAUSE_LEAVE,  /* a worker that leaves has given up a wait, which is no error of the loop */
    CAUSE_LOSS,   /* a server, or something that it had, is gone */
    CAUSE_REFUSAL /* a server refuses a request, for example for lack of memory */
};

/* Identifies a state within its run. */
struct position {
    uint64_t step;    /* the number of steps in the state */
    uint64_t lineage; /* the placement that made the last mean; 0: the run began with the state */
};

/* Describes a checkpoint: see the message CheckpointHead. */
struct checkpoint_head {
    bool exists;
    struct position position;
    uint64_t hash;
    uint64_t non_finite;
    bool is_finish; /* gf_loop_finish() has ended the job with this checkpoint */
    bool is_result; /* `is_finish`, or the job has done its planned steps */
    bool has_witness;
};

enum {
    WITNESS_BYTES = 2048 /* with the final 0; the protocol allows no more */
};

/* The witness of a state, as it travels: see elastic/state/witness.h. */
struct state_witness {
    uint64_t step;
    uint64_t hash;
    char text[WITNESS_BYTES]; /* "": there is none */
};

static inline bool state_witness_is_of(const struct state_witness *witness, uint64_t step,
                                       uint64_t hash)
{
    return witness->text[0] != '\0' && witness->step == step && witness->hash == hash;
}

/* A text that is NULL or too long gives no witness. */
void state_witness_set(struct state_witness *witness, uint64_t step, uint64_t hash,
                       const char *text);

/* message: NULL if there is no checkpoint. */
struct checkpoint_head checkpoint_head_of(const Gradfold__V1__CheckpointHead *message);

struct loop_job {
    char *name;
    Gradfold__V1__ElasticSpec spec;
    gf_client *given;  /* has the addresses and options; its gf_shutdown() ends the waits */
    gf_client *client; /* has the loop's own links; NULL: the loop is disconnected */
    struct server_list *servers; /* see elastic/servers/server_list.h */
    struct link *control;        /* to servers.target, for claims */
    struct link *data;           /* to servers.target, for checkpoints */
    unsigned n_io_threads;       /* that carry the chunks; 0: the thread that waits does so */
    struct placement
        *placement; /* see elastic/servers/placement.h; NULL: the caller is no worker */
    /* Is called during each wait, and ends it by a failure. NULL: nothing is watched. */
    bool (*watch)(struct loop_job *job);
    atomic_bool wants_to_leave; /* set by gf_loop_leave(), also from a signal handler */
    bool waits_forever;         /* false: calls have the timeout of the client */

    uint64_t run;   /* 0: no server knows a run of the job */
    uint64_t id;    /* the job_id of requests: `run`, or the run that the worker is beginning */
    bool has_state; /* the worker has loaded a state of `run`, which is at `position` */
    struct position position;
    uint64_t saved_step; /* the newest checkpoint of `run` that the worker has heard of */
    struct tombstone_list tombstones;
    struct state_witness witness; /* the last one that the worker has loaded or computed */
    uint64_t accepted_step;       /* GRADFOLD_CONTINUE_ANYWAY; UINT64_MAX: it is not set */

    /* What claims and joins need to know of the checkpoint folder: see elastic/state/folder.h. */
    struct {
        bool exists;
        bool may_have_run; /* the folder has files, which the worker has not read yet */
        uint64_t step;     /* of the newest file that the worker knows; 0: there is none */
        time_t written;    /* when that file was written */
        uint16_t group;    /* see folder_file.group */
        uint32_t write_ms; /* for the next claim: the duration of a write; 0: there was none */
        uint64_t paused_until_ms; /* after a failed write, the worker takes no ORDER_WRITE */
    } folder;

    gf_error failure;
    enum cause cause; /* of `failure` */
    void (*log)(void *context, bool is_warning, const char *line);
    bool (*accepts_settings)(void *context, const char *of_job); /* see gf_loop_args */
    char *adopted_settings; /* owns spec.settings; NULL: those are still the program's own */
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

/* A job keeps the settings with which it began. Returns true if they differ from job.spec's and the
 * program accepts them, and job.spec then has them. of_job: NULL is allowed */
bool loop_adopt_settings(struct loop_job *job, const char *of_job);

/* Fails with CAUSE_LOSS. */
bool loop_fail_as_loss(struct loop_job *job, const char *why);

/* Fails with CAUSE_LEAVE if the worker wants to leave. Call it when a wait has no end in sight. */
bool loop_keep_waiting(struct loop_job *job);

void loop_forget_failure(struct loop_job *job);

void loop_log(struct loop_job *job, bool is_warning, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* True the first time for each topic. */
bool loop_log_once(struct loop_job *job, enum log_topic topic);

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

#define WANT(name)  GRADFOLD__V1__WANT__WANT_##name
#define ORDER(name) GRADFOLD__V1__ORDER__ORDER_##name
