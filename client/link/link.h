/* One connection to one server, and its requests.
 *
 *     NONE ──► DIALLING ──► SECURING ──► GREETING ──► READY
 *      ▲           │            │            │          │
 *      └─ PAUSING ◄┴────────────┴────────────┴──────────┘  the connection was lost
 *
 * The driver (lib/event_loop.h) repeats these steps, once in each iteration ("turn"):
 *
 *   1. link_send_begin() collects queued requests, and link_send_end() counts the sent bytes.
 *   2. The driver polls link_interest().
 *   3. link_receive_begin() and link_receive_end() handle the answers.
 *   4. link_tick() acts on everything that the earlier steps noted, and on deadlines.
 *
 * Steps 1 to 3 only note what happened: request_done(), request_again(), link_broke(), link_drop()
 * (request_queue.h). Only link_tick() opens, closes and changes connections. So no function loses
 * its request or its connection while it works on them.
 *
 * What can go wrong:
 *   - The connection is lost. Requests without an answer are sent again on the next connection.
 *   - The server closed the connection, and had answered only the greeting. A request may have
 *     caused this, so the next attempt comes after a pause, and pauses grow.
 *   - The connection is half-open, as in a network partition: it accepts bytes and delivers none.
 *     The server sends heartbeats while a request has no answer. If none comes, the link connects
 *     again.
 *   - The address leads to a different server of the list, as when containers have swapped their
 *     addresses. That counts as no connection.
 *   - A different program answers where the server has answered before, such as a proxy with
 *     HTTP 503 or with its own certificate. That counts as no connection, too.
 *   - The server answers UNAVAILABLE. The request goes back to the queue, and sending pauses.
 *   - A server on this host names its Unix socket. The link greets it there too, with the ticket
 *     that it got over TCP, and keeps TCP open until the answer has the right proof. If anything
 *     fails, the link stays on TCP, unless the server admits this user only on the Unix socket.
 *
 * A link has no lock and no thread. Callers hold one lock for all functions except link_io_run().
 * While link_io_run() runs, no thread may end requests or call the link's driver functions. */
#pragma once

#include <poll.h>
#include <stdatomic.h>

#include "base/arena.h"
#include "link/address.h"
#include "link/backoff.h"
#include "link/hello.h"
#include "link/request.h"
#include "link/routes.h"
#include "link/view_pin.h"
#include "lossless/sections.h"
#include "proto/frame.h"
#include "proto/transport.h"
#include "tls/advice.h"

enum link_state {
    LINK_NONE,
    LINK_DIALLING,
    LINK_SECURING, /* the TLS handshake is running */
    LINK_GREETING,
    LINK_READY,
    LINK_PAUSING
};

/* What link_tick() has to do with the connection. */
enum link_fate {
    LINK_CONTINUES,
    LINK_BROKE,  /* the connection failed (link.reason): connect again after a pause */
    LINK_DROPPED /* the client closes the connection, and connects again at once */
};

/* To which servers the client offers lossless compression. GRADFOLD_LOSSLESS chooses that. */
enum link_lossless {
    LINK_LOSSLESS_REMOTE, /* offer compression to servers at an address of another machine */
    LINK_LOSSLESS_TUNNEL, /* offer it also at addresses of this machine, which may be tunnels */
    LINK_LOSSLESS_ALWAYS, /* like TUNNEL, and compress at any speed; for rounded gradients */
    LINK_LOSSLESS_OFF
};

struct link {
    /* The server's address, and what the greeting contains. */
    struct address address;
    char text[300]; /* the address as the user wrote it */
    /* The links to all servers of the handle, with this one. With several, errors name this one. */
    const struct link *siblings;
    size_t n_siblings;
    uint64_t client_id; /* random id by which the server recognizes the connections of this link */
    char *name;         /* the client's name for the server's log; NULL: none */
    char *token;        /* NULL: none */
    char *token_file;   /* file that is read again when the server refuses the token; NULL: none */
    bool traced;        /* GRADFOLD_TRACE is set */
    pid_t private_pid;  /* the process that has made a link to a private server; else 0 */
    bool no_shared_memory;
    enum link_lossless lossless;
    bool insecure;       /* never use TLS, and never send the token */
    struct trust *trust; /* checks the server's certificate; NULL: no TLS so far */

    unsigned poller; /* which thread makes the turns: see lib/event_loop.h */

    /* The connection. */
    enum link_state state;
    uint64_t epoch; /* number of the connection; buffers and pins belong to one epoch */
    struct routes routes;
    struct stream stream;
    struct compressor compressor;
    /* The TCP connection, kept open while the server's Unix socket is tried. */
    struct stream tcp;
    bool shared;                /* the server and this process share memory */
    bool is_on_this_host;       /* the last connection led to this host, which may be a tunnel */
    bool locked_out;            /* this user may not use the Unix socket of a server on this host */
    bool send_blocked;          /* the socket accepts no more bytes at the moment */
    bool proven;                /* the server has answered more than the greeting */
    struct request *greeting;   /* the Hello request, in no list; NULL outside GREETING */
    struct hello_answer server; /* the last answer to the greeting */
    uint64_t timer_ms;    /* when the attempt to connect or the pause ends; NEVER: none runs */
    uint32_t greeting_ms; /* how long the server may take to answer the greeting */
    /* Time since which the link waits for an answer and has received nothing. 0: no answer is
     * missing, or bytes have just come. */
    uint64_t waiting_since_ms;
    uint64_t progress; /* grows whenever a request or an answer advances; heartbeats do not count */
    bool has_answered; /* the server has greeted this link, or another link to the same address */
    bool lacks_tls;    /* at the last handshake, the server did not speak TLS */
    bool is_refused;   /* at the last attempt to connect, no program listened at the address */
    /* the server is stopping, and no new request is sent until this time; 0: it is not stopping */
    uint64_t hold_ms;
    struct backoff backoff;
    /* why the last connection was lost, until the next one works; GF_OK: no error */
    gf_error last_error;
    struct {           /* why the server makes requests wait: the end of the message of a timeout */
        gf_error said; /* GF_OK: the server has named no reason */
        uint64_t epoch;    /* link.epoch of the connection on which the server named the reason */
        uint64_t until_ms; /* after this time, the reason is out of date */
    } stall_reason;

    uint32_t round_trip_ms;     /* the shortest one of this connection */
    uint64_t sent_ms;           /* when the connection last sent bytes */
    bool owes_goodbye;          /* the program has pushed: see lib/goodbye.c */
    uint64_t alive_until_ms;    /* see link/keep_alive.h; 0: the link is not kept alive */
    bool has_carried_tensors;   /* this connection has sent or received a body */
    struct request *keep_alive; /* the KeepAlive request that has not ended; NULL: none */

    /* Pending events for link_tick(). */
    struct list noted; /* requests that are DONE or to be sent AGAIN */
    enum link_fate fate;
    gf_error reason; /* why the connection failed, with LINK_BROKE */
    bool dial_ready; /* poll() has reported progress of connecting or of the TLS handshake */

    /* Requests. */
    /* requests to send, in the order of submission; only the first can be SENDING */
    struct list queue;
    struct list awaiting; /* sent requests without an answer, in the order of sending */
    /* requests that are not done, in the order of submission */
    struct list open_pulls, open_others;
    struct list blockers;     /* those of them with request.blocks_series */
    struct key_tree requests; /* by their ids, from their submission to their end */
    struct heap deadlines;
    _Atomic uint64_t last_id;  /* id of the newest request; chosen without the lock */
    uint64_t refused_until_ms; /* the server has made no buffer, and is not asked again before */
    bool cannot_map;           /* mmap() has failed once, so memory is shared only on request */
    bool has_urgent_request;   /* the driver must send once more, even if its own wait is over */
    uint64_t last_order;       /* request.order of the newest submitted request */
    uint64_t held_order;       /* request.order of the newest push that the server may hold */
    uint64_t flushed_order;    /* the server must not hold the pushes up to this one */

    /* Receiving. */
    struct frame_reader reader;
    struct arena arena; /* memory of the current answer */
    uint8_t *in;        /* buffer of LINK_IN_BYTES for headers, and bodies without a destination */
    size_t in_at;       /* the first byte of `in` that is not handled */
    size_t in_end;      /* bytes that `in` contains */
    struct {
        uint64_t left;           /* bytes of the body that are not received yet */
        struct request *request; /* the body goes to request->into; NULL: it is dropped */
        struct iov_cursor at;
    } body;
    uint64_t frame_at; /* where the current frame begins, in bytes of the stream */
    struct segments segments;
    struct view_pin *view_pin; /* the pin of the current answer, until view_pin_take() */
};

struct link_options {
    uint32_t retry_min_ms;  /* shortest pause between attempts to connect; 0: default */
    uint32_t retry_max_ms;  /* longest pause between attempts to connect; 0: default */
    const char *name;       /* the client's name for the server's log, copied; NULL: none */
    const char *token;      /* the access token, copied; NULL: the one in token_file */
    const char *token_file; /* path of a file with the access token, copied; NULL: none */
    bool traced;            /* GRADFOLD_TRACE is set */
    /* gf_options explains the remaining fields. */
    bool no_shared_memory;
    bool private_server;
    bool insecure;
    const char *ca_file;
    const char *cert_file;
    const char *key_file;
};

/* Returns false if there is no memory. Call link_free() in any case. */
bool link_init(struct link *link, const struct address *address, const char *text,
               const struct link_options *options);

/* Closes the connection. All requests must have ended. */
void link_free(struct link *link);

/* Are there requests to send, or without an answer? */
bool link_busy(const struct link *link);

/* Is there a pending event that link_tick() must handle before the driver waits? */
bool link_noted(const struct link *link);

/* The time of the next turn if nothing is received before, or NEVER. */
uint64_t link_due_ms(const struct link *link);

/* The socket and the events to poll. fd -1: none. */
struct pollfd link_interest(const struct link *link);

/* Handles the result of poll(). Returns true if bytes can be received. */
bool link_readable(struct link *link, short revents);

/* Handles notes and deadlines. Only the driver calls this function. */
void link_tick(struct link *link, uint64_t now_ms);

/* Has the server answered Hello, but link_tick() has not handled that yet? */
static inline bool link_greeted(const struct link *link)
{
    return link->greeting != NULL && link->greeting->state == REQUEST_DONE;
}

/* Is the Unix socket being tried, while the TCP connection can serve in its place? */
static inline bool link_has_spare_tcp(const struct link *link)
{
    return link->tcp.fd >= 0 && link->server.refusal[0] == '\0';
}

/* Does the connection lead to this host? A proxy on this host says nothing about the server. */
static inline bool link_is_local(const struct link *link)
{
    return !link->routes.is_through_proxy && dial_is_local(link->stream.fd);
}

/* Added to errors that another program than gradfoldd can cause. */
#define LINK_PORT_ADVICE \
    ". Is this the server's port for workers? The default is 7433. " PROXY_ADVICE

/* -- Reading and writing ----------------------------------------------------------------------- */

enum {
    LINK_IO_VECTORS = 512,
    LINK_IN_BYTES = 128 * 1024
};

/* One read or write. It begins and ends with the lock, and runs without it. */
struct link_io {
    struct stream *stream;
    bool writes;
    struct iovec vector[LINK_IO_VECTORS];
    int n;
    uint64_t bytes;    /* total size of the vectors */
    uint64_t begun_ms; /* when the write began */
    bool has_received; /* bytes have come, even if they are only a part of a section */
    ssize_t outcome;   /* transferred bytes, 0 at the end of the stream, or a negative errno */
};

/* Is there a request that can be sent now? */
bool link_send_wanted(const struct link *link);

/* Collects up to 1 MiB of requests. Returns false if there is nothing to send. */
bool link_send_begin(struct link *link, struct link_io *io);
void link_send_end(struct link *link, const struct link_io *io);

/* Sets where the next bytes are received. */
void link_receive_begin(struct link *link, struct link_io *io);
void link_receive_end(struct link *link, const struct link_io *io);

void link_io_run(struct link_io *io);
