/* A stream that libuv polls. The owner reads and writes when the stream is ready.
 *
 * libuv's own streams cannot receive descriptors, and need a turn of the loop for each write. */
#pragma once

#include <uv.h>

#include "base/must.h"
#include "proto/transport.h"

struct socket {
    uv_poll_t poll; /* data belongs to the owner until the close callback */
    struct stream stream;
    int wanted; /* the owner's UV_READABLE and UV_WRITABLE */
    int polled; /* events that libuv polls for: at least the wanted ones */
    /* The loop calls it when the stream is ready for what the owner wants. */
    void (*ready)(struct socket *socket, bool readable, bool writable);
};

/* Closes socket->stream on failure. Nothing is polled yet. Returns 0 or libuv's error. */
MUST_USE int socket_open(struct socket *socket, uv_loop_t *loop,
                         void (*ready)(struct socket *socket, bool readable, bool writable));

/* Sets what the owner wants from now on. Returns 0 or libuv's error. */
MUST_USE int socket_want(struct socket *socket, bool readable, bool writable);

enum {
    NET_NAME_MAX = 64
};

/* Writes the peer's address into name: "127.0.0.1:40000", or "unix:pid=7,uid=0". */
void socket_name(const struct socket *socket, char name[static NET_NAME_MAX]);

/* Closes the stream at once. The loop calls `closed` later. */
void socket_close(struct socket *socket, uv_close_cb closed);
