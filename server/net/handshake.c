/* How a client becomes known, if the server has credentials.
 *
 * 1. The address tells whether the client must authenticate: it is on another machine, or all
 *    clients need a token (--local token). There is only limited room for unauthenticated clients.
 * 2. The first byte tells the protocol. 0x16 begins a TLS handshake. Everything else is plain.
 * 3. HTTP clients are told that this is the port for workers.
 * 4. The first request of an unauthenticated client must be Hello, over TLS. Then the client is
 *    known, and gets the usual limits. There is room for max_connections known clients.
 *
 * What can go wrong:
 *   1  too many unauthenticated clients: the oldest one of the address that has most is
 *      disconnected. So whoever holds many places cannot keep others out
 *   2  the handshake fails: the connection is closed, and the log has the reason
 *   4  a plain client: the request is refused with advice
 *   4  too many known clients: as in step 1, but by the first rule of their tokens
 *   -  an unauthenticated client is silent or slow: the connection is closed after HANDSHAKE_MS */
#include "net/handshake.h"

#include <errno.h>
#include <netinet/in.h>
#include <string.h>

#include "core/limits.h"
#include "net/connection.h"
#include "tls/channel.h"
#include "tls/credentials.h"

enum {
    HANDSHAKE_MS = 5000,
    CROWD_MS = 2000,              /* replaces HANDSHAKE_MS while there are many handshakes */
    HELLO_HEADER_BYTES = 8 << 10, /* of Hello, with a token */
    READER_HEADER_BYTES = 4 * LIMIT_NODES + HELLO_HEADER_BYTES, /* of a pull that names all nodes */
    METHOD_BYTES = 4
};

static const char not_admitted[] = "client not admitted";
static const char http_answer[] = "HTTP/1.1 426 Upgrade Required\r\n"
                                  "Connection: close\r\n"
                                  "Content-Type: text/plain\r\n\r\n"
                                  "This is the port of gradfoldd for workers. The server answers "
                                  "HTTP on its --admin port.\n";

/* -- Step 1: room -- */

/* Must the client show who it is? */
static bool is_unknown(const struct net *net, const struct stream *stream,
                       struct sockaddr_storage *address)
{
    const struct handshakes *a = net->config.handshakes;
    bool is_near = stream->transport != &transport_tcp;
    *address = (struct sockaddr_storage){.ss_family = AF_INET};
    if (!a->credentials)
        return false;
    getpeername(stream->fd, (struct sockaddr *)address, &(socklen_t){sizeof *address});
    is_near |= address_is_loopback((const struct sockaddr *)address);
    return !is_near || a->local_needs_token;
}

/* Closes the owner's oldest connection that waits for nothing, or else the oldest. The mutex is
 * held. name: gets the name of the connection. */
static void remove_oldest(const struct crowd_owner *owner, char name[static NET_NAME_MAX])
{
    struct connection *oldest = list_entry(owner->places.next, struct connection, place.link);
    list_each (link, &owner->places) {
        struct connection *c = list_entry(link, struct connection, place.link);
        if (c->peer.n_pulls > 0 || c->peer.intake.state != INTAKE_NONE)
            continue;
        oldest = c;
        break;
    }
    memcpy(name, oldest->name, sizeof oldest->name);
    oldest->must_close = true; /* its loop sees that at the next sweep */
    crowd_leave(&oldest->place);
}

/* Enters among the unknown clients. */
static void enter(struct connection *c, const struct sockaddr *address)
{
    struct crowd *unknown = &c->net->config.handshakes->unknown;
    char name[NET_NAME_MAX];
    struct error error;
    uv_mutex_lock(c->net->config.mutex);
    struct crowd_owner *own = crowd_address(unknown, address);
    const bool own_is_full = own->n >= HANDSHAKES_PER_ADDRESS;
    const bool is_full = own_is_full || unknown->n >= HANDSHAKES_MAX;
    if (is_full)
        remove_oldest(own_is_full ? own : crowd_most(unknown, HANDSHAKES_MAX / 2), name);
    crowd_enter(unknown, own, &c->place);
    uv_mutex_unlock(c->net->config.mutex);
    if (!is_full)
        return;
    error_set(&error, CODE_RESOURCE_EXHAUSTED,
              "too many clients have not said who they are, and this one is the oldest");
    net_warn(c->net, not_admitted, name, &error);
}

/* A client can add rules to its token, but cannot change the first one. */
static struct crowd_owner *owner_of(const struct net *net, const struct visitor *visitor)
{
    struct crowd *known = &net->config.handshakes->known;
    const struct token_ids *ids = &visitor->ids;
    if (ids->n > 1)
        return crowd_owner(known, &ids->at[1], sizeof ids->at[1]);
    return crowd_owner(known, visitor->rights.job, visitor->rights.job_bytes);
}

/* Finds a place for this client. If there is none, whoever has most loses one. Returns false if
 * that would be the client itself. c: takes the place; NULL: is not made yet. */
static bool take_place(const struct net *net, const struct visitor *visitor, struct connection *c)
{
    struct crowd *known = &net->config.handshakes->known;
    char name[NET_NAME_MAX] = "";
    struct error error;
    uv_mutex_lock(net->config.mutex);
    struct crowd_owner *own = owner_of(net, visitor);
    const bool is_full = known->n >= net->config.max_connections;
    const struct crowd_owner *most = is_full ? crowd_most(known, 0) : NULL;
    const bool has_room = !most || own->n < most->n;
    if (most && has_room)
        remove_oldest(most, name);
    if (c && has_room) {
        crowd_leave(&c->place);
        crowd_enter(known, own, &c->place);
    }
    uv_mutex_unlock(net->config.mutex);
    if (name[0] == '\0')
        return has_room;
    counter_add(&net->config.counters->connections_refused, 1);
    error_set(&error, CODE_RESOURCE_EXHAUSTED,
              "closed to make room for another client: clients of the same job have most of the %u "
              "connections (--max-connections)",
              net->config.max_connections);
    net_warn(net, "connection refused", name, &error);
    return true;
}

bool handshake_has_room(const struct net *net, const struct stream *stream)
{
    struct sockaddr_storage address;
    struct visitor trusted;
    visitor_trusted(&trusted);
    return is_unknown(net, stream, &address) || take_place(net, &trusted, NULL);
}

void handshake_begin(struct connection *c)
{
    struct sockaddr_storage address;
    const bool is_unix = c->socket.stream.transport != &transport_tcp;
    const bool has_tls = !is_unix && c->net->config.handshakes->credentials;
    c->state = has_tls ? CONNECTION_ARRIVING : CONNECTION_OPEN;
    visitor_trusted(&c->visitor);
    if (c->rejected)
        return;
    if (!is_unknown(c->net, &c->socket.stream, &address)) {
        uv_mutex_lock(c->net->config.mutex);
        crowd_enter(&c->net->config.handshakes->known, owner_of(c->net, &c->visitor), &c->place);
        uv_mutex_unlock(c->net->config.mutex);
        return;
    }
    c->visitor = (struct visitor){.trusted = false};
    c->must_authenticate = true;
    c->reader.limits = (struct frame_limits){HELLO_HEADER_BYTES, 0};
    enter(c, (const struct sockaddr *)&address);
}

/* -- Steps 2 and 3: the protocol -- */

static bool is_http(const char start[static METHOD_BYTES])
{
    static const char methods[][METHOD_BYTES + 1] = {"GET ", "HEAD", "POST", "PUT ", "OPTI"};
    for (size_t i = 0; i < sizeof methods / sizeof *methods; i++)
        if (memcmp(start, methods[i], METHOD_BYTES) == 0)
            return true;
    return false;
}

static void begin_tls(struct connection *c)
{
    const struct handshakes *a = c->net->config.handshakes;
    a->refresh(a->server);
    if (credentials_accept(a->credentials, &c->socket.stream) != 0)
        c->must_close = true;
}

/* Returns false if there is no first byte yet. */
static bool find_protocol(struct connection *c)
{
    char start[METHOD_BYTES] = "";
    int fd = c->socket.stream.fd;
    ssize_t n = recv(fd, start, sizeof start, MSG_PEEK);
    if (n < 0 && errno == EAGAIN)
        return false;
    if (n > 0 && start[0] == TLS_FIRST_BYTE) {
        begin_tls(c);
    } else {
        c->state = c->rejected ? CONNECTION_GOODBYE : CONNECTION_OPEN;
        if (is_http(start) && send(fd, http_answer, sizeof http_answer - 1, MSG_NOSIGNAL) > 0)
            c->state = CONNECTION_GOODBYE;
    }
    return true;
}

bool handshake_continue(struct connection *c)
{
    struct error error;
    if (!c->socket.stream.tls && !find_protocol(c))
        return false;
    if (!c->socket.stream.tls || c->must_close)
        return true;
    int failure = tls_handshake(&c->socket.stream, &error);
    if (failure == -EAGAIN)
        return false;
    if (failure == 0) {
        c->state = c->rejected ? CONNECTION_GOODBYE : CONNECTION_OPEN;
    } else {
        net_warn(c->net, not_admitted, c->name, &error);
        c->must_close = true;
    }
    return true;
}

/* -- Step 4: the first request -- */

enum code handshake_check(struct connection *c, const Gradfold__V1__Request *message,
                          struct error *error)
{
    const bool greets = message->op_case == GRADFOLD__V1__REQUEST__OP_HELLO;
    const bool is_private = c->socket.stream.tls || c->sharing;
    if (c->visitor.trusted || (!c->must_authenticate && !greets))
        return CODE_OK;
    if (is_private && !greets)
        return error_set(error, CODE_UNAUTHENTICATED, "the first request must be Hello");
    enum code code = authorize_hello(c, is_private ? message->hello->token : NULL, error);
    if (code != CODE_OK)
        return code;
    if (c->must_authenticate && !take_place(c->net, &c->visitor, c)) {
        counter_add(&c->net->config.counters->connections_refused, 1);
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "too many connections: the server accepts %u (--max-connections), and "
                         "clients of this job have most of them",
                         c->net->config.max_connections);
    }
    c->must_authenticate = false;
    c->reader.limits = c->net->limits;
    if (c->visitor.rights.role < ROLE_WORKER) /* only workers send long lists */
        c->reader.limits.header_bytes_max = READER_HEADER_BYTES;
    return CODE_OK;
}

/* How long may a client stay unknown? */
static unsigned patience_ms(const struct connection *c)
{
    uv_mutex_lock(c->net->config.mutex);
    bool crowded = c->net->config.handshakes->unknown.n > HANDSHAKES_MAX / 2;
    uv_mutex_unlock(c->net->config.mutex);
    return crowded ? CROWD_MS : HANDSHAKE_MS;
}

void handshake_sweep(struct connection *c, uint64_t now_ms)
{
    struct error error;
    bool arrives = c->state == CONNECTION_ARRIVING && (c->rejected || c->socket.stream.tls);
    if ((!c->must_authenticate && !arrives) || now_ms - c->opened_ms < patience_ms(c))
        return;
    error_set(&error, CODE_UNAUTHENTICATED, "no Hello in time");
    net_warn(c->net, not_admitted, c->name, &error);
    c->must_close = true;
}
