/* One connection, from its first byte to its last.
 *
 * handshake.c finds out whether the client uses TLS, and who it is. Then a request takes these
 * steps:
 * 1. read_some: bytes are read into a buffer that all connections of the loop share.
 * 2. read_header: the prefix and the header of a frame are complete.
 * 3. The header becomes an event of the core (incoming.c). The thread pool reads long headers.
 * 4. The core decides what happens to the body of a push (connection.intake):
 *    - INTAKE_WAITING: there is no staging yet. Nothing is read until there is.
 *    - INTAKE_GRANTED, fill_staging: the next reads go directly into staging. Tensors that are in
 *      buffers are copied there. A store on a disk writes the body meanwhile. When the body is
 *      complete and written, the core gets an event.
 *    - INTAKE_HELD: the push waits for those of other workers, and the next requests are read. It
 *      is flushed if one of them is postponed, or the connection ends. The end waits for it.
 *    - INTAKE_REFUSED: the push was refused while its body was being received. Staging is
 *      returned.
 *    - INTAKE_DISPUTED: the push is refused, but the reason is not known yet. Nothing is read.
 *    - INTAKE_NONE, drop_body: the push was refused at once. The body is read and dropped.
 * 5. flush: the responses of the core (replies.c) are sent.
 *
 * How a connection ends:
 * 6. The client has ended its sending side: it still gets all answers, also those of pulls that
 *    wait. Then the connection is closed. A push whose body is incomplete is dropped. If the
 *    client has closed its whole socket, TCP looks the same until the server sends something: see
 *    find_closed_peer(). A client that owes a goodbye has vanished, so its pulls do not wait.
 * 7. DRAINING: a frame was invalid, or the server stops. The last responses are sent, then the
 *    server closes its side. Received bytes are dropped until the client closes, or for DRAIN_MS.
 *    Without this wait, the kernel would reset the connection, and the client would lose the
 *    responses.
 * 8. The socket fails, or a frame makes no progress for idle_ms: the connection is closed at once.
 *
 * All other functions only note what happened. connection_turn() acts on the notes, and is the only
 * function that closes a connection. */
#include "net/connection.h"

#include <errno.h>
#include <inttypes.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "core/limits.h"
#include "net/handshake.h"
#include "net/sharing.h"

enum {
    BODY_BYTES = 1 << 20,   /* a read into staging; fits a CPU's cache, where the body is checked */
    TURN_BYTES = 1 << 20,   /* read from a connection in one turn */
    REQUEST_COST = 1 << 10, /* added to the bytes of a turn for each request */
    TURN_MS = 2,            /* a turn begins no further request after this time */
    FDS_PAUSE_SWEEPS = 240, /* a minute in which clients get no new buffers and views */
    DRAIN_MS = 1000,
    DEFERRED_BYTES_MAX = 4096,
    HURRY_MS = 2000, /* replaces idle_ms for unread replies, while they keep too much memory */
    HEADER_FREE_BYTES = 16 << 10, /* smaller headers are in no budget */
};

static bool is_copying(const struct connection *c)
{
    return c->sharing && c->sharing->copying;
}

static bool takes_requests(const struct connection *c)
{
    return c->intake == INTAKE_NONE || c->intake == INTAKE_HELD;
}

/* -- Parsing frames. Each function returns false when it needs more bytes -- */

/* The memory of large headers that arrive in pieces is limited for all connections together. */
static void charge_header(struct connection *c)
{
    struct error error;
    const size_t bytes = c->reader.partial_capacity;
    if (bytes <= HEADER_FREE_BYTES)
        return;
    if (budget_charge(c->net->config.headers, bytes - c->header_bytes)) {
        c->header_bytes = bytes;
        return;
    }
    error_set(
        &error, CODE_RESOURCE_EXHAUSTED,
        "the headers of all clients need too much memory; try again later (GRADFOLDD_MEMORY)");
    connection_refuse(c, 0, &error);
    c->state = CONNECTION_DRAINING;
}

static void release_header(struct connection *c)
{
    budget_discharge(c->net->config.headers, c->header_bytes);
    c->header_bytes = 0;
    frame_reader_trim(&c->reader);
}

static uint64_t coarse_now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

static void continue_later(struct connection *c)
{
    if (list_empty(&c->again))
        list_append(&c->net->again, &c->again);
}

/* A short request about a job with many nodes can take milliseconds. So a turn also ends by the
 * clock. */
static bool turn_has_time(struct connection *c)
{
    const uint64_t now_ms = coarse_now_ms();
    if (c->turn_end_ms == 0)
        c->turn_end_ms = now_ms + TURN_MS;
    if (now_ms < c->turn_end_ms)
        return true;
    continue_later(c);
    return false;
}

static bool note_header(struct connection *c, bool is_handled)
{
    c->reads_header = !is_handled;
    if (is_handled && c->header_bytes > 0)
        release_header(c);
    return is_handled || c->is_postponed;
}

static bool read_header(struct connection *c)
{
    struct error error;
    size_t used = 0;
    if (c->input.n == 0 || sender_full(&c->sender) || !turn_has_time(c))
        return false;
    enum frame_event event = frame_reader_feed(&c->reader, c->input.at, c->input.n, &used, &error);
    c->input.at += used;
    c->input.n -= used;
    if (event == FRAME_MORE) {
        if (c->reader.partial_capacity > c->header_bytes)
            charge_header(c);
        return false;
    }
    if (event == FRAME_ERROR) {
        connection_refuse(c, 0, &error);
        c->state = CONNECTION_DRAINING;
        return false;
    }
    counter_add(&c->net->config.counters->requests_received, 1);
    c->turn_bytes += REQUEST_COST;
    c->unmarked_requests++;
    return note_header(c, incoming_handle(c));
}

/* Takes up to `most` bytes of the body from the input. Returns how many. */
static size_t take_body(struct connection *c, uint64_t most)
{
    size_t n = c->input.n < most ? c->input.n : (size_t)most;
    c->input.at += n;
    c->input.n -= n;
    c->body_left -= n;
    return n;
}

static bool drop_body(struct connection *c)
{
    return take_body(c, c->body_left) > 0;
}

/* n more bytes of the body are in the staging. */
static void body_arrived(struct connection *c, uint64_t n)
{
    const uint64_t before = c->peer.intake.check.received;
    body_received(&c->peer.intake, n);
    connection_keep_pieces(c, before);
}

static bool fill_staging(struct connection *c)
{
    if (body_is_complete(&c->peer.intake)) {
        if (!connection_keep_body(c, false))
            return false;
        connection_submit(c, &(struct event){.kind = EVENT_BODY_COMPLETE, .peer = &c->peer});
        return true;
    }
    if (c->body_left == 0) { /* the tensors are in buffers */
        sharing_copy(c->sharing);
        return !is_copying(c);
    }
    uint64_t room;
    unsigned char *to = body_room(&c->peer.intake, &room);
    const unsigned char *from = c->input.at;
    size_t n = take_body(c, room);
    if (n == 0)
        return false;
    memcpy(to, from, n);
    body_arrived(c, n);
    return true;
}

/* Handles the next part of the input. Returns false if that needs more bytes, or a decision of the
 * core, or the end of a copy. */
static bool take_step(struct connection *c)
{
    const bool is_open = c->state == CONNECTION_OPEN && !c->must_close;
    if (!is_open)
        c->input.n = 0;
    if (!is_open && !c->has_held_push)
        return false;
    if (is_copying(c)) {
        if (c->intake == INTAKE_REFUSED)
            c->sharing->is_cancelled = true;
        return false;
    }
    if (is_open && c->reads_header && !c->is_postponed)
        return note_header(c, incoming_continue(c));
    if (c->intake == INTAKE_NONE && c->is_postponed)
        return note_header(c, incoming_handle(c));
    if (c->intake == INTAKE_NONE)
        return c->body_left > 0 ? drop_body(c) : read_header(c);
    if (c->intake == INTAKE_HELD && is_open && !c->eof && !c->is_postponed)
        return read_header(c);
    if (c->intake == INTAKE_HELD) {
        connection_submit(c, &(struct event){.kind = EVENT_FLUSH, .peer = &c->peer});
        return true;
    }
    if (c->intake == INTAKE_WAITING || c->intake == INTAKE_DISPUTED)
        return false;
    if (c->intake == INTAKE_GRANTED && (!c->eof || c->has_held_push))
        return fill_staging(c);
    if (!connection_keep_body(c, true))
        return false;
    connection_submit(c, &(struct event){.kind = EVENT_BODY_DROPPED, .peer = &c->peer});
    return true;
}

/* -- Reading -- */

static bool wants_bytes(struct connection *c)
{
    if (c->eof || c->must_close || c->input.n > 0)
        return false;
    if (c->state != CONNECTION_OPEN)
        return c->state == CONNECTION_DRAINING;
    if (takes_requests(c))
        return !c->reads_header && (c->body_left > 0 || !sender_full(&c->sender));
    return c->intake == INTAKE_GRANTED && c->body_left > 0;
}

static void refuse_damage(struct connection *c)
{
    struct error error;
    if (c->state != CONNECTION_OPEN)
        return;
    error_set(&error, CODE_MALFORMED, "cannot decompress a request: the data is damaged");
    connection_refuse(c, 0, &error);
    c->state = CONNECTION_DRAINING;
}

/* Returns false after a short read: the socket has no more bytes for now, or they are costly. */
static bool read_some(struct connection *c)
{
    struct stream *stream = &c->socket.stream;
    struct iovec to = {c->net->shared, sizeof c->net->shared};
    bool in_staging = c->state == CONNECTION_OPEN && c->intake == INTAKE_GRANTED;
    if (in_staging) {
        uint64_t room;
        to.iov_base = body_room(&c->peer.intake, &room);
        to.iov_len = room < BODY_BYTES ? (size_t)room : BODY_BYTES;
    }
    const uint64_t before = stream->received;
    ssize_t n = stream->transport->read(stream, &to, 1);
    if (n > 0 || stream->received > before) /* a part of a section is progress, too */
        c->read_ms = uv_now(c->net->loop);
    if (n <= 0) {
        if (n == 0)
            c->eof = true;
        else if (n == -EBADMSG)
            refuse_damage(c);
        else if (n != -EAGAIN)
            c->must_close = true;
        return false;
    }
    counter_add(&c->net->config.counters->bytes_received, (uint64_t)n);
    c->turn_bytes += (size_t)n;
    if (in_staging) {
        body_arrived(c, (uint64_t)n);
        c->body_left -= (uint64_t)n;
    } else {
        free(c->input.held);
        c->input.held = NULL;
        c->input.at = c->net->shared;
        c->input.n = (size_t)n;
    }
    return (size_t)n == to.iov_len;
}

/* Copies the bytes that are not handled yet, because other connections reuse the shared buffer. */
static void hold_input(struct connection *c)
{
    if (c->input.n == 0) {
        free(c->input.held);
        c->input.held = NULL;
    } else if (!c->input.held) {
        c->input.held = malloc(c->input.n);
        if (!c->input.held) {
            c->input.n = 0;
            c->must_close = true;
            return;
        }
        memcpy(c->input.held, c->input.at, c->input.n);
        c->input.at = c->input.held;
    }
}

/* -- Sending -- */

static void return_pulls(struct connection *c)
{
    struct pull *pull;
    while ((pull = sender_take_done(&c->sender)))
        connection_submit(c, &(struct event){.kind = EVENT_SENT, .pull = pull});
}

/* Are there bytes that the socket has not taken? */
static bool has_unsent(const struct connection *c)
{
    return !sender_idle(&c->sender) || c->socket.stream.unsent > 0;
}

/* May all unsent responses wait for the next one? The next sweep ends that wait. */
static bool defers_responses(const struct connection *c)
{
    const struct send_queue *queue = &c->sender.queue;
    return !queue->is_urgent && queue->bytes < DEFERRED_BYTES_MAX && c->socket.stream.unsent == 0 &&
           c->state == CONNECTION_OPEN && !c->eof;
}

static void ask_for_records(struct connection *c)
{
    const uint64_t batch = sender_awaited_batch(&c->sender);
    if (batch <= c->asked_batch)
        return;
    c->asked_batch = batch;
    c->net->config.write_records(c->net->config.ctx);
}

static void flush(struct connection *c)
{
    if (c->state == CONNECTION_ARRIVING || !has_unsent(c) || defers_responses(c))
        return;
    ask_for_records(c);
    const int failure = sender_flush(&c->sender, &c->socket.stream, uv_now(c->net->loop),
                                     &c->net->config.counters->bytes_sent);
    if (failure == -ETOOMANYREFS) /* clients keep too many descriptors in their sockets */
        atomic_store(&c->net->config.sharing_limits->fds_pause, FDS_PAUSE_SWEEPS);
    if (failure != 0)
        c->must_close = true;
    return_pulls(c);
}

/* -- Closing a connection -- */

/* Does a request wait, or has another loop queued a response that is not sent yet? */
static bool will_answer(struct connection *c)
{
    uv_mutex_lock(c->net->config.mutex);
    bool will = !list_empty(&c->mailed) || (c->peer.n_pulls > 0 && !c->peer.owes_goodbye);
    uv_mutex_unlock(c->net->config.mutex);
    return will;
}

/* After the client has ended its sending side: does it still receive? */
static void find_closed_peer(struct connection *c)
{
    struct pollfd socket = {.fd = c->socket.stream.fd};
    if (!c->sharing && !has_unsent(c) && sender_begin(&c->sender, &c->socket.stream) != 0)
        c->must_close = true;
    if (poll(&socket, 1, 0) != 0) /* POLLERR or POLLHUP */
        c->must_close = true;
}

static bool is_over(struct connection *c)
{
    if (c->must_close)
        return true;
    if (!c->eof || has_unsent(c) || c->has_held_push)
        return false;
    return c->state == CONNECTION_DRAINING ? c->drained_by_ms > 0 : !will_answer(c);
}

/* The core forgets the connection. False: not yet, as another thread still uses its memory. */
static bool leave_core(struct connection *c)
{
    if (!incoming_drop(c))
        return false;
    if (c->intake == INTAKE_HELD)
        connection_set_dirty(c); /* the next turn flushes the push */
    if (c->has_held_push)
        return false;
    if (is_copying(c)) {
        c->sharing->is_cancelled = true;
        return false;
    }
    if (!c->known)
        return true;
    if (!connection_keep_body(c, true))
        return false;
    connection_submit(c, &(struct event){.kind = EVENT_PEER_LOST, .peer = &c->peer});
    c->known = false;
    if (c->sharing)
        sharing_lose_views(c->sharing);
    return true;
}

static void connection_free(struct connection *c)
{
    must(list_empty(&c->mailed) && list_empty(&c->held));
    uv_mutex_lock(c->net->config.mutex);
    list_remove(&c->ticket.link);
    uv_mutex_unlock(c->net->config.mutex);
    if (c->rejected)
        c->net->rejects--;
    else
        atomic_fetch_sub(&c->net->config.counters->connections_open, 1);
    release_header(c);
    frame_reader_free(&c->reader);
    sharing_free(c->sharing);
    free(c->input.held);
    free(c->header_copy);
    free(c);
}

static void connection_on_closed(uv_handle_t *handle)
{
    struct connection *c = handle->data;
    list_remove(&c->link);
    connection_free(c);
}

static void connection_close(struct connection *c)
{
    c->state = CONNECTION_CLOSED;
    list_remove(&c->dirty);
    list_remove(&c->again);
    list_remove(&c->passing);
    balance_sweep(c, 0);
    sender_drop(&c->sender);
    return_pulls(c);
    handshake_leave(c);
    const struct handshakes *handshakes = c->net->config.handshakes;
    const struct stream stream = c->socket.stream;
    if (c->is_http)
        c->socket.stream = stream_of(&transport_tcp, -1);
    socket_close(&c->socket, connection_on_closed);
    if (c->is_http)
        handshakes->pass_http(handshakes->server, stream);
}

static bool waits_for_records(struct connection *c)
{
    uv_mutex_lock(c->net->config.mutex);
    bool waits = !list_empty(&c->held);
    uv_mutex_unlock(c->net->config.mutex);
    return waits || sender_held(&c->sender);
}

static void continue_graceful_close(struct connection *c)
{
    struct stream *stream = &c->socket.stream;
    if (waits_for_records(c)) /* net_release() wakes only connections that the core knows */
        return;
    if (!leave_core(c) || has_unsent(c) || c->drained_by_ms > 0)
        return;
    int failure = stream->transport->shut(stream);
    if (failure == -EAGAIN)
        return;
    c->drained_by_ms = uv_now(c->net->loop) + DRAIN_MS;
    if (failure != 0)
        c->must_close = true;
}

/* -- The turn -- */

static void handle_input(struct connection *c)
{
    do {
        while (take_step(c))
            ;
        list_remove(&c->dirty); /* the next lines act on the notes up to here */
        flush(c);
    } while (c->input.n > 0 && takes_requests(c) && !c->reads_header && !sender_full(&c->sender) &&
             turn_has_time(c));
}

static bool is_in_frame(const struct connection *c)
{
    return c->body_left > 0 || frame_reader_in_frame(&c->reader);
}

enum {
    PASSING_TURNS = 32 /* per millisecond, so that stalled clients cannot keep the loop busy */
};

/* Polls the connections that wait until their client has received a file descriptor. */
static void net_on_soon(uv_timer_t *timer)
{
    struct net *net = timer->data;
    struct list *link;
    for (int i = 0; i < PASSING_TURNS && (link = list_first(&net->passing)); i++) {
        list_remove(link);
        connection_set_dirty(list_entry(link, struct connection, passing));
    }
    if (!list_empty(&net->passing))
        uv_timer_start(timer, net_on_soon, 1, 0);
}

/* Arranges the next turn. reads: the connection wants more bytes. */
static void wait(struct connection *c, bool reads)
{
    const struct stream *stream = &c->socket.stream;
    const bool has_bytes = c->state != CONNECTION_ARRIVING && stream->transport->pending(stream);
    if (reads && has_bytes)
        continue_later(c);
    if (reads && !c->sharing && is_in_frame(c))
        tcp_acknowledge(c->socket.stream.fd);
    if (reads && !(c->socket.wanted & UV_READABLE))
        c->read_ms = uv_now(c->net->loop);
    bool sends =
        c->state != CONNECTION_ARRIVING && !sender_idle(&c->sender) && !defers_responses(c);
    const bool passes = sends && sender_passes(&c->sender);
    bool writes = c->socket.stream.unsent > 0 || (sends && !passes && !sender_held(&c->sender));
    if (passes && list_empty(&c->passing))
        list_append(&c->net->passing, &c->passing);
    if (passes && !uv_is_active((uv_handle_t *)&c->net->soon))
        uv_timer_start(&c->net->soon, net_on_soon, 1, 0);
    if (socket_want(&c->socket, reads, !c->must_close && writes) != 0) {
        c->must_close = true;
        connection_set_dirty(c);
    }
}

/* Reads and handles bytes until the socket has none or the turn has had its share. */
static void receive(struct connection *c, bool readable)
{
    struct stream *stream = &c->socket.stream;
    c->turn_bytes = 0;
    c->turn_end_ms = 0;
    readable |= c->abandoned;
    handle_input(c);
    readable = readable || stream->transport->pending(stream);
    while (wants_bytes(c) && readable && c->turn_bytes < TURN_BYTES) {
        readable = read_some(c);
        handle_input(c);
    }
    hold_input(c);
    if (c->abandoned && !readable) /* everything that had arrived is read */
        c->must_close = true;
}

/* Each part of a turn acts on what the parts before it have noted. */
static void act_on_notes(struct connection *c, bool readable)
{
    const bool arrives = c->state == CONNECTION_ARRIVING && !c->must_close;
    if (arrives && !handshake_continue(c)) {
        list_remove(&c->dirty);
        wait(c, true);
        return;
    }
    receive(c, readable || arrives); /* a request can follow the handshake at once */
    if (c->state == CONNECTION_DRAINING)
        continue_graceful_close(c);
    if (is_over(c) && leave_core(c))
        connection_close(c);
    else
        wait(c, wants_bytes(c));
}

static void connection_on_unpolled(uv_handle_t *handle)
{
    struct connection *c = handle->data;
    if (!balance_move(c)) {
        list_remove(&c->link);
        connection_open(c);
    }
}

/* A handshake costs much more than a request. So all unauthenticated clients together get one tick
 * of the coarse clock, a few milliseconds, in each pass of the loop. */
void connection_turn(struct connection *c, bool readable)
{
    if (c->is_moving) { /* connection_open() gives it a turn */
        list_remove(&c->dirty);
        return;
    }
    if (c->is_answered)
        handshake_wake(c);
    if (connection_rests(c)) {
        list_remove(&c->dirty);
        continue_later(c);
        must(socket_want(&c->socket, false, false) == 0); /* only starting to poll can fail */
        return;
    }
    const uint64_t began_ms = c->must_authenticate ? coarse_now_ms() : 0;
    act_on_notes(c, readable);
    if (began_ms > 0 && coarse_now_ms() > began_ms)
        c->net->unauthenticated_paused = true;
    if (is_copying(c)) /* the thread pool reports the end of the copy to this loop */
        return;
    if (balance_wants_move(c)) {
        c->is_moving = true;
        list_remove(&c->again);
        list_remove(&c->passing); /* wait() adds it to the list of its next loop */
        uv_close((uv_handle_t *)&c->socket.poll, connection_on_unpolled);
    }
}

static void connection_on_ready(struct socket *socket, bool readable, bool writable)
{
    struct connection *c = list_entry(socket, struct connection, socket);
    if (writable)
        c->sender.blocked = false;
    connection_turn(c, readable);
}

/* -- Notes from outside -- */

void connection_reject(struct connection *c, const struct error *error)
{
    connection_refuse(c, 0, error);
    if (c->state != CONNECTION_ARRIVING)
        c->state = CONNECTION_DRAINING;
    connection_set_dirty(c);
}

void connection_close_gracefully(struct connection *c)
{
    bool quiet = c->state == CONNECTION_OPEN && c->intake == INTAKE_NONE && c->body_left == 0 &&
                 c->input.n == 0 && sender_idle(&c->sender) && !frame_reader_in_frame(&c->reader);
    if (quiet || c->state == CONNECTION_ARRIVING)
        c->must_close = true;
    else if (c->state == CONNECTION_OPEN)
        c->state = CONNECTION_DRAINING;
    connection_set_dirty(c);
}

/* Has the connection moved fewer bytes in the last period than --min-rate demands? */
static bool is_too_slow(struct pace *pace, bool active, uint64_t bytes, uint64_t now_ms,
                        uint64_t period_ms, uint64_t rate)
{
    bool over = pace->since_ms > 0 && now_ms - pace->since_ms >= period_ms;
    if (active && pace->since_ms > 0 && !over)
        return false;
    uint64_t moved = bytes - pace->bytes;
    *pace = (struct pace){active ? now_ms : 0, bytes};
    return active && over && moved < rate * period_ms / 1000;
}

/* Does the client leave long responses unread while their budget is short? */
static bool keeps_headers_from_others(const struct connection *c)
{
    const struct budget *budget = c->net->config.headers;
    return c->sender.queue.bytes > LIMIT_OUTGOING_BYTES &&
           budget_left(budget) < budget->bytes_max / 2;
}

/* Notes that the connection must close if a request or a response stands still or is too slow. */
static void check_progress(struct connection *c, uint64_t now_ms)
{
    const struct net_config *config = &c->net->config;
    const bool waits =
        c->state == CONNECTION_OPEN && is_in_frame(c) && (c->socket.wanted & UV_READABLE);
    const bool sends = !sender_idle(&c->sender) && !sender_held(&c->sender);
    const bool in_hurry = c->overdue_ms > 0 || keeps_headers_from_others(c);
    const uint64_t idle_ms = config->idle_ms;
    const uint64_t send_ms = in_hurry && HURRY_MS < idle_ms ? HURRY_MS : idle_ms;
    const uint64_t rate = config->min_rate;
    const bool receives_slowly =
        is_too_slow(&c->receiving, waits, c->socket.stream.received, now_ms, idle_ms, rate);
    const bool sends_slowly =
        is_too_slow(&c->sending, sends, c->sender.sent, now_ms, send_ms, rate);
    struct error error;
    if (receives_slowly || sends_slowly)
        error_set(&error, CODE_DEADLINE_EXCEEDED,
                  "less than %" PRIu64 " bytes a second (--min-rate)", rate);
    else if (sender_stalled(&c->sender, now_ms, send_ms) ||
             (waits && now_ms - c->read_ms >= idle_ms))
        error_set(&error, CODE_DEADLINE_EXCEEDED, "no progress for %" PRIu64 " ms", idle_ms);
    else if (c->overdue_ms > 0 && now_ms - c->overdue_ms >= idle_ms)
        error_set(&error, CODE_DEADLINE_EXCEEDED,
                  "it still reads a retired round, whose memory a job has needed for %" PRIu64
                  " ms",
                  idle_ms);
    else
        return;
    counter_add(&config->counters->connections_timed_out, 1);
    net_warn(c->net, "connection timed out", c->name, &error);
    c->must_close = true;
}

/* A client can ask for a reply of any length. So the end of its token also ends such a reply. */
static void check_bodies(struct connection *c)
{
    struct error error;
    if (c->sender.queue.pulls == 0 || authorize_connection(c, &error) == CODE_OK)
        return;
    net_warn(c->net, "connection closed during a pull", c->name, &error);
    c->must_close = true;
}

/* The checks only note what they find. The next turn acts on it. */
void connection_sweep(struct connection *c, uint64_t now_ms)
{
    if (c->state == CONNECTION_CLOSED)
        return;
    balance_sweep(c, now_ms);
    if (!sender_idle(&c->sender) && !c->sender.queue.is_urgent) {
        c->sender.queue.is_urgent = true;
        connection_set_dirty(c);
    }
    check_progress(c, now_ms);
    check_bodies(c);
    heartbeat_sweep(c, now_ms);
    heartbeat_probe(c, now_ms);
    handshake_sweep(c, now_ms);
    authorize_sweep(c);
    if (c->drained_by_ms > 0 && now_ms >= c->drained_by_ms)
        c->must_close = true;
    if (c->eof && c->state == CONNECTION_OPEN && will_answer(c))
        find_closed_peer(c);
    if (c->must_close)
        connection_set_dirty(c);
}

/* -- The beginning -- */

struct connection *connection_new(struct net *net, struct stream stream, bool rejected)
{
    struct connection *c = calloc(1, sizeof *c);
    bool shares = stream.transport == &transport_unix_server;
    if (c && shares)
        c->sharing = sharing_new(c);
    if (!c || (shares && !c->sharing)) {
        stream.transport->close(&stream);
        free(c);
        return NULL;
    }
    c->net = net;
    c->socket.stream = stream;
    c->rejected = rejected;
    c->is_early = net->config.handshakes->is_restoring;
    c->known = !rejected && !c->is_early;
    socket_name(&c->socket, c->name);
    peer_init(&c->peer);
    list_init(&c->link);
    list_init(&c->dirty);
    list_init(&c->again);
    list_init(&c->passing);
    list_init(&c->mailed);
    list_init(&c->held);
    list_init(&c->long_header);
    list_init(&c->ticket.link);
    send_queue_init(&c->mail, net->config.headers);
    sender_init(&c->sender, net->config.headers);
    c->sender.safe = net->config.progress ? &net->config.progress->safe : NULL;
    frame_reader_init(&c->reader, &net->limits);
    if (rejected)
        net->rejects++;
    else
        atomic_fetch_add(&net->config.counters->connections_open, 1);
    handshake_begin(c);
    return c;
}

bool connection_open(struct connection *c)
{
    struct net *net = c->net;
    if (socket_open(&c->socket, net->loop, connection_on_ready) != 0) {
        must(!c->is_moving); /* libuv itself aborts if epoll refuses a socket that it has had */
        handshake_leave(c);
        connection_free(c);
        return false;
    }
    if (c->socket.stream.transport == &transport_tcp)
        tcp_set_options(c->socket.stream.fd);
    c->socket.poll.data = c;
    c->is_moving = false;
    c->opened_ms = uv_now(net->loop);
    list_append(&net->connections, &c->link);
    connection_set_dirty(c);
    return true;
}
