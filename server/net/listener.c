/* How a connection is accepted. libuv's own listener would close new connections, or use all CPU
 * time, when descriptors run out.
 *
 * 1. The socket is readable: some connections are accepted, see accepts_in_turn().
 * 2. A connection goes to the first net with few connections, counted from the preferred net. If
 *    there is none, it goes to the net that has the fewest.
 * 3. If the server has max_connections already, the new client gets an error and is disconnected.
 *
 * What can go wrong:
 *   1  no descriptor or memory: accepting pauses until the next sweep; clients wait in the kernel
 *   1  the client has closed the connection already: the next one is accepted
 *   3  REJECTS_MAX clients are getting this error now: the connection is closed without an error */

#include <errno.h>
#include <limits.h>
#include <netinet/tcp.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "net/connection.h"
#include "net/handshake.h"
#include "net/unix_file.h"

enum {
    REJECTS_MAX = 64, /* connections beyond max_connections that stay open to get an error */
    BACKLOG = 1024,
    FEW_CONNECTIONS = 8,
    ACCEPTS_PER_TURN = 64
};

struct listener {
    struct list link; /* net.listeners */
    struct net *net;
    uv_poll_t poll;
    int fd;
    const struct transport *transport; /* the transport of accepted connections */
    struct unix_file file;             /* the file of a Unix socket */
};

static void pause_accepting(struct listener *l, int reason)
{
    struct net *net = l->net;
    uv_poll_stop(&l->poll);
    counter_add(&net->config.counters->accept_pauses, 1);
    log_warn(net->config.log, LOG_GROUP_NET, "new connections have to wait",
             LOG_TEXT("reason", strerror(reason)));
}

/* A small request takes less time than to wake another loop, so a few connections share one.
 * balance.c spreads those that turn out to carry many bytes. Nets with equal numbers take turns. */
static struct net *choose_net(struct net *net)
{
    unsigned n = net->config.n_nets;
    unsigned fewest = UINT_MAX;
    unsigned chosen = 0;
    for (unsigned i = net->config.preferred_net; i < net->config.preferred_net + n; i++) {
        unsigned has = atomic_load(&net->config.all_counters[i % n]->connections_open);
        if (has < FEW_CONNECTIONS && !net_is_held_up(net, i % n))
            return net->config.nets[i % n];
    }
    for (unsigned i = net->next_net; i < net->next_net + n; i++) {
        unsigned has = atomic_load(&net->config.nets[i % n]->config.counters->connections_open);
        if (has < fewest && !net_is_held_up(net, i % n)) {
            fewest = has;
            chosen = i % n;
        }
    }
    net->next_net = chosen + 1;
    return net->config.nets[chosen];
}

static void hand_over(struct net *net, struct connection *c)
{
    if (c->net == net) {
        connection_open(c);
        return;
    }
    uv_mutex_lock(net->config.mutex);
    list_append(&c->net->accepted, &c->link);
    uv_async_send(&c->net->wakeup);
    uv_mutex_unlock(net->config.mutex);
}

static void reject_client(struct net *net, struct stream stream)
{
    counter_add(&net->config.counters->connections_refused, 1);
    if (net->rejects >= REJECTS_MAX) {
        stream.transport->close(&stream);
        return;
    }
    struct connection *c = connection_new(net, stream, true);
    if (!c || !connection_open(c))
        return;
    struct error error;
    handshake_report_no_place(net, &error);
    connection_reject(c, &error);
}

static void accept_client(struct listener *l, int fd)
{
    struct stream stream = stream_of(l->transport, fd);
    struct net *chosen = choose_net(l->net);
    if (!handshake_has_room(l->net, &stream)) {
        reject_client(l->net, stream);
        return;
    }
    struct connection *c = connection_new(chosen, stream, false);
    if (!c)
        return;
    counter_add(&l->net->config.counters->connections_accepted, 1);
    hand_over(l->net, c);
}

static bool lacks_resources(int reason)
{
    return reason == EMFILE || reason == ENFILE || reason == ENOBUFS || reason == ENOMEM;
}

/* More new clients would replace the clients whose handshakes wait for a turn. But if turns are
 * long, a flood fills the queue of the kernel, which then drops the clients of all addresses. */
static int accepts_in_turn(const struct listener *l)
{
    struct tcp_info info = {0};
    getsockopt(l->fd, IPPROTO_TCP, TCP_INFO, &info, &(socklen_t){sizeof info});
    if (info.tcpi_unacked > BACKLOG / 2) /* for a listener, this is the length of its queue */
        return HANDSHAKES_MAX;
    return l->net->unauthenticated_paused ? ACCEPTS_PER_TURN / 8 : ACCEPTS_PER_TURN;
}

static void listener_on_readable(uv_poll_t *poll, int status, int events)
{
    struct listener *l = poll->data;
    (void)events;
    if (status < 0) {
        pause_accepting(l, -status);
        return;
    }
    const int most = accepts_in_turn(l);
    for (int i = 0; i < most; i++) {
        int fd = accept4(l->fd, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
        if (fd >= 0)
            accept_client(l, fd);
        else if (lacks_resources(errno)) {
            pause_accepting(l, errno);
            return;
        } else if (errno == EAGAIN || errno == EWOULDBLOCK)
            return;
        /* Other errors: this client has closed the connection already. */
    }
}

void listeners_resume(struct net *net)
{
    list_each (link, &net->listeners) {
        struct listener *l = list_entry(link, struct listener, link);
        if (!uv_is_active((uv_handle_t *)&l->poll) && !uv_is_closing((uv_handle_t *)&l->poll))
            uv_poll_start(&l->poll, UV_READABLE, listener_on_readable);
    }
}

/* Takes the socket and its file. Returns 0 or an errno. */
static int listener_start(struct net *net, int fd, const struct transport *transport,
                          struct unix_file *file)
{
    struct listener *l = malloc(sizeof *l);
    if (l)
        *l = (struct listener){.net = net, .fd = fd, .transport = transport, .file = *file};
    const int failure = l ? -uv_poll_init(net->loop, &l->poll, fd) : ENOMEM;
    if (failure != 0) {
        unix_file_remove(file);
        close(fd);
        free(l);
        return failure;
    }
    l->poll.data = l;
    list_append(&net->listeners, &l->link);
    uv_poll_start(&l->poll, UV_READABLE, listener_on_readable);
    return 0;
}

enum code net_listen(struct net *net, struct ip_address *address, struct error *error)
{
    struct unix_file none = {.path = ""};
    const int fd = ip_address_bind(address, BACKLOG);
    const int failure = fd < 0 ? errno : listener_start(net, fd, &transport_tcp, &none);
    if (failure == 0)
        return CODE_OK;
    return error_set(error, CODE_UNAVAILABLE, "cannot listen on %s: %s", address->text,
                     strerror(failure));
}

enum code net_listen_unix(struct net *net, const char *path, mode_t mode, struct error *error)
{
    struct unix_file file;
    int fd;
    const bool has_other_users = net->config.handshakes->local_needs_token;
    if (unix_file_listen(&file, path, mode, has_other_users, BACKLOG, &fd, error) != CODE_OK)
        return error->code;
    net->config.handshakes->local.socket_is_public = (file.mode & S_IWOTH) != 0;
    net->config.handshakes->local.group = file.group;
    if (file.mode != mode)
        log_warn(net->config.log, LOG_GROUP_NET,
                 "other users must connect over TCP: with --local token, they can use the Unix "
                 "socket only since Linux 6.16",
                 LOG_TEXT("unix", path));
    const int failure = listener_start(net, fd, &transport_unix_server, &file);
    if (failure == 0)
        return CODE_OK;
    return error_set(error, CODE_UNAVAILABLE, "cannot listen on unix:%s: %s", path,
                     strerror(failure));
}

static void listener_on_closed(uv_handle_t *handle)
{
    struct listener *l = handle->data;
    list_remove(&l->link);
    close(l->fd);
    free(l);
}

void net_stop_listening(struct net *net)
{
    list_each (link, &net->listeners) {
        struct listener *l = list_entry(link, struct listener, link);
        if (uv_is_closing((uv_handle_t *)&l->poll))
            continue;
        unix_file_remove(&l->file);
        uv_close((uv_handle_t *)&l->poll, listener_on_closed);
    }
}
