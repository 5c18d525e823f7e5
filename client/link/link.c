/* Opens, closes and replaces the connection. link.h describes the steps. */
#include "link/link.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/random.h>
#include <unistd.h>

#include "access/environment.h"
#include "base/settings.h"
#include "link/clock.h"
#include "link/http_proxy.h"
#include "link/keep_alive.h"
#include "link/receive.h"
#include "link/report.h"
#include "link/request_queue.h"
#include "link/secure.h"
#include "tls/trust.h"

enum {
    ATTEMPT_MS = 10 * 1000, /* time for the TLS handshake, and for the server to answer Hello */
    UNIX_ATTEMPT_MS = 1000, /* time for the Unix socket to answer Hello, while TCP waits */
    HEADER_BYTES_MAX = 16 * 1024 * 1024,
    RETRY_MIN_MS = 20,
    RETRY_MAX_MS = 2000,
};

static enum link_lossless lossless_setting(void)
{
    if (setting_is(SETTING_LOSSLESS, "off"))
        return LINK_LOSSLESS_OFF;
    return setting_is(SETTING_LOSSLESS, "tunnel") ? LINK_LOSSLESS_TUNNEL : LINK_LOSSLESS_REMOTE;
}

/* Only TLS may pass through a proxy. The ranks of a private server reach each other directly. */
static const char *proxy_setting(const struct link_options *options)
{
    if (options->insecure || options->private_server)
        return NULL;
    return http_proxy_of_environment();
}

bool link_init(struct link *link, const struct address *address, const char *text,
               const struct link_options *options)
{
    const struct frame_limits limits = {HEADER_BYTES_MAX, INT64_MAX};
    uint64_t seed = (uint64_t)(uintptr_t)link ^ clock_now_ms();
    ssize_t got = getrandom(&seed, sizeof seed, GRND_NONBLOCK);
    (void)got; /* without random bytes, the seed is address and time */
    *link = (struct link){.address = *address,
                          .client_id = seed,
                          .epoch = 1,
                          .traced = options->traced,
                          .no_shared_memory = options->no_shared_memory,
                          .private_pid = options->private_server ? getpid() : 0,
                          .lossless = lossless_setting(),
                          .stream = stream_of(&transport_tcp, -1),
                          .tcp = stream_of(&transport_tcp, -1),
                          .timer_ms = NEVER};
    snprintf(link->text, sizeof link->text, "%s", text);
    list_init(&link->noted);
    list_init(&link->queue);
    list_init(&link->awaiting);
    list_init(&link->open_pulls);
    list_init(&link->open_others);
    list_init(&link->blockers);
    list_init(&link->segments.known);
    backoff_init(&link->backoff, options->retry_min_ms != 0 ? options->retry_min_ms : RETRY_MIN_MS,
                 options->retry_max_ms != 0 ? options->retry_max_ms : RETRY_MAX_MS, seed);
    frame_reader_init(&link->reader, &limits);
    arena_init(&link->arena, 0); /* reply_receive() sets the limit */
    link->in = malloc(LINK_IN_BYTES);
    link->name = options->name != NULL ? strdup(options->name) : NULL;
    if (options->token != NULL) {
        char token[TOKEN_TEXT_MAX];
        token_extract(options->token, token);
        link->token = strdup(token);
    }
    link->token_file = options->token_file != NULL ? strdup(options->token_file) : NULL;
    const bool has_routes = routes_init(&link->routes, proxy_setting(options));
    return has_routes && link->in != NULL && (options->name == NULL || link->name != NULL) &&
           (options->token == NULL || link->token != NULL) &&
           (options->token_file == NULL || link->token_file != NULL);
}

static void stream_end(struct stream *stream)
{
    stream->transport->close(stream);
}

/* Closes the connection and resets everything that belongs to it. */
static void link_reset(struct link *link)
{
    stream_end(&link->stream);
    stream_end(&link->tcp);
    routes_end(&link->routes);
    request_free(link->greeting);
    link->greeting = NULL;
    link->epoch++;
    link->fate = LINK_CONTINUES;
    link->shared = link->send_blocked = link->proven = link->dial_ready = false;
    link->has_carried_tensors = false;
    link->hold_ms = link->waiting_since_ms = 0;
    receive_reset(link);
}

void link_free(struct link *link)
{
    /* A private server stops after its last connection, which a fork would keep open. */
    if (link->private_pid == getpid() && link->stream.fd >= 0)
        shutdown(link->stream.fd, SHUT_RDWR);
    link_reset(link);
    routes_free(&link->routes);
    compressor_free(&link->compressor);
    trust_free(link->trust);
    frame_reader_free(&link->reader);
    arena_free(&link->arena);
    free(link->in);
    free(link->name);
    free(link->token);
    free(link->token_file);
}

/* -- Losing a connection ----------------------------------------------------------------------- */

/* The server's Unix socket cannot be used. Closes it and continues over TCP. */
static void link_stay_on_tcp(struct link *link)
{
    trace(link, "connected over TCP: the server's Unix socket does not answer as expected");
    stream_end(&link->stream);
    link->stream = link->tcp;
    link->tcp = stream_of(&transport_tcp, -1);
    link->shared = link->send_blocked = false;
    request_free(link->greeting);
    link->greeting = NULL;
    link->fate = LINK_CONTINUES;
    receive_reset(link);
    link->state = LINK_READY;
    link->timer_ms = NEVER;
}

static void link_lose(struct link *link, uint64_t now_ms)
{
    uint32_t pause_ms = 0;
    if (link->fate == LINK_BROKE && link_has_spare_tcp(link)) {
        link_stay_on_tcp(link);
        return;
    }
    trace(link, "%s: %s", link->state == LINK_READY ? "connection lost" : "cannot connect",
          link->fate == LINK_BROKE ? link->reason.message : "the client closes the connection");
    if (link->fate == LINK_BROKE) {
        const bool was_accepted = link->state == LINK_SECURING || link->state == LINK_GREETING;
        const bool no_answer = was_accepted && link->reason.code == GF_CLIENT_UNREACHABLE;
        report(&link->last_error, link->reason.code, "%s: %s%s", link->text, link->reason.message,
               no_answer ? LINK_PORT_ADVICE : "");
        pause_ms = backoff_next_ms(&link->backoff);
    } else if (link->stream.fd >= 0) {
        /* The kernel must not send the rest of a request that has ended. */
        const struct linger at_once = {.l_onoff = 1, .l_linger = 0};
        setsockopt(link->stream.fd, SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
    }
    link->timer_ms = now_ms + (link->proven ? 0 : pause_ms);
    link->state = LINK_PAUSING;
    link_reset(link);
    requests_return(link);
    requests_finalize(link);
}

/* -- Making a connection ----------------------------------------------------------------------- */

static void link_greet(struct link *link, uint64_t now_ms, uint32_t wait_ms)
{
    gf_error error;
    link->state = LINK_GREETING;
    link->greeting_ms = wait_ms;
    link->timer_ms = now_ms + wait_ms;
    if (hello_new_greeting(link, &error) != GF_OK)
        link_broke(link, &error);
}

/* Changes from TCP to the Unix socket of the same server. Returns false if that is impossible. */
static bool link_change_to_unix(struct link *link, uint64_t now_ms)
{
    struct stream stream;
    int failure;
    link->locked_out = false;
    const bool is_wanted = !link->no_shared_memory || link->server.refusal[0] != '\0';
    if (!is_wanted || link->address.path[0] != '\0' || link->tcp.fd >= 0 ||
        link->server.unix_path[0] == '\0' || link->server.proof[0] == '\0' ||
        link->server.ticket[0] == '\0' || !link_is_local(link))
        return false;
    failure = dial_unix(link->server.unix_path, &stream);
    link->locked_out = failure == EACCES;
    if (failure != 0)
        return false;
    link->tcp = link->stream;
    link->stream = stream;
    link->shared = !link->no_shared_memory;
    receive_reset(link);
    link_greet(link, now_ms, UNIX_ATTEMPT_MS);
    return true;
}

/* The bytes that arrived after the answer to Hello are in sections already. */
static bool link_begin_sections(struct link *link)
{
    gf_error error;
    const struct iovec early = {link->in + link->in_at, link->in_end - link->in_at};
    receive_reset(link);
    if (sections_wrap(&link->stream, &link->compressor, 0, early) == 0) {
        if (link->lossless == LINK_LOSSLESS_ALWAYS)
            sections_always_encode(&link->stream);
        return true;
    }
    report(&error, GF_CLIENT_NO_MEMORY, "no memory for a connection");
    link_broke(link, &error);
    return false;
}

/* The link to which the server with this id belongs, if that is a different link. Else NULL. */
static const struct link *link_other_owner(const struct link *link, uint32_t server_id)
{
    for (size_t i = 0; link->siblings != NULL && i < link->n_siblings; i++)
        if (&link->siblings[i] != link && link->siblings[i].server.server_id == server_id)
            return &link->siblings[i];
    return NULL;
}

/* Ends the requests, unless the refusal may pass. Where the server has answered before, a proxy or
 * another program may answer for it during a restart. */
static void link_refused(struct link *link, bool may_pass, const gf_error *reason)
{
    if (!may_pass) {
        gf_error refusal;
        report(&refusal, reason->code, "%.100s: %.400s", link->text, reason->message);
        requests_fail(link, false, &refusal);
    }
    link_broke(link, reason);
}

/* The server does not admit this user over TCP, and its Unix socket cannot be used. */
static void link_refused_as_stranger(struct link *link, bool has_answered)
{
    gf_error reason, advice = {.message = ""};
    if (link->locked_out)
        dial_unix_failed(link->server.unix_path, EACCES, GF_OK, &advice);
    const bool names_group = strchr(advice.message, '\'') != NULL;
    report(&reason, GF_PERMISSION_DENIED, "%.260s%s%.240s", link->server.refusal,
           names_group ? ". Here, " : "", names_group ? advice.message : "");
    link->has_answered = has_answered;
    link_refused(link, has_answered, &reason);
}

static void link_greeting_ends(struct link *link, uint64_t now_ms)
{
    struct hello_answer answer = *hello_answer(link->greeting);
    if (link->tcp.fd >= 0 && strcmp(answer.proof, link->server.proof) != 0) {
        /* A ticket ends with its TCP connection, so the next attempt may succeed. */
        gf_error error;
        report(&error, GF_UNAVAILABLE, "the Unix socket '%s' does not know the server's ticket",
               link->server.unix_path);
        if (link_has_spare_tcp(link))
            link_stay_on_tcp(link);
        else
            link_broke(link, &error);
        return;
    }
    const struct link *owner = link_other_owner(link, answer.server_id);
    if (owner != NULL) {
        gf_error error;
        report(&error, GF_UNAVAILABLE,
               "this address leads to a different server of the list, the one of %.100s, or to one "
               "with a copy of its state directory",
               owner->text);
        link_broke(link, &error);
        return;
    }
    request_free(link->greeting);
    link->greeting = NULL;
    link->server = answer;
    const bool had_answered = link->has_answered;
    link->has_answered = true;
    link->address.last_route = link->routes.is_through_proxy ? ROUTE_PROXY : ROUTE_DIRECT;
    link->is_on_this_host = link->shared || link_is_local(link);
    if ((answer.lossless && !link_begin_sections(link)) || link_change_to_unix(link, now_ms))
        return;
    if (answer.refusal[0] != '\0') {
        link_refused_as_stranger(link, had_answered);
        return;
    }
    trace(link, "connected to gradfoldd %s, %s shared memory, %s TLS", answer.version,
          link->shared ? "with" : "without", link->stream.tls != NULL ? "with" : "without");
    if (answer.lossless)
        trace(link, "lossless compression is used while it saves time");
    stream_end(&link->tcp);
    link->state = LINK_READY;
    link->timer_ms = NEVER;
    receive_walk(link); /* handles bytes that arrived with the answer to Hello */
}

/* Continues the handshake. */
static void link_secure(struct link *link, uint64_t now_ms)
{
    gf_error error;
    bool final;
    link->state = LINK_SECURING;
    int result = secure_continue(link, &final, &error);
    if (result == 0)
        link_greet(link, now_ms, ATTEMPT_MS);
    else if (result != -EAGAIN) {
        if (final && secure_reload_token(link)) {
            link_drop(link);
            return;
        }
        link_refused(link, !final || link->has_answered, &error);
    }
}

static void link_dialled(struct link *link, enum dial_progress progress, const gf_error *error,
                         uint64_t now_ms)
{
    link->state = LINK_DIALLING;
    link->timer_ms =
        progress == DIAL_WAITS ? routes_due_ms(&link->routes, now_ms) : now_ms + ATTEMPT_MS;
    if (progress != DIAL_WAITS)
        link->is_refused = progress == DIAL_FAILED && link->routes.dial.is_refused;
    if (progress == DIAL_FAILED && link->routes.dial.is_refused && link->private_pid != 0) {
        gf_error ended;
        report(&ended, GF_CLIENT_UNREACHABLE, "the private server '%s' is not running", link->text);
        requests_fail(link, false, &ended);
    }
    if (progress == DIAL_FAILED)
        link_broke(link, error);
    if (progress != DIAL_CONNECTED)
        return;
    link->shared = link->address.path[0] != '\0' && !link->no_shared_memory;
    if (link->routes.is_through_proxy)
        trace(link, "the connection leads through the proxy of https_proxy");
    gf_error unsafe;
    if (secure_begin(link, &unsafe) != GF_OK)
        link_refused(link, unsafe.code != GF_PERMISSION_DENIED || link->has_answered, &unsafe);
    else if (link->stream.tls != NULL)
        link_secure(link, now_ms);
    else
        link_greet(link, now_ms, ATTEMPT_MS);
}

static void link_dial_on(struct link *link, bool is_ready, uint64_t now_ms)
{
    gf_error error;
    const enum dial_progress progress =
        routes_continue(&link->routes, &link->address, is_ready, now_ms, &link->stream, &error);
    link_dialled(link, progress, &error, now_ms);
}

/* -- A connection that delivers nothing -------------------------------------------------------- */

enum {
    HEARTBEATS_MISSED = 3,
    HEARTBEAT_MARGIN_MS = 1000
};

/* Must the server send an answer, and heartbeats until then? */
static bool link_expects(const struct link *link)
{
    bool sends = !list_empty(&link->queue) &&
                 list_entry(link->queue.next, struct request, entry)->state == REQUEST_SENDING;
    return link->state == LINK_READY && link->server.heartbeat_ms != 0 &&
           (sends || !list_empty(&link->awaiting));
}

/* The time at which the connection counts as lost if the server has sent nothing, or NEVER. */
static uint64_t link_heartbeat_deadline_ms(const struct link *link)
{
    if (link->waiting_since_ms == 0 || !link_expects(link))
        return NEVER;
    return link->waiting_since_ms + (uint64_t)link->server.heartbeat_ms * HEARTBEATS_MISSED +
           HEARTBEAT_MARGIN_MS;
}

/* Drops the connection if the server has sent nothing for too long. Call this function only when
 * there is nothing to receive: heartbeats wait in the socket while no thread uses the handle. */
static void link_check_heartbeats(struct link *link)
{
    uint64_t end_ms = link_heartbeat_deadline_ms(link);
    if (end_ms == NEVER || clock_now_ms() < end_ms)
        return;
    report(&link->last_error, GF_CLIENT_UNREACHABLE, "%s: the server has sent no heartbeats",
           link->text);
    trace(link, "the server has sent no heartbeats");
    link_drop(link);
}

/* -- One loop iteration ------------------------------------------------------------------------ */

static void link_timer(struct link *link, uint64_t now_ms)
{
    gf_error error;
    if (link->state == LINK_PAUSING) {
        link->state = LINK_NONE;
        link->timer_ms = NEVER;
    } else if (link->state == LINK_DIALLING) {
        link_dial_on(link, false, now_ms);
    } else {
        report(&error, GF_CLIENT_UNREACHABLE, "the server does not answer the greeting");
        link_broke(link, &error);
    }
}

void link_tick(struct link *link, uint64_t now_ms)
{
    gf_error error;
    if (link_greeted(link) && link->fate == LINK_CONTINUES)
        link_greeting_ends(link, now_ms);
    requests_expire(link, now_ms);
    requests_finalize(link);
    if (link->fate != LINK_CONTINUES)
        link_lose(link, now_ms);
    if (link->dial_ready && link->state == LINK_SECURING) {
        link->dial_ready = false;
        link_secure(link, now_ms);
    } else if (link->dial_ready) {
        link->dial_ready = false;
        link_dial_on(link, true, now_ms);
    } else if (link->timer_ms <= now_ms) {
        link_timer(link, now_ms);
    }
    if (link->hold_ms <= now_ms)
        link->hold_ms = 0;
    keep_alive_tick(link, now_ms);
    if (link->waiting_since_ms == 0 && link_expects(link))
        link->waiting_since_ms = now_ms;
    if (link->state == LINK_NONE && link_busy(link)) {
        const enum dial_progress progress =
            routes_begin(&link->routes, &link->address, now_ms, &link->stream, &error);
        link_dialled(link, progress, &error, now_ms);
    }
}

bool link_busy(const struct link *link)
{
    return !list_empty(&link->queue) || !list_empty(&link->awaiting);
}

bool link_noted(const struct link *link)
{
    return link->fate != LINK_CONTINUES || !list_empty(&link->noted) || link_greeted(link) ||
           link->dial_ready;
}

uint64_t link_due_ms(const struct link *link)
{
    const struct heap_node *deadline = heap_first(&link->deadlines);
    uint64_t deadline_ms = link_heartbeat_deadline_ms(link);
    uint64_t due_ms = link->timer_ms < deadline_ms ? link->timer_ms : deadline_ms;
    if (link_noted(link) || link_send_wanted(link) || (link->state == LINK_NONE && link_busy(link)))
        return 0;
    if (link->stream.fd >= 0 && link->stream.transport->pending(&link->stream))
        return 0;
    if (link->hold_ms != 0 && link->hold_ms < due_ms)
        due_ms = link->hold_ms;
    if (deadline != NULL && deadline->key < due_ms)
        due_ms = deadline->key;
    return MIN(due_ms, keep_alive_due_ms(link));
}

struct pollfd link_interest(const struct link *link)
{
    if (link->state == LINK_DIALLING)
        return routes_interest(&link->routes);
    bool writes = link->send_blocked || link->stream.unsent > 0;
    return (struct pollfd){.fd = link->stream.fd, .events = writes ? POLLIN | POLLOUT : POLLIN};
}

bool link_readable(struct link *link, short revents)
{
    if (link->state == LINK_DIALLING || link->state == LINK_SECURING) {
        link->dial_ready = revents != 0;
        return false;
    }
    if (link->stream.fd < 0)
        return false;
    if (revents & POLLOUT)
        link->send_blocked = false;
    if ((revents & ~POLLOUT) != 0 || link->stream.transport->pending(&link->stream))
        return true;
    link_check_heartbeats(link);
    return false;
}
