/* Memory of the server that this process reads in place.
 *
 *   1. An answer brings the descriptor of a segment, which is mapped. Later answers name it by id.
 *   2. If the sums of an answer lie in a segment, they are pinned. Until the pin ends, the server
 *      does not reuse the memory. The caller may write to the memory: other processes do not see
 *      that.
 *   3. view_pin_end() sends EndView. That request is made with the pin, so it can always be sent.
 *      Releasing the last pin of a segment discards the caller's writes, which would hide later
 *      sums.
 *   4. The server retires a segment. Its mapping stays until the last pin of it ends.
 *
 * When the connection is lost, the server ends all its pins, and the client sends no EndView. */
#pragma once

#include "base/mapping.h"
#include "link/no_inherit.h"
#include "link/request.h"

enum {
    SEGMENTS_MAX = 4096, /* limit of mapped segments; a correct server has only a few */
    /* Limit of unanswered EndView requests; a correct server pins 64 views at a time. */
    ENDS_MAX = 4096,
    /* EndView is sent with the next request, unless the delay would keep much memory pinned. */
    DELAYED_END_BYTES_MAX = 8 << 20,
    DELAYED_ENDS_MAX = 2
};

struct segments {
    struct list known;
    unsigned n;
    unsigned n_ends; /* EndView requests that have no answer yet */
};

struct view_pin {
    struct request end; /* EndView; first, so that freeing the request frees the pin */
    uint64_t epoch;     /* link.epoch of the connection that got the pin */
    struct mapping *segment;
    struct no_inherit region; /* the mapping of the segment, which may outlast the connection */
};

/* Handles an answer without an error. If its sums lie in a segment, sets link->view_pin.
 * GF_CLIENT_PROTOCOL: the answer is invalid. GF_CLIENT_SYSTEM: there is no memory or descriptor.
 * Then the connection must be closed, because the server counts the pin. */
gf_code view_pin_receive(struct link *link, const Gradfold__V1__Response *response,
                         gf_error *error);

/* Gives the pin of the current answer to the caller. NULL: there is none. */
struct view_pin *view_pin_take(struct link *link);

/* Ends a pin, whose memory must not be read any more. link: NULL if the handle is closed. Returns
 * true if EndView was queued, and should be sent at once. */
bool view_pin_end(struct link *link, struct view_pin *pin);

/* Removes all segments, because the connection is closed. */
void segments_forget(struct segments *segments);
