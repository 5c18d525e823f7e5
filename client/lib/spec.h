/* The specs that clients build, and the jobs that servers describe. */
#pragma once

#include "gradfold/job.h"
#include "proto/header.h"

struct gf_spec {
    Gradfold__V1__JobSpec message; /* owns all that it points to */
    size_t capacity;               /* nodes that message.nodes has room for */
    gf_error first_error;          /* the first error, which gf_job_create() returns */
};

/* Newer servers can send constants of an enum that this version does not know. Returns
 * GF_CLIENT_PROTOCOL for these. what: for the message. */
gf_code constant_check(const ProtobufCEnumDescriptor *type, int value, const char *what,
                       gf_error *error);

/* Moves a status out of an unpacked answer. *job is set on success only. Returns GF_CLIENT_PROTOCOL
 * if the status is incomplete, or has constants that this version does not know. */
gf_code job_take_status(Gradfold__V1__JobStatus **from, gf_job **job, gf_error *error);
