/* TLS in front of libmicrohttpd. That library could use TLS itself, but with a second TLS library,
 * which would need certificates, limits and messages of its own.
 *
 * 1. The first byte tells whether the client uses TLS. A plain client on this machine goes to
 *    libmicrohttpd. A plain client on another machine is told to use https, unless the server has
 *    an admin key: see route.c.
 * 2. The TLS handshake. A client from an address for workers has done steps 1 and 2 there, and
 *    gets a tunnel even if it is plain.
 * 3. libmicrohttpd gets one end of a socket pair, and bytes are carried between both sockets.
 * 4. One side ends: the other side gets the rest, and then its end, too.
 *
 * What can go wrong:
 *   1, 2  the client is slow: the connection is closed after ARRIVAL_MS
 *   2, 3  clients cause much work: after TUNNELS_NS, the others wait for the next period
 *   3     the client stops: libmicrohttpd closes its socket after its own timeout
 *   4     the client does not take the rest: the connection is closed after END_MS
 *   4     the kernel has much to send, which it would keep for minutes: the connection is reset */

#include <errno.h>
#include <linux/sockios.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "admin/admin_internal.h"
#include "tls/channel.h"
#include "tls/credentials.h"
#include "tls/trust.h"

enum {
    ARRIVAL_MS = 5000,
    END_MS = 60000,
    PERIOD_MS = 3, /* all tunnels together get TUNNELS_NS in each period */
    TUNNELS_NS = 1000000,
    LANE_BYTES = 16 << 10
};

static const char plain_answer[] = "HTTP/1.1 426 Upgrade Required\r\n"
                                   "Connection: close\r\n"
                                   "Content-Type: text/plain\r\n\r\n"
                                   "Use https, and a token.\n" TOKEN_FOR_BROWSER
                                   "Without https, run 'gradfoldctl dashboard' with that token, or "
                                   "start the server with GRADFOLDD_ADMIN_KEY.\n";

/* Bytes on their way in one direction. */
struct lane {
    size_t at, n;
    bool over;  /* the source has no more bytes */
    bool ended; /* the destination was shut, or takes no more bytes */
    char bytes[LANE_BYTES];
};

struct tunnel {
    struct list link;
    struct unauthenticated_place place;
    struct admin *admin;
    struct stream outer; /* the stream to the client */
    struct stream inner; /* the stream to libmicrohttpd; closed until the handshake ends */
    uv_poll_t outer_poll, inner_poll;
    uv_timer_t timer;
    unsigned handles; /* number of libuv handles that are not closed yet */
    struct http_peer peer;
    struct lane in, out;
};

/* -- Closing -- */

static void tunnel_on_closed(uv_handle_t *handle)
{
    struct tunnel *t = handle->data;
    if (--t->handles > 0)
        return;
    handle->data = t->admin;
    http_on_closed(handle);
    free(t);
}

static bool tunnel_kernel_sends(const struct tunnel *t)
{
    int unsent = 0;
    return t->outer.fd >= 0 && ioctl(t->outer.fd, SIOCOUTQ, &unsent) == 0 && unsent > LANE_BYTES;
}

static void tunnel_close(struct tunnel *t)
{
    if (uv_is_closing((uv_handle_t *)&t->timer))
        return;
    if (tunnel_kernel_sends(t))
        tcp_reset_at_close(t->outer.fd);
    list_remove(&t->link);
    unauthenticated_leave(&t->place);
    uv_close((uv_handle_t *)&t->timer, tunnel_on_closed);
    uv_close((uv_handle_t *)&t->outer_poll, tunnel_on_closed);
    if (t->inner.fd >= 0)
        uv_close((uv_handle_t *)&t->inner_poll, tunnel_on_closed);
    t->outer.transport->close(&t->outer);
    t->inner.transport->close(&t->inner);
}

static void tunnel_on_timer(uv_timer_t *timer)
{
    tunnel_close(timer->data);
}

/* -- Forwarding bytes -- */

/* Carries bytes until one side has to wait. The bytes of a second read stay in the lane until the
 * next turn, so that the loop serves others. Returns false if the connection is broken. */
static bool carry(struct lane *lane, struct stream *from, struct stream *to, bool is_to_inner)
{
    for (int reads = 0; !lane->ended;) {
        if (lane->at == lane->n && lane->over) {
            int failure = to->transport->shut(to);
            lane->ended = failure == 0;
            return failure == 0 || failure == -EAGAIN;
        }
        if (lane->at == lane->n) {
            ssize_t got = from->transport->read(from, &(struct iovec){lane->bytes, LANE_BYTES}, 1);
            if (got == 0) {
                lane->over = true;
                continue;
            }
            if (got < 0)
                return got == -EAGAIN;
            lane->at = 0;
            lane->n = (size_t)got;
            if (++reads > 1)
                return true;
        }
        ssize_t put = to->transport->write(
            to, &(struct iovec){lane->bytes + lane->at, lane->n - lane->at}, 1, NO_DESCRIPTOR);
        if (put == -EPIPE && is_to_inner)
            lane->ended = true; /* libmicrohttpd has closed, but its answer can still be unread */
        if (put < 0)
            return put == -EAGAIN || lane->ended;
        lane->at += (size_t)put;
    }
    return true;
}

static void tunnel_on_ready(uv_poll_t *poll, int status, int events);

static void tunnel_wait(struct tunnel *t)
{
    const struct lane *in = &t->in;
    const struct lane *out = &t->out;
    int outer = (!in->ended && !in->over && in->at == in->n ? UV_READABLE : 0) |
                (out->at < out->n || t->outer.unsent > 0 ? UV_WRITABLE : 0);
    int inner = (!out->ended && !out->over && out->at == out->n ? UV_READABLE : 0) |
                (in->at < in->n ? UV_WRITABLE : 0);
    uv_poll_start(&t->outer_poll, outer, tunnel_on_ready);
    if (t->inner.fd >= 0)
        uv_poll_start(&t->inner_poll, inner, tunnel_on_ready);
}

static void tunnel_carry(struct tunnel *t)
{
    if (t->outer.unsent > 0)
        t->outer.transport->write(&t->outer, NULL, 0, NO_DESCRIPTOR);
    bool works = carry(&t->out, &t->inner, &t->outer, false);
    if (works)
        works = carry(&t->in, &t->outer, &t->inner, true);
    if (!works || (t->in.ended && t->out.ended && !tunnel_kernel_sends(t))) {
        tunnel_close(t);
        return;
    }
    if ((t->out.over || t->out.ended) && !uv_is_active((uv_handle_t *)&t->timer))
        uv_timer_start(&t->timer, tunnel_on_timer, END_MS, 0);
    tunnel_wait(t);
}

/* -- Detecting TLS, and the handshake -- */

static void begin_carrying(struct tunnel *t)
{
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, pair) != 0) {
        tunnel_close(t);
        return;
    }
    if (uv_poll_init(t->timer.loop, &t->inner_poll, pair[0]) != 0) {
        close(pair[0]);
        close(pair[1]);
        tunnel_close(t);
        return;
    }
    t->inner = stream_of(&transport_tcp, pair[0]);
    t->inner_poll.data = t;
    t->handles++;
    uv_timer_stop(&t->timer);
    http_add(t->admin, pair[1], &t->peer);
    tunnel_carry(t);
}

/* Gives a plain connection away. */
static void leave_plain(struct tunnel *t)
{
    int fd = t->outer.fd;
    if (!address_is_loopback(&t->peer.address.any) && t->admin->config.key == NULL) {
        char request[LANE_BYTES];
        /* the kernel would reset the connection if the request stayed unread */
        ssize_t n = recv(fd, request, sizeof request, 0);
        if (n > 0)
            send(fd, plain_answer, sizeof plain_answer - 1, MSG_NOSIGNAL);
        tunnel_close(t);
        return;
    }
    t->outer.fd = -1;
    tunnel_close(t); /* frees it later */
    if (t->admin->n_connections >= t->admin->config.limits.connections)
        http_drop_oldest(t->admin);
    http_add(t->admin, fd, &t->peer);
}

static void tunnel_arrive(struct tunnel *t)
{
    struct error error;
    unsigned char first;
    if (!t->outer.tls) {
        ssize_t n = recv(t->outer.fd, &first, 1, MSG_PEEK);
        if (n < 0 && errno == EAGAIN) {
            tunnel_wait(t);
            return;
        }
        if (n == 1 && first != TLS_FIRST_BYTE) {
            leave_plain(t);
            return;
        }
        if (n <= 0 || credentials_accept(t->admin->config.credentials, &t->outer) != 0) {
            tunnel_close(t);
            return;
        }
    }
    int result = tls_handshake(&t->outer, &error);
    if (result == 0)
        begin_carrying(t);
    else if (result == -EAGAIN)
        tunnel_wait(t);
    else
        tunnel_close(t);
}

static void tunnel_on_ready(uv_poll_t *poll, int status, int events)
{
    struct tunnel *t = poll->data;
    struct admin *admin = t->admin;
    const uint64_t start_ns = uv_hrtime();
    (void)events;
    const uint64_t period = uv_now(poll->loop) / PERIOD_MS;
    admin->tunnels_ns = admin->period == period ? admin->tunnels_ns : 0;
    admin->period = period;
    const bool has_time = admin->tunnels_ns < TUNNELS_NS; /* else the next poll reports it first */
    if (has_time && t->inner.fd >= 0)
        tunnel_carry(t);
    else if (has_time)
        tunnel_arrive(t);
    else if (status < 0) /* libuv has stopped polling; reading or writing will return the error */
        tunnel_wait(t);
    admin->tunnels_ns += uv_hrtime() - start_ns;
}

void tunnels_add(struct admin *admin, struct stream stream, const struct http_peer *peer)
{
    const int fd = stream.fd;
    struct unauthenticated *set = &admin->unauthenticated;
    if (set->n >= admin->config.limits.connections)
        tunnel_close(list_entry(unauthenticated_most(set, set->n / 2)->places.next, struct tunnel,
                                place.link));
    struct tunnel *t = calloc(1, sizeof *t);
    if (!t || uv_poll_init(admin->timer.loop, &t->outer_poll, fd) != 0) {
        stream.transport->close(&stream);
        free(t);
        return;
    }
    uv_timer_init(admin->timer.loop, &t->timer);
    t->outer_poll.data = t->timer.data = t;
    t->handles = 2;
    t->admin = admin;
    t->outer = stream;
    t->inner = stream_of(&transport_tcp, -1);
    t->peer = *peer;
    list_append(&admin->tunnels, &t->link);
    unauthenticated_enter(set, unauthenticated_address(set, &peer->address.any), &t->place);
    admin->open++;
    uv_timer_start(&t->timer, tunnel_on_timer, ARRIVAL_MS, 0);
    tcp_set_options(fd);
    if (peer->entrance == ENTRANCE_EXTRA_ADDRESS)
        tunnel_wait(t);
    else
        begin_carrying(t);
}

void tunnels_close(struct admin *admin)
{
    list_each (link, &admin->tunnels)
        tunnel_close(list_entry(link, struct tunnel, link));
}
