/* A connection before its client is known. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "base/error.h"
#include "base/must.h"
#include "gradfold.pb-c.h"
#include "proto/transport.h"
#include "unauthenticated/strangers.h"
#include "unauthenticated/unauthenticated.h"

struct connection;
struct credentials;
struct net;
struct server;

enum {
    HANDSHAKES_MAX = 256,
    HANDSHAKES_PER_ADDRESS = 64,
};

/* What a server demands of new clients. Nothing when zeroed. */
struct handshakes {
    atomic_bool is_restoring; /* no connection may reach the core yet */
    atomic_uint restored_percent;
    atomic_bool forgets; /* the state directory is deleted, and jobs end with the server */

    /* Set before the first listener. */
    /* TLS credentials; NULL: all connections are plain, and all clients are known. */
    struct credentials *credentials;
    struct authenticator *authenticator; /* checks tokens; NULL if `credentials` is NULL */
    bool local_needs_token;              /* clients of the Unix socket must authenticate, too */
    struct local_rule local;             /* who needs no token; complete before the first client */
    unsigned answered_places;            /* the most clients in `answered` */
    void (*refresh)(struct server *);    /* reads changed files; called before a handshake */
    /* Takes the stream of an HTTP client, in the thread of any loop. NULL: the port for workers
     * answers no HTTP. */
    void (*pass_http)(struct server *, struct stream);
    struct server *server;

    /* The connections of all nets. Used with the core's mutex held. */
    struct unauthenticated unknown; /* unauthenticated clients, by their address */
    struct unauthenticated
        answered; /* unauthenticated clients that are unresponsive since an answer of TLS */
    struct unauthenticated
        returned;      /* unauthenticated clients that have sent bytes after an answer */
    unsigned admitted; /* authenticated clients, for --max-connections */
};

/* Is there room for a new connection? Any thread can call this function. */
MUST_USE bool handshake_has_room(const struct net *net, const struct stream *stream);

/* Finds out whether the client of a new connection must authenticate. Any thread can call this
 * function. */
void handshake_begin(struct connection *connection);

/* Gives up the place of the connection. Call it before the socket is closed: other loops can use
 * the descriptor until this call. */
void handshake_leave(struct connection *connection);

/* Call it before the turn of a connection that `is_answered`, even if it is throttled. */
void handshake_wake(struct connection *connection);

/* Continues with the first byte and the handshake. Returns true when requests can be read, or when
 * the connection must end. */
MUST_USE bool handshake_continue(struct connection *connection);

/* Checks the first request of an unauthenticated client, who is known afterwards. On failure, the
 * connection has to end after the refusal. */
MUST_USE enum code handshake_check(struct connection *connection,
                                   const Gradfold__V1__Request *message, struct error *error);

/* Can the client send another request? Call it after each one. */
bool handshake_allows_more(const struct connection *connection);

/* Notes that the connection must close if its client is not known in time. */
void handshake_sweep(struct connection *connection, uint64_t now_ms);

/* Sets the error for a client beyond max_connections, and returns its code. */
enum code handshake_report_no_place(const struct net *net, struct error *error);
