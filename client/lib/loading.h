/* How gf_job_create() brings the initial weights to the server.
 *
 *   1. initial_check() compares the tensors with the nodes, before anything is created.
 *   2. The creator whose CreateJob has made the part sends the tensors in pieces. When the server
 *      has accepted all, a final push ends the loading.
 *   3. All creators repeat CreateJob until the server has stored the weights.
 *
 * What can go wrong:
 *   2  the connection or the server is lost   the server deletes the part, and all begin again
 *   2  a refusal, a timeout or an interrupt   the creator abandons the part, so another can load it
 *   3  the loading does not advance           the call ends after its timeout */
#pragma once

#include "gradfold/pieces.h"
#include "lib/client.h"

/* The state of one gf_job_create(). All fields but the first three begin as 0. */
struct loading {
    gf_client *client;
    const gf_job_args *args;
    const gf_initial_reader *reader; /* NULL: the tensors have their data */
    uint64_t own_id;                 /* the part to which this call has last sent its tensors */
    unsigned attempts;               /* how often it has begun to send them */
    uint64_t seen_id; /* the part, and its loaded bytes, when the loading last advanced */
    uint64_t seen_bytes;
    uint64_t advanced_ms;
    uint32_t pause_ms; /* before the next CreateJob */
};

/* Checks the arguments that are about weights. */
gf_code initial_check(const struct loading *loading, gf_error *error);

/* Waits for the answer to a CreateJob. *loaded_bytes: how much of the initial weights the server
 * has. *job is set on success only. */
gf_code job_await_creation(gf_op *op, gf_job **job, uint64_t *loaded_bytes, gf_error *error);

/* Takes an answer to CreateJob with is_loading. Sends the tensors, or waits a moment. After GF_OK,
 * the caller sends CreateJob again. */
gf_code initial_advance(struct loading *loading, const gf_job *job, uint64_t loaded_bytes,
                        gf_error *error);

/* The waiting of initial_advance(), for a part that this answer has not created. */
gf_code initial_wait(struct loading *loading, const gf_job *job, uint64_t loaded_bytes,
                     gf_error *error);
