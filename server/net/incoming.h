/* The requests of a connection, from the header of a frame to an event of the core. */
#pragma once

#include <uv.h>

#include "base/arena.h"
#include "core/core.h"
#include "wire/decode.h"

struct connection;

enum {
    LONG_HEADER_BYTES = 64 << 10 /* the thread pool reads longer headers */
};

/* A header that is being read. */
struct incoming {
    const uint8_t *header;
    size_t n;
    uint64_t body_bytes;
    const struct buffers *buffers; /* the connection's shared buffers; NULL: none */
    struct arena arena;            /* memory of `message` and `decoded` */
    uint64_t id;
    Gradfold__V1__Request *message; /* NULL: the header is not valid */
    /* Valid if the core handles the request, and `code` is CODE_OK. */
    struct decoded decoded;
    struct draft draft; /* the part that a CreateJob asks for */
    enum code code;
    struct error error;
};

/* The long headers of a loop's connections. One is read at a time, which limits their memory. */
struct long_headers {
    struct incoming request;
    /* The connection whose header is in `request`; NULL: no header is being read. */
    struct connection *connection;
    bool is_read;
    uv_work_t work;
    struct list waiting; /* struct connection.long_header */
};

/* Handles the header that connection.reader has found. Returns false if it is long: then the
 * connection gets a turn when incoming_continue() can succeed. Both also return false if they set
 * connection.is_postponed: call this function again when the intake has ended. */
MUST_USE bool incoming_handle(struct connection *connection);

/* Handles the long header. False: it is not read yet. */
MUST_USE bool incoming_continue(struct connection *connection);

/* Forgets the long header, if there is one. False: another thread still reads it. */
MUST_USE bool incoming_drop(struct connection *connection);
