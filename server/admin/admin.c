/* The lifecycle of the admin server.
 *
 * 1. admin_new() listens on the extra address, and admin_take_client() takes the clients of the
 *    addresses for workers. http.c answers requests on the libuv loop.
 * 2. At most limits.connections clients are connected. A further client replaces the one that has
 *    waited longest for a complete request. So clients that send nothing cannot hide /healthz.
 *    Among tunnels, the address with most connections loses one: see tunnels_add().
 * 3. admin_stop() closes the listening socket. Answers in progress get limits.stop_ms to finish.
 * 4. All libuv handles are closed. The last callback frees the admin server and calls closed().
 *
 * What can go wrong:
 *   The address is in use                   admin_new() fails.
 *   The process has no descriptors left     The server accepts again after 100 ms.
 *   A client does not read its answer       Step 4 begins after limits.stop_ms anyway. */
#include <errno.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#include "admin/admin_internal.h"

enum {
    BACKLOG = 128,
    ACCEPTS_PER_TURN = 32,
    RETRY_MS = 100,
    STOP_CHECK_MS = 10
};

static void admin_on_retry(uv_timer_t *timer);

static void admin_make_room(struct admin *admin)
{
    /* libmicrohttpd also counts the clients of replaced tunnels until its next run. */
    const unsigned factor = list_empty(&admin->tunnels) ? 1 : 2;
    if (admin->n_connections >= factor * admin->config.limits.connections)
        http_drop_oldest(admin);
}

/* Returns false if the connection must be closed. A client of this machine can choose any of the
 * machine's addresses as its own, and only a server with credentials then asks for a token. */
static bool admin_find_owner(const struct admin *admin, int fd, struct http_peer *peer)
{
    if (admin->config.credentials != NULL && !address_is_loopback(&peer->address.any))
        return true;
    return strangers_find(&admin->config.local, fd, peer->entrance == ENTRANCE_UNIX_SOCKET,
                          &peer->local);
}

/* A plain client gets a tunnel, too, because tunnels limit the clients of each address. */
void admin_take_client(struct admin *admin, struct stream stream)
{
    struct http_peer peer = {.address.length = sizeof peer.address.v6};
    if (getpeername(stream.fd, &peer.address.any, &peer.address.length) != 0) {
        stream.transport->close(&stream);
        return;
    }
    if (peer.address.any.sa_family == AF_UNIX) {
        /* A client can bind its socket to any name, so the name must not count as an address. */
        peer.address = (struct ip_address){.any.sa_family = AF_UNIX, .length = sizeof(sa_family_t)};
        peer.entrance = ENTRANCE_UNIX_SOCKET;
    } else {
        peer.entrance = stream.tls ? ENTRANCE_WORKERS_TLS : ENTRANCE_WORKERS_PLAIN;
    }
    if (!admin_find_owner(admin, stream.fd, &peer)) {
        stream.transport->close(&stream);
        return;
    }
    admin_make_room(admin);
    tunnels_add(admin, stream, &peer);
}

/* Handshakes begin later. Else a flood would fill the queue of the kernel, which drops the clients
 * of all addresses. */
static void admin_on_connection(uv_poll_t *poll, int status, int events)
{
    struct admin *admin = poll->data;
    (void)status;
    (void)events;
    for (int i = 0; i < ACCEPTS_PER_TURN; i++) {
        struct http_peer peer = {.address.length = sizeof peer.address.v6,
                                 .entrance = ENTRANCE_EXTRA_ADDRESS};
        int fd = accept4(admin->fd, &peer.address.any, &peer.address.length,
                         SOCK_NONBLOCK | SOCK_CLOEXEC);
        if (fd < 0 && (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM)) {
            uv_poll_stop(&admin->listener);
            uv_timer_start(&admin->timer, admin_on_retry, RETRY_MS, 0);
        }
        if (fd < 0)
            break; /* the loop calls again if other clients wait */
        if (!admin_find_owner(admin, fd, &peer)) {
            close(fd);
            continue;
        }
        admin_make_room(admin);
        if (admin->config.credentials)
            tunnels_add(admin, stream_of(&transport_tcp, fd), &peer);
        else
            http_add(admin, fd, &peer);
    }
    http_run(admin);
}

static void admin_on_retry(uv_timer_t *timer)
{
    struct admin *admin = timer->data;
    uv_poll_start(&admin->listener, UV_READABLE, admin_on_connection);
}

static void admin_configure(struct admin *admin, const struct admin_config *config)
{
    struct admin_limits *limits = &admin->config.limits;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    admin->started_s = (double)now.tv_sec + (double)now.tv_nsec / 1e9;
    admin->config = *config;
    limits->connections = limits->connections == 0 ? 64 : limits->connections;
    limits->idle_s = limits->idle_s == 0 ? 10 : limits->idle_s;
    limits->request_ms = limits->request_ms == 0 ? 60000 : limits->request_ms;
    limits->stop_ms = limits->stop_ms == 0 ? 1000 : limits->stop_ms;
    list_init(&admin->tunnels);
    uv_random(NULL, NULL, &admin->unauthenticated.seed, sizeof admin->unauthenticated.seed, 0,
              NULL);
}

/* Returns an error of libuv. The admin is then freed, or will be by the loop. */
static int admin_start(struct admin *admin, uv_loop_t *loop)
{
    int status = http_start(admin, loop);
    if (status < 0) {
        free(admin);
        return status;
    }
    if (admin->fd >= 0)
        status = uv_poll_init(loop, &admin->listener, admin->fd);
    if (status < 0) {
        http_close(admin);
        return status;
    }
    uv_timer_init(loop, &admin->timer);
    admin->listener.data = admin->timer.data = admin;
    admin->open++;
    if (admin->fd >= 0) {
        admin->open++;
        uv_poll_start(&admin->listener, UV_READABLE, admin_on_connection);
    }
    return 0;
}

struct admin *admin_new(uv_loop_t *loop, struct ip_address *address,
                        const struct admin_config *config, struct error *error)
{
    const int fd = address != NULL ? ip_address_bind(address, BACKLOG) : -1;
    if (address != NULL && fd < 0) {
        error_system(error, "listen");
        return NULL;
    }
    struct admin *admin = calloc(1, sizeof *admin);
    int status = UV_ENOMEM;
    if (admin != NULL) {
        admin->fd = fd;
        admin_configure(admin, config);
        status = admin_start(admin, loop);
    }
    if (status == 0)
        return admin;
    error_set(error, CODE_UNAVAILABLE, "cannot start the HTTP server: %s", uv_strerror(status));
    if (fd >= 0)
        close(fd);
    return NULL;
}

void admin_set_restored(struct admin *admin, unsigned percent)
{
    admin->state = ADMIN_RESTORING;
    admin->restored_percent = percent;
}

void admin_set_state(struct admin *admin, enum admin_state state)
{
    admin->state = state;
}

static void admin_on_stop_check(uv_timer_t *timer)
{
    struct admin *admin = timer->data;
    if (admin->answering > 0 && uv_now(timer->loop) < admin->stop_by_ms)
        return;
    uv_close((uv_handle_t *)timer, http_on_closed);
    tunnels_close(admin);
    http_close(admin);
}

void admin_stop(struct admin *admin, void (*closed)(void *context), void *context)
{
    admin->closed = closed;
    admin->closed_context = context;
    admin->state = ADMIN_STOPPING;
    admin->stop_by_ms = uv_now(admin->timer.loop) + admin->config.limits.stop_ms;
    if (admin->fd >= 0) {
        uv_close((uv_handle_t *)&admin->listener, http_on_closed);
        close(admin->fd);
    }
    uv_timer_start(&admin->timer, admin_on_stop_check, 0, STOP_CHECK_MS);
}
