/* The specs that clients build, and the jobs that servers describe. */
#pragma once

#include "gradfold/job.h"
#include "proto/header.h"

struct spec_message {
    Gradfold__V1__JobSpec message; /* borrows the names and shapes of its gf_job_args */
    Gradfold__V1__Optimizer optimizer;
    struct node_message *nodes; /* the array that message.nodes points into */
};

/* Call spec_message_free() also after an error. */
gf_code spec_message_init(struct spec_message *spec, const gf_job_args *args, gf_error *error);
void spec_message_free(struct spec_message *spec);

/* Does the spec use something that only a server with HelloResult.takes_optimizers knows? */
bool spec_needs_optimizers(const Gradfold__V1__JobSpec *spec);

/* The shape of the tensor has been checked. */
static inline uint64_t tensor_elements(const gf_tensor *tensor)
{
    uint64_t elements = 1;
    for (size_t i = 0; i < tensor->ndim; i++)
        elements *= tensor->shape[i];
    return elements;
}

/* Is this initial tensor the ids of a table with raw ids, and not its rows? */
bool spec_is_initial_ids(const gf_job_args *args, const gf_tensor *tensor);

/* Newer servers can send constants of an enum that this version does not know. Returns
 * GF_CLIENT_PROTOCOL for these. what: for the message. */
gf_code constant_check(const ProtobufCEnumDescriptor *type, int value, const char *what,
                       gf_error *error);

/* Moves a status out of an unpacked answer. *job is set on success only. Returns GF_CLIENT_PROTOCOL
 * if the status is incomplete, or has constants that this version does not know. */
gf_code job_take_status(Gradfold__V1__JobStatus **from, gf_job **job, gf_error *error);
