/* The pushes of a worker's partial sums. They travel in the order of their submission, while the
 * program computes. */
#pragma once

#include "elastic/job/times.h"
#include "elastic/servers/placement.h"
#include "elastic/step/local_sum.h"

enum {
    UPLOADS = 2 /* one assignment travels while the next is added */
};

/* Micro-batches of a step that one worker adds and pushes together. */
struct assignment {
    uint32_t first;
    uint32_t microbatches;
};

/* The pushes of one assignment. */
struct upload {
    struct upload_push {
        gf_op *op;
        uint64_t bytes;
        size_t shard;
    } * pushes;
    size_t n_pushes;
    size_t n_ended; /* the upload is over if that is n_pushes */
    size_t capacity;
    uint64_t step;
    struct assignment assignment;
    struct component_memory *chunks; /* the memory of each chunk of an assignment */
    struct assignment_weights weights;
    uint64_t begun_ms;
    uint64_t answered_ms;           /* when the last answer came */
    uint64_t shard_ms[SERVERS_MAX]; /* how long each shard server has taken to answer */
    enum {
        COMMIT_MARKER_NONE,
        COMMIT_MARKER_DUE, /* when all pushes are accepted: see elastic/servers/placement.h */
        COMMIT_MARKER_PUSHED
    } commit_marker;
    bool is_withdrawn; /* the pushes that were not sent yet are cancelled */
    bool is_cut;       /* a push was cancelled or refused */
};

struct uploads {
    struct upload all[UPLOADS];
    const struct layout *layout;
    uint32_t n_chunks;
    struct recent_times assignment_times; /* for sending the sum of an assignment */
    struct recent_times
        whole_times;   /* also of assignments whose answers came after the end of the step */
    uint64_t ended_ms; /* when the last upload ended */

    /* Counted since the worker last had nothing to send. */
    uint64_t sending_since_ms;
    uint64_t answered_bytes;
    uint64_t unanswered_bytes;
    double ms_per_byte; /* measured in the previous uploads; 0: unknown */
};

/* Returns false without memory. Call uploads_free() in any case. */
bool uploads_init(struct uploads *uploads, const struct layout *layout);
void uploads_free(struct uploads *uploads);

static inline bool upload_is_running(const struct upload *upload)
{
    return upload->n_ended < upload->n_pushes;
}

static inline bool uploads_are_running(const struct uploads *uploads)
{
    _Static_assert(UPLOADS == 2, "all are named here");
    return upload_is_running(&uploads->all[0]) || upload_is_running(&uploads->all[1]);
}

/* Returns the memory of all uploads whose pushes have ended to the sum. */
void uploads_recycle(struct uploads *uploads, struct local_sum *sum);

/* The push that ends the upload. NULL: it is not running. */
gf_op *upload_last_op(const struct upload *upload);

/* Begins the upload of an assignment. Waits if UPLOADS are running. NULL: see the failure. */
struct upload *uploads_begin_assignment(struct loop_job *job, struct uploads *uploads,
                                        uint64_t step, struct assignment assignment);

/* Adds the push of the components that `sum` has, which are those of this chunk. Changes their nodes to
 * those of the shard server. factor: how often they are added */
bool upload_push_chunk(struct loop_job *job, struct uploads *uploads, struct upload *upload,
                       uint32_t chunk, struct local_sum *sum, uint32_t factor);

/* Pushes the begin marker of an assignment: see elastic/servers/placement.h. */
bool uploads_push_begin_marker(struct loop_job *job, const struct uploads *uploads, uint64_t step,
                               struct assignment assignment, gf_op **op);

/* Tells all shard servers that the worker keeps the mean of a whole step, and waits. If that succeeds,
 * no other worker can get a mean of this step from the placement. loss: its mean; NULL: none */
bool uploads_push_kept_step(struct loop_job *job, const struct uploads *uploads, uint64_t step,
                            struct assignment_weights weights, const double *loss);

/* Processes the answers that have arrived. */
bool uploads_collect(struct loop_job *job, struct uploads *uploads);

/* Waits for all answers, and processes them. */
bool uploads_wait(struct loop_job *job, struct uploads *uploads);

void uploads_cancel(struct uploads *uploads);

/* The step is over: cancels all pushes that are not sent yet. */
void uploads_withdraw(struct uploads *uploads);

/* How long the worker has been sending: at least 1, or 0 if it is not. */
uint32_t uploads_sending_ms(const struct uploads *uploads);

/* How long the worker will still be sending. */
uint32_t uploads_backlog_ms(const struct uploads *uploads);
