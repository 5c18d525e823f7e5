/* What the files of this folder share: a loop's net, and a connection.
 *
 * The files call each other in one direction:
 * net.c → listener.c → connection.c → balance.c, incoming.c → handshake.c, heartbeat.c, sharing.c →
 * replies.c → sender.c, views.c, socket.c.
 * The lower files note in the connection what happened, and call connection_set_dirty().
 * connection_turn() acts on the notes. */
#pragma once

#include "access/authenticator.h"
#include "base/arena.h"
#include "core/core.h"
#include "lossless/sections.h"
#include "net/incoming.h"
#include "net/net.h"
#include "net/sender.h"
#include "net/socket.h"
#include "proto/frame.h"
#include "unauthenticated/strangers.h"
#include "unauthenticated/unauthenticated.h"

enum {
    READ_BYTES = 64 << 10, /* the most that one read of headers, or of a dropped body, returns */
};

/* The reply to a DescribeJob. A job can have many nodes, so the reply is packed after the step,
 * without the core's mutex. */
struct description {
    struct part *part; /* referenced; NULL: nobody has asked */
    struct arena arena;
    struct encoded parts;
    uint64_t needed; /* the batch of records that the reply waits for */
};

struct net {
    struct net_config config;
    uv_loop_t *loop;
    struct frame_limits limits;
    struct list listeners;   /* struct listener.link */
    struct list connections; /* struct connection.link */
    struct list dirty;       /* struct connection.dirty: a turn is due before the next poll */
    struct list again;       /* struct connection.again: a turn is due after the next poll */
    unsigned next_net;       /* the net that gets the next connection, if several have the fewest */
    unsigned rejects;        /* number of open connections that are refused for the limit */
    uv_async_t wakeup;       /* another loop has mail or connections for this one */
    uv_prepare_t prepare;
    uv_idle_t idle; /* active while `again` has connections: then polling does not wait */
    uv_timer_t sweep;
    struct list passing;     /* struct connection.passing: see sender_passes() */
    uv_timer_t soon;         /* retries the connections that wait to send a descriptor */
    unsigned handles;        /* how many of wakeup, prepare, idle, sweep and soon are open */
    struct incoming request; /* the short request that is being handled */
    struct long_headers long_headers;
    struct description description;
    struct compressor compressor;
    bool unauthenticated_paused; /* unauthenticated clients have used up their time slice */
    uint64_t close_by_ms;        /* when the last connections are closed; 0: net is not closing */

    /* Used with the core's mutex held, by all loops. */
    struct arena replies;      /* the reply that is being packed */
    struct list mailed;        /* struct connection.mailed */
    struct list accepted;      /* struct connection.link: to be opened by this loop */
    void (*closed)(void *ctx); /* NULL: net_close() was not called */
    void *closed_ctx;
    uint64_t graceful_close_ms;

    /* All connections read into this buffer. Bytes that are not handled at once are copied. */
    unsigned char shared[READ_BYTES];
};

enum connection_state {
    CONNECTION_ARRIVING, /* the protocol is not known, or the TLS handshake is not complete */
    CONNECTION_OPEN,     /* requests are read */
    CONNECTION_DRAINING, /* received bytes are dropped; the last responses are sent */
    CONNECTION_CLOSED
};

enum {
    TICKET_CHARS = 32 /* 128 random bits as hexadecimal digits */
};

/* The ticket of a TCP connection. Used with the core's mutex held, by all loops. */
struct ticket {
    struct list link; /* net_config.tickets; empty: there is no ticket, or it was used */
    char ticket[TICKET_CHARS + 1];
    char proof[TICKET_CHARS + 1];
};

/* How much of a frame has moved since a time. */
struct pace {
    uint64_t since_ms; /* start of the measured period; 0: no frame is in progress */
    uint64_t bytes;    /* bytes that had moved at since_ms */
};

struct connection {
    struct peer peer; /* needs the core's mutex, except for the body of a granted push */
    struct net *net;
    struct list link;    /* net.connections, or net.accepted */
    struct list dirty;   /* net.dirty */
    struct list again;   /* net.again */
    struct list passing; /* net.passing */
    struct socket socket;
    char name[NET_NAME_MAX]; /* the client's address, for the log */

    enum connection_state state;
    struct principal principal; /* the client and its rights */
    struct local_peer local;    /* of a client that would need no token */
    bool has_ticket; /* a stranger's Hello is answered, and the ticket needs this connection */
    bool must_authenticate; /* the client must show who it is (handshake.h) */
    bool is_answered; /* the client has entered handshakes.answered, and is unresponsive since */
    bool is_http;     /* the admin server gets the stream when the connection is closed */
    bool is_admitted; /* the connection counts in handshakes.admitted */
    /* The connection's place among the unauthenticated ones; under the core's mutex. */
    struct unauthenticated_place place;
    uint64_t opened_ms;
    bool rejected; /* there are too many connections: the core gets no event from this one */
    bool is_early; /* the server was restoring its jobs, so it only says that */
    bool known;    /* the core has the peer; false after EVENT_PEER_LOST */
    bool eof;      /* the client will send no more */
    _Atomic bool must_close; /* noted by any loop: the next turn closes the connection */
    _Atomic bool abandoned;  /* the client has a new connection; noted by any loop */
    _Atomic bool is_doubted; /* the core asks whether the client answers; noted by any loop */
    uint64_t probed_ms;      /* when the server began to find that out; 0: it does not */
    uint64_t drained_by_ms;  /* when DRAINING ends; 0: responses are still leaving */

    /* Spreading over the loops. */
    uint64_t shared_bytes;      /* bytes of copied pushes and of large views in shared memory */
    uint64_t marked_bytes;      /* bytes that had moved in both directions at the last mark */
    uint64_t unmarked_requests; /* requests since the last mark */
    uint64_t marked_ms;         /* when the connection was last found busy */
    bool is_busy;               /* the connection counts in connections_busy */
    /* The connection moves to a different loop, and has no turns until it is open again. */
    bool is_moving;

    /* Reading. */
    struct frame_reader reader;
    struct {
        const unsigned char *at; /* bytes that were read but not handled; in net.shared or held */
        size_t n;
        unsigned char *held;
    } input;
    uint64_t body_left;       /* bytes of the current frame's body that are not read yet */
    enum intake_state intake; /* the core's last decision about the current push */
    uint64_t read_ms;         /* when bytes were read last, or reading was resumed */
    size_t turn_bytes;        /* bytes read in this turn, and REQUEST_COST for each request */
    uint64_t turn_end_ms;     /* when this turn ends; 0: the turn has had no request yet */
    size_t header_bytes;      /* bytes of net_config.headers that an incomplete header uses */
    bool reads_header;        /* the thread pool reads a long header, or will */
    struct list long_header;  /* net.long_headers.waiting */
    bool has_held_push;       /* the current push is or was INTAKE_HELD, so it must still count */
    bool is_postponed;        /* with reads_header: the request waits for the end of the intake */
    uint8_t *header_copy;     /* of a short request that was postponed */
    struct pace receiving;

    /* Writing. */
    struct sender sender;
    uint64_t asked_batch; /* the last batch of records for which the store was woken */
    struct pace sending;
    /* Since when other requests wait for the memory of a reply; 0: none waits. */
    uint64_t overdue_ms;
    struct pace silence;     /* measures how long nothing was sent; see heartbeat.c */
    bool takes_heartbeats;   /* the client has asked for heartbeats */
    struct sharing *sharing; /* NULL on TCP */

    /* Used with the core's mutex held, by all loops. */
    struct list mailed;             /* net.mailed: another loop has mail for this connection */
    struct send_queue mail;         /* frames from other loops */
    struct list held;               /* net_config.held: replies wait for records */
    _Atomic uint64_t deferred_push; /* id of the push whose verdict may wait; needs no mutex */
    uint64_t needed;                /* the last batch of records that a reply waits for */
    struct ticket ticket;           /* lets a TCP client change to the Unix socket */
};

/* A loop that a slow disk holds up gets no connections. So a client that misses its heartbeats
 * there, and connects again, is served. */
static inline bool net_is_held_up(const struct net *here, unsigned index)
{
    return net_writes_for(here->config.all_counters[index], LOOP_WRITE_MS, uv_now(here->loop));
}

/* The connection gets a turn before the loop polls again. */
static inline void connection_set_dirty(struct connection *c)
{
    if (c->state != CONNECTION_CLOSED && list_empty(&c->dirty))
        list_append(&c->net->dirty, &c->dirty);
}

/* An unauthenticated connection is not throttled while others wait for its descriptor. */
static inline bool connection_rests(const struct connection *c)
{
    return c->must_authenticate && c->net->unauthenticated_paused && !c->must_close;
}

/* May the client get a new buffer or a view, which both need a descriptor? */
static inline bool connection_gets_descriptors(const struct connection *c)
{
    return atomic_load(&c->net->config.sharing_limits->fds_pause) == 0;
}

/* Gives an event to the core. */
static inline void connection_submit(struct connection *c, const struct event *event)
{
    c->net->config.submit(c->net->config.ctx, event);
}

enum {
    KEPT_BYTES = 1 << 20 /* a store on a disk writes a body in pieces of this length */
};

/* Returns true if the store does not need the staging any more. */
static inline bool connection_keep_body(struct connection *c, bool drop)
{
    const struct net_config *config = &c->net->config;
    return !config->keep_body || config->keep_body(config->ctx, &c->peer, drop);
}

/* The body has grown since it had `before` bytes. */
static inline void connection_keep_pieces(struct connection *c, uint64_t before)
{
    if (before / KEPT_BYTES != c->peer.intake.check.received / KEPT_BYTES)
        connection_keep_body(c, false);
}

/* -- listener.c -- */

/* Accepts again after a pause. */
void listeners_resume(struct net *net);

/* -- connection.c -- */

/* Takes the stream. The net can be that of another loop. Returns NULL if there is no memory; the
 * stream is then closed. */
MUST_USE struct connection *connection_new(struct net *net, struct stream stream, bool rejected);

/* Starts the connection in the loop of its net. The connection frees itself when it ends. Returns
 * false if the system refuses; the connection is then freed. */
bool connection_open(struct connection *connection);

/* Handles received bytes and notes, sends responses, and may close the connection. */
void connection_turn(struct connection *connection, bool readable);

/* Sends an error with id 0 and ends the connection. */
void connection_reject(struct connection *connection, const struct error *error);

/* Ends the connection after its queued responses, because the server stops. */
void connection_close_gracefully(struct connection *connection);

/* Ends the connection if it made too little progress. */
void connection_sweep(struct connection *connection, uint64_t now_ms);

/* -- balance.c -- */

/* Is called at the end of a turn. Returns true if the connection is better in another loop. */
bool balance_wants_move(struct connection *connection);

/* Gives a connection that is not polled to another loop. Returns false if it stays after all. */
bool balance_move(struct connection *connection);

/* The connection no longer counts as busy if it has moved little for some time, or is closed. */
void balance_sweep(struct connection *connection, uint64_t now_ms);

/* -- authorize.c -- */

/* The client has said who it is. token: NULL for none. CODE_UNAUTHENTICATED: the token is missing
 * or wrong. */
MUST_USE enum code authorize_hello(struct connection *connection, const char *token,
                                   struct error *error);

/* Checks a request before the core sees it. */
MUST_USE enum code authorize_request(struct connection *connection, const struct event *event,
                                     struct error *error);

/* Checks a request about shared memory. */
MUST_USE enum code authorize_sharing(struct connection *connection, struct error *error);

/* CODE_UNAUTHENTICATED: the token has expired or was revoked. */
MUST_USE enum code authorize_connection(struct connection *connection, struct error *error);

/* Ends the connection if its token has expired or was revoked. */
void authorize_sweep(struct connection *connection);

/* -- heartbeat.c -- */

/* The longest time without a byte from the server, while a request has no answer. */
uint32_t heartbeat_ms(const struct connection *connection);

/* Sends a Heartbeat if it is time. */
void heartbeat_sweep(struct connection *connection, uint64_t now_ms);

/* Carries out net_probe(), one step in each sweep. */
void heartbeat_probe(struct connection *connection, uint64_t now_ms);

/* Tells the client that what it waits for has advanced. */
void heartbeat_send_progress(struct connection *connection);

/* -- ticket.c -- */

/* Adds ticket and proof to the result of a Hello. Needs the core's mutex. proof: memory for the
 * result. */
void ticket_answer(struct connection *connection, const Gradfold__V1__Hello *hello,
                   Gradfold__V1__HelloResult *result, char proof[static TICKET_CHARS + 1]);

/* -- replies.c -- */

/* Queues the description of a job, if the last event of the connection has asked for one. */
void connection_describe(struct connection *connection);

/* Queues a response that does not come from the core. Takes fd, which is sent along. */
void connection_answer(struct connection *connection, const Gradfold__V1__Response *response,
                       int fd);

/* Queues an error that does not come from the core. */
void connection_refuse(struct connection *connection, uint64_t request_id,
                       const struct error *error);

/* Writes to the log why the server closes the connection with this name. */
void net_warn(const struct net *net, const char *message, const char *peer,
              const struct error *why);
