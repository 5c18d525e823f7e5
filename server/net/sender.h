/* The frames that a connection has to send.
 *
 * Several small responses are sent in one write. The body of a pull is written directly from the
 * results, one piece at a time, so that a large pull does not delay other connections. */
#pragma once

#include "base/error.h"
#include "base/list.h"
#include "base/must.h"
#include "fold/budget.h"
#include "gradfold.pb-c.h"
#include "net/counter.h"
#include "proto/transport.h"

struct core;
struct pull;

/* Frames in the order in which they are sent. */
struct send_queue {
    struct list items;
    struct budget *budget; /* memory for headers beyond LIMIT_OUTGOING_BYTES; all queues share it */
    uint64_t needed;       /* the next frames must wait until this batch of a store is durable */
    uint64_t bytes;        /* size of all queued prefixes and headers */
    unsigned pulls;        /* pulls whose bodies are not sent yet */
    bool is_urgent;        /* false: all frames may wait for the next one; see Request.defer */
    unsigned fds;          /* descriptors that are not sent yet */
};

struct sender {
    struct send_queue queue;
    struct list done; /* items with pulls for sender_take_done() */
    bool blocked; /* the socket takes nothing; the owner clears it when the socket is writable */
    bool full;    /* too many responses are unsent; see sender_full() */
    bool passing; /* the client may not have received the last descriptor yet */
    const _Atomic uint64_t *safe; /* the last batch that is durable; NULL: no frame has to wait */
    bool begun;                   /* sender_begin() has sent the first byte of the next frame */
    uint64_t sent;                /* bytes sent since the connection began */
    uint64_t moved_ms; /* when bytes were sent last, or the first frame was queued; 0: no frames */
};

void send_queue_init(struct send_queue *queue, struct budget *budget);

/* Appends a frame and packs the response at once. pull: its sums follow as a body; it is borrowed
 * until sender_take_done() returns it. NULL: no body. fd: sent along with the frame and then
 * closed. NO_DESCRIPTOR: none.
 * CODE_RESOURCE_EXHAUSTED, nothing is queued and the caller keeps fd: the header is too large, or
 * the budget or the memory is exhausted. */
MUST_USE enum code send_queue_add(struct send_queue *queue, const Gradfold__V1__Response *response,
                                  struct pull *pull, uint64_t body_bytes, int fd,
                                  struct error *error);

/* Moves all frames of `from` to the end of `to`. */
void send_queue_move(struct send_queue *to, struct send_queue *from);

void sender_init(struct sender *sender, struct budget *budget);

/* Writes what the stream takes, at most one piece of a large body. Returns 0 or a negative errno.
 * Call sender_take_done() afterwards. */
MUST_USE int sender_flush(struct sender *sender, struct stream *stream, uint64_t now_ms,
                          struct counter *bytes_sent);

/* Sends the first byte of the next frame, which is always the same. If the peer has closed its
 * socket, its kernel then resets the connection. The sender must be idle. Returns 0 or a negative
 * errno. */
MUST_USE int sender_begin(struct sender *sender, struct stream *stream);

/* Returns a pull whose sums are not needed any more. NULL: there is none. */
struct pull *sender_take_done(struct sender *sender);

bool sender_idle(const struct sender *sender);

/* The batch of records that the last frame waits for. 0: no frame waits for the store. */
uint64_t sender_awaited_batch(const struct sender *sender);

/* Must the next frame wait for the store? */
bool sender_held(const struct sender *sender);

/* Must the next frame wait until the client has received the descriptor of an earlier one? The
 * system says that only when it is asked, so call sender_flush() again after a while. */
bool sender_passes(const struct sender *sender);

/* Must the connection stop reading requests, because a descriptor or too many responses are unsent?
 * A sender with too many stays full until half of them are sent. */
bool sender_full(struct sender *sender);

/* Are there frames that the client does not take, and no byte was sent for idle_ms? */
bool sender_stalled(const struct sender *sender, uint64_t now_ms, uint64_t idle_ms);

/* Is pull_is_overdue() true for an unsent pull? Needs the core's mutex. */
bool sender_is_overdue(const struct sender *sender, const struct core *core);

/* Drops all frames. sender_take_done() then returns their pulls. */
void sender_drop(struct sender *sender);
