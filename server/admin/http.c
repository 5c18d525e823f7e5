/* libmicrohttpd on a libuv loop.
 *
 * 1. libmicrohttpd names one epoll descriptor and one time at which it wants to run.
 * 2. When the descriptor is readable or the time has come, MHD_run() does all work that does not
 *    block. A long answer continues in the next turn of the loop, after other clients. An idle
 *    handle does that: libuv would run a timer of 0 ms again at once.
 *
 * What can go wrong:
 *   A client sends nothing     libmicrohttpd closes the connection after limits.idle_s.
 *   A client sends very slowly Each request has a deadline, limits.request_ms after the connection
 *                              or the previous answer.
 *   A client sends no HTTP     libmicrohttpd answers 4xx and closes the connection.
 *   A client sends and closes  libmicrohttpd can miss the end: see http_report_ends(). */
#include "admin/admin_internal.h"

#include <openssl/crypto.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum {
    CONNECTION_BYTES = 16384 /* memory of one connection for its request and answer */
};

struct http_connection {
    struct list link;
    uint64_t deadline_ms; /* deadline of the connection, on the loop's clock */
    int fd;
    struct http_peer peer;
    bool has_ended; /* the client sends no more, and libmicrohttpd has got an event for that */
};

/* All connections get the same time, so the list stays sorted when c moves to its end. */
static void http_renew_deadline(struct admin *admin, struct http_connection *c)
{
    list_remove(&c->link);
    c->deadline_ms = uv_now(admin->wakeup.loop) + admin->config.limits.request_ms;
    list_append(&admin->connections, &c->link);
}

/* Removes the connection with this descriptor from admin.added. Returns NULL if there is none. */
static struct http_connection *http_take_added(struct admin *admin, int fd)
{
    list_each (link, &admin->added) {
        struct http_connection *c = list_entry(link, struct http_connection, link);
        if (c->fd == fd) {
            list_remove(link);
            return c;
        }
    }
    return NULL;
}

/* -- Callbacks of libmicrohttpd -- */

static void http_on_connection(void *context, struct MHD_Connection *connection,
                               void **socket_context, enum MHD_ConnectionNotificationCode what)
{
    struct admin *admin = context;
    struct http_connection *c = *socket_context;
    if (what == MHD_CONNECTION_NOTIFY_STARTED) {
        admin->n_connections++;
        const int fd =
            MHD_get_connection_info(connection, MHD_CONNECTION_INFO_CONNECTION_FD)->connect_fd;
        *socket_context = c = http_take_added(admin, fd);
        if (c != NULL)
            http_renew_deadline(admin, c);
        return;
    }
    admin->n_connections--;
    if (c != NULL) {
        list_remove(&c->link);
        free(c);
        *socket_context = NULL;
    }
}

static struct http_connection *http_connection_of(struct MHD_Connection *connection)
{
    const union MHD_ConnectionInfo *info =
        MHD_get_connection_info(connection, MHD_CONNECTION_INFO_SOCKET_CONTEXT);
    return info != NULL ? info->socket_context : NULL;
}

/* Returns the path behind "/KEY", or NULL if it does not begin so. key NULL: the whole path. */
static const char *http_skip_key(const char *url, const char *key)
{
    if (key == NULL)
        return url;
    const size_t n = strlen(key);
    return strlen(url) > n && CRYPTO_memcmp(url + 1, key, n) == 0 ? url + 1 + n : NULL;
}

/* libmicrohttpd calls this function after the headers of a request, for each part of its body, and
 * at its end. An answer before the end closes the connection: only refusals are sent so early. */
static enum MHD_Result http_on_request(void *context, struct MHD_Connection *connection,
                                       const char *url, const char *method, const char *version,
                                       const char *upload, size_t *upload_size, void **request)
{
    struct admin *admin = context;
    (void)version;
    (void)upload;
    const struct http_connection *c = http_connection_of(connection);
    if (c == NULL) /* without its entrance, no rule applies to the client */
        return MHD_NO;
    if (c->peer.entrance == ENTRANCE_EXTRA_ADDRESS)
        url = http_skip_key(url, admin->config.key);
    if (*request != NULL && *upload_size > 0)
        return MHD_NO;
    if (*request != NULL)
        return route_request(admin, connection, &c->peer, method, url);
    *request = admin; /* not NULL, so that http_on_answered() counts the request */
    admin->answering++;
    admin->requests++;
    log_debug(admin->config.log, LOG_GROUP_ADMIN, "request", LOG_TEXT("method", method),
              LOG_TEXT("path", url != NULL ? url : ""));
    if (route_allows(method))
        return MHD_YES;
    return route_request(admin, connection, &c->peer, method, url);
}

static void http_on_answered(void *context, struct MHD_Connection *connection, void **request,
                             enum MHD_RequestTerminationCode how)
{
    struct admin *admin = context;
    (void)how;
    if (*request == NULL)
        return;
    *request = NULL;
    admin->answering--;
    struct http_connection *c = http_connection_of(connection);
    if (c != NULL)
        http_renew_deadline(admin, c);
}

/* Disables the decoding of %XX in libmicrohttpd. route.c decodes names, because it must refuse %00
 * and distinguish %2F from a slash. */
static size_t http_keep_escapes(void *context, struct MHD_Connection *connection, char *text)
{
    (void)context;
    (void)connection;
    return strlen(text);
}

static void http_on_message(void *context, const char *format, va_list args)
    __attribute__((format(printf, 2, 0)));
static void http_on_message(void *context, const char *format, va_list args)
{
    struct admin *admin = context;
    char message[256];
    if (!log_wants(admin->config.log, LOG_LEVEL_DEBUG))
        return;
    vsnprintf(message, sizeof message, format, args);
    log_debug(admin->config.log, LOG_GROUP_ADMIN, "message of libmicrohttpd",
              LOG_TEXT("detail", message));
}

/* -- Run libmicrohttpd -- */

/* Shuts down the connections whose deadline is over; libmicrohttpd then closes them. Returns the
 * time to the next deadline. UINT64_MAX: there is none. */
static uint64_t http_expire(struct admin *admin)
{
    const uint64_t now_ms = uv_now(admin->wakeup.loop);
    list_each (link, &admin->connections) {
        const struct http_connection *c = list_entry(link, struct http_connection, link);
        if (c->deadline_ms > now_ms)
            return c->deadline_ms - now_ms;
        shutdown(c->fd, SHUT_RDWR);
        list_remove(link);
    }
    return UINT64_MAX;
}

/* libmicrohttpd 0.9.75 waits for a new event after a short read. If the end of the stream came with
 * these bytes, there is none, and the connection would stay. shutdown() causes an event. */
static void http_report_ends(struct admin *admin)
{
    list_each (link, &admin->connections) {
        struct http_connection *c = list_entry(link, struct http_connection, link);
        if (c->has_ended || recv(c->fd, &(char){0}, 1, MSG_PEEK | MSG_DONTWAIT) != 0)
            continue;
        c->has_ended = true;
        shutdown(c->fd, SHUT_RD);
    }
}

static void http_on_wakeup(uv_timer_t *timer);
static void http_on_turn(uv_idle_t *idle);

void http_run(struct admin *admin)
{
    MHD_UNSIGNED_LONG_LONG wait_ms = 0;
    MHD_run(admin->daemon);
    http_report_ends(admin);
    const uint64_t deadline_ms = http_expire(admin);
    if (MHD_get_timeout(admin->daemon, &wait_ms) != MHD_YES || deadline_ms < wait_ms)
        wait_ms = deadline_ms;
    uv_timer_stop(&admin->wakeup);
    uv_idle_stop(&admin->again);
    if (wait_ms == 0)
        uv_idle_start(&admin->again, http_on_turn);
    else if (wait_ms != UINT64_MAX)
        uv_timer_start(&admin->wakeup, http_on_wakeup, wait_ms, 0);
}

static void http_on_wakeup(uv_timer_t *timer)
{
    http_run(timer->data);
}

static void http_on_turn(uv_idle_t *idle)
{
    http_run(idle->data);
}

static void http_on_events(uv_poll_t *poll, int status, int events)
{
    (void)status;
    (void)events;
    http_run(poll->data);
}

int http_start(struct admin *admin, uv_loop_t *loop)
{
    const struct admin_limits *limits = &admin->config.limits;
    list_init(&admin->connections);
    list_init(&admin->added);
    admin->daemon = MHD_start_daemon(
        MHD_USE_EPOLL | MHD_USE_NO_LISTEN_SOCKET | MHD_USE_ERROR_LOG, 0, NULL, NULL,
        http_on_request, admin, MHD_OPTION_EXTERNAL_LOGGER, http_on_message, admin,
        MHD_OPTION_CONNECTION_LIMIT, 4 * limits->connections, /* closed ones count until a run */
        MHD_OPTION_CONNECTION_TIMEOUT, limits->idle_s, MHD_OPTION_CONNECTION_MEMORY_LIMIT,
        (size_t)CONNECTION_BYTES, MHD_OPTION_NOTIFY_CONNECTION, http_on_connection, admin,
        MHD_OPTION_NOTIFY_COMPLETED, http_on_answered, admin, MHD_OPTION_UNESCAPE_CALLBACK,
        http_keep_escapes, NULL, MHD_OPTION_END);
    if (admin->daemon == NULL)
        return UV_ENOMEM;
    const union MHD_DaemonInfo *info = MHD_get_daemon_info(admin->daemon, MHD_DAEMON_INFO_EPOLL_FD);
    int status = info == NULL ? UV_ENOTSUP : uv_poll_init(loop, &admin->events, info->epoll_fd);
    if (status < 0) {
        MHD_stop_daemon(admin->daemon);
        return status;
    }
    uv_idle_init(loop, &admin->again);
    uv_timer_init(loop, &admin->wakeup);
    admin->events.data = admin->again.data = admin->wakeup.data = admin;
    admin->open = 3;
    uv_poll_start(&admin->events, UV_READABLE, http_on_events);
    return 0;
}

void http_drop_oldest(struct admin *admin)
{
    struct list *first = list_first(&admin->connections);
    if (first == NULL)
        return;
    shutdown(list_entry(first, struct http_connection, link)->fd, SHUT_RDWR);
    list_remove(first);
}

void http_add(struct admin *admin, int fd, const struct http_peer *peer)
{
    /* libmicrohttpd 0.9.75 starts a connection at once, and 1.0 in its next run. If that fails, it
     * closes the descriptor without a call, and the entry stays until the number is used again. */
    free(http_take_added(admin, fd));
    struct http_connection *c = malloc(sizeof *c);
    if (c == NULL) {
        close(fd);
        return;
    }
    *c = (struct http_connection){.fd = fd, .peer = *peer};
    list_append(&admin->added, &c->link);
    MHD_add_connection(admin->daemon, fd, &peer->address.any, peer->address.length);
    /* A run can take long, so new connections share one. */
    uv_idle_start(&admin->again, http_on_turn);
}

void http_on_closed(uv_handle_t *handle)
{
    struct admin *admin = handle->data;
    if (--admin->open > 0)
        return;
    if (admin->closed != NULL)
        admin->closed(admin->closed_context);
    free(admin);
}

void http_close(struct admin *admin)
{
    uv_close((uv_handle_t *)&admin->events, http_on_closed);
    uv_close((uv_handle_t *)&admin->again, http_on_closed);
    uv_close((uv_handle_t *)&admin->wakeup, http_on_closed);
    MHD_stop_daemon(admin->daemon);
    list_each (link, &admin->added)
        free(list_entry(link, struct http_connection, link));
}
