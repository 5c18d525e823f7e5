/* Translates the core's replies into responses of the wire. */
#pragma once

#include "base/arena.h"
#include "core/core.h"
#include "proto/header.h"

/* A response, packed with gradfold__v1__response__pack(). Lists are in an arena. */
struct encoded {
    Gradfold__V1__Response response;
    Gradfold__V1__Status status;
    union {
        Gradfold__V1__HelloResult hello;
        Gradfold__V1__CreateJobResult create_job;
        Gradfold__V1__DescribeJobResult describe_job;
        Gradfold__V1__ListJobsResult list_jobs;
        Gradfold__V1__DeleteJobResult delete_job;
        Gradfold__V1__PushResult push;
        Gradfold__V1__PullResult pull;
        Gradfold__V1__CloseRoundResult close_round;
        Gradfold__V1__PutResult put;
        Gradfold__V1__ReadResult read;
        Gradfold__V1__ClaimResult claim;
        Gradfold__V1__SaveResult save;
        Gradfold__V1__LoadResult load;
        Gradfold__V1__HealthCheckResult health_check;
        Gradfold__V1__AddBufferResult add_buffer;
        Gradfold__V1__DropBufferResult drop_buffer;
        Gradfold__V1__EndViewResult end_view;
        Gradfold__V1__KeepAliveResult keep_alive;
        Gradfold__V1__GoodbyeResult goodbye;
        Gradfold__V1__Heartbeat heartbeat;
    };
};

/* What a reply says about the segment in which the client reads the sums in place. */
struct view_reply {
    const struct segment *segment;
    int fd;                  /* sent along with the reply; NO_DESCRIPTOR: the client has it */
    const uint64_t *retired; /* segments that the client can unmap */
    size_t n_retired;
};

/* Encodes a reply of the core. *to borrows from everything that is passed, so it must be packed at
 * once. view NULL: the sums of a pull follow as a body of *body_bytes. The reply to a DescribeJob
 * has no nodes yet.
 * CODE_RESOURCE_EXHAUSTED: the response does not fit into the arena. */
MUST_USE enum code encode_reply(struct arena *arena, const struct core *core,
                                const struct reply *reply, const struct view_reply *view,
                                struct encoded *to, uint64_t *body_bytes, struct error *error);

/* Adds the nodes to the reply to a DescribeJob. What can change in a node is atomic, so this needs
 * a reference to the job, but not the core's mutex. False: the arena is full. */
MUST_USE bool encode_nodes(struct arena *arena, const struct part *part,
                           struct encoded *description);

/* Encodes a response without a result. *to borrows the message. */
void encode_status(struct encoded *to, uint64_t request_id, enum code code, const char *message);

/* Encodes the empty result of a Hello, AddBuffer, DropBuffer or EndView. */
void encode_done(struct encoded *to, uint64_t request_id, Gradfold__V1__Request__OpCase request);

/* Encodes a response that belongs to no request, and shows that the connection works.
 * stall_reason: borrowed until the response is packed; NULL: none. */
void encode_heartbeat(struct encoded *to, const char *stall_reason, bool has_advanced);
