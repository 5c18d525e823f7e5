/* A pull request: gradients are received directly into the caller's memory, or read in a view. */
#pragma once

#include "base/dtype.h"
#include "lib/client.h"

struct pull_options {
    bool learns_id; /* the handle remembers the job that answers */
    /* The caller pushes to the round, so further rounds will follow. Only then is it worth mapping
     * memory of the server for sums that are copied. */
    bool is_paired;
    bool is_for_share; /* of a spread job */
    bool is_chunk; /* the sums are a chunk of a collective: they use shared memory from 32 KiB */
    /* For the elastic loop. The message is copied. NULL: none. */
    struct link *link; /* in place of the link that the name of the job gives */
    const Gradfold__V1__Blob *blob;
    const Gradfold__V1__Piece *piece; /* for an export; copied. NULL: none */
};

/* Checks what needs no knowledge of the job. */
gf_code pull_check(const gf_pull_args *args, gf_error *error);

/* GF_CLIENT_BUFFER: the memory does not fit a sum with this dtype, shape and size. */
gf_code pull_check_memory(const gf_gradient *memory, enum dtype dtype, const uint64_t *shape,
                          size_t ndim, uint64_t bytes, gf_error *error);

/* Makes a request that is not submitted yet. *request is set on success only. */
gf_code pull_request_new(gf_client *client, const gf_pull_args *args, struct pull_options options,
                         struct request **request, gf_error *error);

/* The texts belong to the request. */
struct job_address pull_address(struct request *request);

/* Sets the message OwnPush. Call it before the submission. */
void pull_set_own_push(struct request *request, uint64_t round, uint32_t worker, bool has_conflict);

/* Has the request begun to write sums to the caller's memory? Always false for the pulls of elastic
 * loops and collectives, whose errors say nothing about memory. */
bool pull_has_written(const struct request *request);

/* Adds to the error of a failed pull that it has written to the caller's memory. NULL is allowed. */
void pull_report_written(gf_error *error);

/* The round that a successful pull has given. */
uint64_t pull_round(struct request *request);

/* Returns the result of a successful pull. The first call gives the view to the caller. */
void pull_take_result(struct request *request, gf_pull_result *result);
