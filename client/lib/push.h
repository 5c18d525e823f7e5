/* A push request. It keeps a copy of its arguments, and borrows the tensors. */
#pragma once

#include "lib/client.h"

struct push_options {
    bool learns_id;         /* the handle remembers the job that answers */
    bool is_paired;         /* a pull of the same round follows, so the reply may be delayed */
    bool is_of_program;     /* the push promises a goodbye, and says if it lacks a weight */
    bool is_initial;        /* the tensors are initial weights, and belong to no round */
    bool is_for_share;      /* of a spread job */
    uint64_t first_element; /* with is_initial: where the first tensor begins in its node */
    /* For the elastic loop. The messages are copied. NULL: none. */
    struct link *link; /* in place of the link that the name of the job gives */
    const Gradfold__V1__PartialSum *partial_sum;
    const Gradfold__V1__Blob *blob;
};

/* Checks what needs no knowledge of the job. Sets *n_dimensions to that of all shapes together. */
gf_code push_check(const gf_push_args *args, size_t *n_dimensions, gf_error *error);

/* Makes a request that is not submitted yet. *request is set on success only. */
gf_code push_request_new(gf_client *client, const gf_push_args *args, struct push_options options,
                         struct request **request, gf_error *error);

/* The bytes that push_copy_to() would copy. 0: the tensors lie in buffers already. */
uint64_t push_bytes_to_share(const struct request *request);

/* Copies the tensors to the buffer, and sends them from there. Call it before the submission. */
void push_copy_to(struct request *request, gf_buffer *buffer);

/* Like push_copy_to(), for ordinary memory of the request. */
gf_code push_keep_copy(struct request *request, gf_error *error);

/* The arguments of the push, without its tensors. */
const Gradfold__V1__Push *push_message(const struct request *request);

/* The texts belong to the request. */
struct job_address push_address(const struct request *request);

/* The library has chosen the sequence, so the program does not know it. */
bool push_has_drawn_sequence(const struct request *request);

/* What a repetition must share with the first copy of a push. */
struct push_identity {
    uint64_t sequence;
    uint64_t earliest_round; /* see the message Push */
    bool was_sent;           /* false: the server has no copy, and `earliest_round` is not set */
};

struct push_identity push_identity(const struct request *request);

/* Makes the request a repetition of that push. Call it before the submission. */
void push_repeat(struct request *request, struct push_identity identity);

/* Makes the requests the shares of one push: they get one sequence, and one hash of their content.
 * Call it before the submission, and free them together. */
void push_join_shares(struct request *const *requests, size_t n);

/* A nonzero hash of the tensors, the weight and the rates. */
uint64_t push_hash_content(const struct request *request);

/* The id of the job that the push names. 0: none. */
uint64_t push_job_id(const struct request *request);

/* Names the earlier pushes that must have counted. Takes the array, which malloc() has made. Call it
 * before the submission. */
void push_set_after(struct request *request, uint64_t *sequences, size_t n);

/* These add numbers for status reports to a push that is not submitted yet. */
void push_report_version(struct request *request, uint64_t pulled_version);
void push_report_wait(struct request *request, uint64_t waited_ms);

void push_result(const struct request *request, gf_push_result *result);
