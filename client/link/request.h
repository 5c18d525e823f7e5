/* One request to a server: the bytes to send, how many of them have been sent, and the outcome.
 *
 *     QUEUED ──► SENDING ──► AWAITING ──► DONE
 *        ▲          │            │
 *        │          └──► AGAIN ◄─┘   the connection was lost, or the server is stopping
 *        └────────────────┘
 *
 * If the server refuses a push after reading its header, the request is DONE only when the rest
 * of the body has been sent. The server could otherwise not find the next frame.
 *
 * The lock of the link also protects its requests (link.h). */
#pragma once

#include <sys/uio.h>

#include "base/heap.h"
#include "base/key_tree.h"
#include "base/list.h"
#include "gradfold/types.h"
#include "proto/header.h"

/* Makes a message the operation of a request. */
#define REQUEST(member, MEMBER, message)                                                           \
    (&(Gradfold__V1__Request){.base = PROTOBUF_C_MESSAGE_INIT(&gradfold__v1__request__descriptor), \
                              .op_case = GRADFOLD__V1__REQUEST__OP_##MEMBER,                       \
                              .member = (message)})

enum request_state {
    REQUEST_QUEUED,
    REQUEST_SENDING,
    REQUEST_AWAITING,
    REQUEST_AGAIN, /* requests_finalize() will queue the request again */
    REQUEST_DONE   /* requests_finalize() will call ended(), or has called it */
};

/* A position in several pieces of memory. */
struct iov_cursor {
    size_t i;
    uint64_t offset;
};

enum {
    REQUEST_FEW = 4
};

struct link;
struct request;

/* The functions of a kind of request. */
struct request_kind {
    const char *what;    /* the name of the kind for messages, such as "push" */
    const char *failure; /* begins the error after a timeout; NULL: `what` does */
    Gradfold__V1__Response__ResultCase result;

    /* The request ends with its connection, and is never sent on another one. */
    bool of_connection;

    /* The server answers without waiting for anything, so the time of the answer is a round trip. */
    bool measures_round_trip;

    /* Prepares the data before each attempt. NULL: the data never change. */
    gf_code (*prepare)(struct link *link, struct request *request, gf_error *error);

    /* True for a request that the server may be holding in the program's own buffers, so that it
     * would read them seconds from now. NULL: never. */
    bool (*is_held_in_buffers)(const struct request *request);

    /* The answer can have a body. It is received after accept(). */
    bool answer_has_body;

    /* Reads the result of an answer with OK, and sets request->into to the destination of its body,
     * or calls request_again(). Any code but GF_OK fails the request, and GF_CLIENT_PROTOCOL
     * also closes the connection. NULL: there is no result. */
    gf_code (*accept)(struct link *link, struct request *request,
                      const Gradfold__V1__Response *response, gf_error *error);

    /* Must the request be sent again after this error of the server? NULL: never. */
    bool (*again)(struct request *request, gf_code code, uint64_t now_ms);

    void (*free)(struct request *request); /* frees what the kind has allocated; NULL: nothing */
};

struct request {
    const struct request_kind *kind;
    struct link *link; /* the link that sends the request */

    /* requests_finalize() calls this function once, when the request is DONE and in no list. The
     * function may free the request, and may note other requests as done. */
    void (*ended)(struct request *request);
    void *owner; /* the argument for ended(), such as the request's operation */

    struct list entry; /* list entry in link.queue, link.awaiting or link.noted */
    struct list open;  /* list entry in link.open_pulls or link.open_others */
    enum request_state state;
    uint64_t id;           /* the id in the protocol */
    struct key_node by_id; /* entry in link.requests */
    uint64_t order; /* number of the submission: repeated requests keep their place in the queue */
    uint64_t begun_ms;
    uint64_t renewed_ms;  /* when the timeout last began */
    uint64_t deadline_ms; /* NEVER: no deadline */
    struct heap_node deadline;

    uint8_t *head; /* frame prefix and header, owned */
    size_t head_bytes;
    /* [0] is the head, followed by the body; an owned array that points to borrowed memory */
    struct iovec *out;
    struct iovec few[REQUEST_FEW]; /* memory for `out` with up to REQUEST_FEW vectors */
    size_t n_out;
    uint64_t body_bytes;
    struct iov_cursor sent;
    uint64_t sent_bytes;
    uint64_t sent_ms;  /* when the write of the last byte began */
    unsigned sendings; /* how often the request was sent so that the server may have handled it */
    /* After a lost connection: bytes at the beginning of the body that the next attempt leaves out.
     * Push: the server may have them. Pull: they are in the caller's memory. */
    uint64_t skip;
    bool exclusive; /* later requests wait for the answer, which may ask for more bytes */
    /* The request is not sent while an earlier one of its series that blocks has no answer. The
     * queue keeps its order, so all later requests wait too. 0: the request is in no series. */
    uint64_t series;
    bool blocks_series;
    struct list blocker;   /* with blocks_series: list entry in link.blockers */
    bool needs_weights;    /* a server without held weights would ignore fields of the request */
    bool needs_pieces;     /* the same, for a server without Pull.piece */
    bool needs_optimizers; /* the same, for a server without optimizers and raw ids */

    bool is_for_share; /* sets Request.spread */

    /* destination of the reply's body; an owned array that points to borrowed memory */
    struct iovec *into;
    size_t n_into;

    bool answered;    /* the outcome is known, but the body is not sent completely */
    gf_error outcome; /* valid if the request is DONE or answered */
};

/* Packs the message as the head of the request. The id must be set, and the body must be
 * complete. */
gf_code request_pack(struct request *request, Gradfold__V1__Request *message, gf_error *error);

/* Reserves room for n pieces of the body. */
gf_code request_reserve(struct request *request, size_t n, gf_error *error);

/* Frees what the request owns, but not the request. */
void request_release(struct request *request);

/* NULL is allowed. */
void request_free(struct request *request);

/* Returns up to `max` bytes behind the cursor as vectors, and their number. There are at most n. */
int iov_slice(const struct iovec *memory, size_t n_memory, struct iov_cursor cursor,
              struct iovec *vector, int n, uint64_t max);

/* Moves the cursor by this number of bytes, and then past empty memory. */
void iov_advance(const struct iovec *memory, size_t n_memory, struct iov_cursor *cursor,
                 uint64_t bytes);

uint64_t iov_bytes(const struct iovec *vector, int n);

/* Are these vectors so short that memcpy() moves their bytes faster than the kernel does? */
static inline bool iov_is_fine_grained(size_t n_vectors, uint64_t bytes)
{
    return n_vectors > 1 && bytes / n_vectors < 512;
}
