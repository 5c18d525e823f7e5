/* The sockets of a server: listeners, and connections that pass requests to the core and send its
 * replies.
 *
 * A server has one core, one mutex, and a net for each I/O loop. A loop steps the core with the
 * mutex held, and then carries out the core's actions. Only the thread of its loop uses a net,
 * except for functions that say otherwise. The first net accepts connections and spreads them over
 * all nets. A busy connection may move to another net later. */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <uv.h>

#include "core/core.h"
#include "log/log.h"
#include "net/counter.h"
#include "proto/ip_address.h"
#include "wire/buffers.h"
#include "wire/encode.h"

struct handshakes;
struct net;
struct principal;

enum {
    LOOP_WRITE_MS = 50 /* if a write of a loop takes so long, the disk is slow */
};

/* Counters of one net. Any thread can read them. */
struct net_counters {
    atomic_uint connections_open; /* increased by the net that listens */
    atomic_uint connections_busy; /* see balance.c */
    bool is_closing;              /* the net takes no more connections; under the core's mutex */
    /* When the loop began a write to the state directory; 0: it does not write. See writers.c. */
    _Atomic uint64_t write_began_ms;
    struct counter connections_accepted;
    struct counter connections_refused;
    struct counter connections_timed_out;
    struct counter bytes_received, bytes_sent;
    struct counter requests_received;
    struct counter frames_malformed;                   /* answered MALFORMED or TOO_LARGE */
    struct counter unauthenticated, permission_denied; /* requests with this answer */
    struct counter accept_pauses;
    struct counter sweeps; /* checks for stalled connections; shows that the loop runs */
};

/* Has the loop been in one write to the state directory for so long? */
static inline bool net_writes_for(const struct net_counters *counters, uint64_t ms, uint64_t now_ms)
{
    const uint64_t began_ms = atomic_load(&counters->write_began_ms);
    return began_ms != 0 && began_ms + ms <= now_ms;
}

/* HelloResult.dead_ranks. The list only grows, so it is read without the mutex: first `n`. */
struct dead_ranks {
    uint32_t *_Atomic ranks;
    atomic_size_t n;
};

/* Limits of shared memory that apply to the clients of all nets together. */
struct sharing_limits {
    atomic_size_t n_buffers; /* shared buffers of all clients */
    /* Sweeps of the first net until clients get descriptors again: see flush() in connection.c. */
    atomic_uint fds_pause;
};

/* All pointers must stay valid until the net is closed; counters until all nets are closed. */
struct net_config {
    const struct core *core; /* read while replies are encoded */
    uv_mutex_t *mutex;
    struct log *log; /* NULL: none */
    struct net_counters *counters;
    struct net *const *nets;                  /* all nets of the server */
    struct net_counters *const *all_counters; /* the counters of each net in `nets` */
    unsigned n_nets;
    unsigned preferred_net; /* the index of the net that gets the first connections */
    uint64_t max_body_bytes;
    const char *unix_path;           /* NULL: the server has no Unix socket */
    Gradfold__V1__Survives survives; /* which failures jobs survive, as reported in Hello */
    uint64_t started_us;             /* when the server was started, for Hello */
    struct dead_ranks *dead_ranks;   /* NULL: none */
    /* The id that Hello reports; is set before the first connection. */
    const uint32_t *server_id;
    unsigned max_connections; /* limit for all nets together */
    bool lacks_descriptors;   /* the limit of file descriptors has lowered max_connections */
    uint64_t idle_ms;         /* a frame without progress for this time ends its connection */
    uint64_t min_rate;        /* bytes a second of a frame, on average over idle_ms */
    /* Memory for headers that arrive in pieces, and for long ones that are not sent yet. All nets
     * share it. */
    struct budget *headers;
    struct list *tickets;   /* struct ticket.link; of all nets together */
    struct budget *buffers; /* memory for the shared buffers of all clients */
    struct sharing_limits *sharing_limits;
    struct handshakes *handshakes; /* what the server demands of new clients; shared by all nets */
    const struct record_progress *progress; /* NULL: no reply has to wait for records */
    /* Until when the store is full, as heartbeats report it; NULL: there is no store. */
    const _Atomic uint64_t *store_full_until_ms;
    struct list *held; /* connections of all nets with replies that wait; under the mutex */

    /* Gives an event to the core, and sets its now_ms. Takes the mutex, calls net_collect(), steps
     * the core, carries out the actions, and calls net_notify() for the event's peer. Called in the
     * loop's thread without the mutex. */
    void (*submit)(void *ctx, const struct event *event);
    /* Writes down what has arrived of a granted body. drop: the body is not needed any more.
     * Returns false if the staging is still needed; net_notify() follows then. Called without the
     * mutex. NULL: nothing has to be written. */
    bool (*keep_body)(void *ctx, struct peer *peer, bool drop);
    void (*write_records)(void *ctx); /* a reply waits for records; called without the mutex */
    void *ctx;
};

/* NULL: there is no memory. */
struct net *net_new(const struct net_config *config);

/* Must be called before the functions below. The loop is borrowed until the net is closed. */
void net_start(struct net *net, uv_loop_t *loop);

/* Frees a net that was not started. net may be NULL. */
void net_free(struct net *net);

/* Listens on the address, and replaces port 0 by the chosen port. CODE_UNAVAILABLE: the system
 * refuses. */
MUST_USE enum code net_listen(struct net *net, struct ip_address *address, struct error *error);

/* Listens on a Unix socket whose file gets this mode. The file is removed when the net stops
 * listening. CODE_INVALID_ARGUMENT: the path is too long. CODE_UNAVAILABLE: another server
 * listens there, the file is not a socket, or the system refuses. */
MUST_USE enum code net_listen_unix(struct net *net, const char *path, mode_t mode,
                                   struct error *error);

/* -- For server/step.c, which holds the mutex. `here` is the net of the calling loop. -- */

/* Delivers the mail of other loops to the connections of this net. Call it before each event. */
void net_collect(struct net *here);

/* Sends a reply. Borrows reply->pull of a successful pull until EVENT_SENT or EVENT_VIEW_LOST.
 * Returns false if this pull cannot be sent; it is then not borrowed. */
MUST_USE bool net_reply(struct net *here, const struct reply *reply);

/* Call it when the core may have made a decision about the push that the peer is sending. here:
 * NULL if the caller is no I/O loop. */
void net_notify(struct net *here, struct peer *peer);

/* Closes the connection when everything is read that has arrived. */
void net_abandon(struct net *here, struct peer *peer);

/* Gives the core EVENT_PEER_ANSWERS if the peer's machine answers. Any loop may call it. */
void net_probe(struct peer *peer);

/* net_config.progress has moved: sends the replies that have waited for it. here: as for
 * net_notify(). */
void net_release(struct net *here, const struct record_progress *progress, struct list *held);

/* The core has forgotten the peer. */
void net_forget(struct peer *peer);

/* "127.0.0.1:40000" or "unix:pid=7,uid=0". Borrowed from the connection. Other threads must hold
 * the mutex, and the core must still know the peer. */
const char *net_peer_name(const struct peer *peer);

/* The client of the peer. The same rules apply. */
const struct principal *net_peer_principal(const struct peer *peer);

/* -- The end -- */

/* No new connections are accepted from now on. */
void net_stop_listening(struct net *net);

/* Ends all connections: idle ones at once, others when their responses have left, or after
 * graceful_close_ms. Then `closed` is called once, in the loop's thread, and the net is gone. Any
 * thread can call this. */
void net_close(struct net *net, uint64_t graceful_close_ms, void (*closed)(void *ctx), void *ctx);
