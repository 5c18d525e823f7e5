/* Translates a request of the wire into an event of the core. */
#pragma once

#include "base/arena.h"
#include "core/core.h"
#include "gradfold.pb-c.h"
#include "wire/buffers.h"

struct decoded {
    struct event event; /* points into this structure; the caller sets the peer */
    union {
        struct part_spec spec;
        struct push_offer push;
        struct pull_offer pull;
        struct close_offer close;
        struct put_offer put;
        struct claim_offer claim;
        struct save_offer save;
        struct health_check health_check;
    };
};

/* Fills *to, which must not be moved afterwards. *to borrows from the message, the arena and the
 * buffers. buffers NULL: the connection cannot share memory. The core checks the values: absent
 * strings are "" and absent numbers are 0, except where the schema has a default.
 * CODE_INVALID_ARGUMENT: the request has no known operation, or only some tensors of a push are in
 * buffers. CODE_RESOURCE_EXHAUSTED: the arena is full. */
MUST_USE enum code decode_request(struct arena *arena, const Gradfold__V1__Request *message,
                                  uint64_t body_bytes, const struct buffers *buffers,
                                  struct decoded *to, struct error *error);
