/* Memory that a connection on a Unix socket shares with its client: buffers and views. */
#pragma once

#include <uv.h>

#include "gradfold.pb-c.h"
#include "wire/buffers.h"
#include "wire/encode.h"

struct connection;

/* The views of a connection, and the segments that its client has mapped. */
struct views {
    struct view {
        uint64_t id; /* the id of the pull's request */
        struct pull *pull;
    } held[LIMIT_VIEWS];
    unsigned n;
    uint64_t *known; /* ids of the segments whose descriptor the client has */
    size_t n_known;
    size_t capacity; /* number of ids that `known` has room for */
};

struct sharing {
    struct connection *connection;
    struct buffers buffers;
    struct views views;        /* used with the core's mutex held, by all loops */
    uv_work_t work;            /* the thread pool copies a push from buffers into staging */
    bool copying;              /* `work` runs */
    _Atomic bool is_cancelled; /* makes the thread pool end the copy early */
};

/* NULL: there is no memory. */
struct sharing *sharing_new(struct connection *connection);

/* There must be no copy in progress and no view. sharing may be NULL. */
void sharing_free(struct sharing *sharing);

/* The buffers that requests of the connection can name. NULL: it may not share memory, and its
 * pulls are answered with a body. */
const struct buffers *sharing_buffers(const struct connection *connection);

/* Handles AddBuffer, DropBuffer or EndView. Queues the response on success. */
MUST_USE enum code sharing_request(struct connection *connection,
                                   const Gradfold__V1__Request *message, struct error *error);

/* Copies the granted push from its buffers into staging. The thread pool does it when the push is
 * large: then `copying` is set, and the connection gets a turn when the copy ends. */
void sharing_copy(struct sharing *sharing);

/* Reports all views as lost to the core, because a client that is gone cannot end them. */
void sharing_lose_views(struct sharing *sharing);

/* -- views.c -- */

/* Prepares the reply to a pull whose sums are in the segment. *view borrows from the views and the
 * core. False: there is no memory or no descriptor, so the sums must be sent. */
MUST_USE bool views_show(struct views *views, const struct core *core,
                         const struct segment *segment, struct view_reply *view);

/* The prepared reply is queued. The client reads the pull's sums until it ends the view with the id
 * of the pull's request. There must be space. */
void views_hold(struct views *views, const struct view_reply *view, uint64_t id, struct pull *pull);

/* Removes the view and returns its pull. NULL: there is no such view. */
struct pull *views_end(struct views *views, uint64_t id);
