/* What a handle knows of a spread job. docs/design/spread.md has the rules. */
#pragma once

#include "lib/client.h"
#include "lib/spread_layout.h"

struct spread_job {
    atomic_uint references; /* from the handle, and from operations, which may outlive it */
    struct spread_layout layout;
    uint64_t ids[SERVERS_MAX]; /* of the shares; the first one is gf_job.id */
    bool is_mean;
    bool rejects_non_finite;
    /* 1 + the round of a GF_CONFLICT that the program has seen; 0: none. */
    _Atomic uint64_t after_conflict;

    /* The handle's lock guards these fields. */
    uint64_t open_round;             /* this round has begun on all servers */
    struct own_rounds own;           /* without `conflict` */
    struct list pushes;              /* the operations whose push is in flight */
    uint32_t flying;                 /* pieces that the last push needed to cover the round trip */
    uint64_t waited_ms[SERVERS_MAX]; /* the longest wait for each share since its last report */

    struct held_export *export; /* belongs to the one thread that calls gf_pull_piece(); or NULL */

    char name[];
};

/* The part that is a share. */
static inline gf_part spread_part(uint32_t share)
{
    return (gf_part){.name = "", .number = share};
}

static inline struct link *spread_link(gf_client *client, const char *job, uint32_t share)
{
    const gf_part part = spread_part(share);
    return client_link(client, job, &part);
}

/* A server cannot see a delay in front of itself, so the handle measures its waits and reports them
 * with its pushes. Note only requests that do not wait for other workers. Hold the lock. */
void spread_job_note_wait(struct spread_job *job, uint32_t share, uint64_t since_ms);
uint64_t spread_job_take_wait(struct spread_job *job, uint32_t share);

/* NULL is allowed. */
void spread_job_release(struct spread_job *job);

/* job_id: as in gf_push_args. GF_NOT_FOUND: it is that of a deleted job. */
gf_code spread_job_check_id(const struct spread_job *job, uint64_t job_id, gf_error *error);
