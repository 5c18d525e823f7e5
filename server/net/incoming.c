/* A request, from its header to an event of the core.
 *
 * 1. read_request: the header is unpacked, checked and translated. For CreateJob, the memory of the
 *    job is made, too. This needs nothing that other connections can change.
 * 2. act: the rights of the client are checked. Hello, and requests about shared memory, are
 *    answered here. All others become events of the core.
 *
 * A header of 4 MiB needs 0.2 s, so the thread pool reads long headers. The connection does nothing
 * else until then.
 *
 * While a push of the connection is held, a pull can overtake it. Other requests are postponed: the
 * push is flushed, and their header is read again when it is decided.
 *
 * What can go wrong:
 *   1  the header is not valid, or needs too much memory: the request is refused
 *   1  the thread pool takes no work: the I/O loop reads the header
 *   2  the client may not do that: the request is refused */
#include "net/incoming.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "core/limits.h"
#include "net/connection.h"
#include "net/handshake.h"
#include "net/sharing.h"
#include "proto/header.h"
#include "wire/encode.h"

/* -- Reading the header -- */

static bool is_for_core(const Gradfold__V1__Request *message)
{
    switch (message->op_case) {
    case GRADFOLD__V1__REQUEST__OP_HELLO:
    case GRADFOLD__V1__REQUEST__OP_KEEP_ALIVE:
    case GRADFOLD__V1__REQUEST__OP_GOODBYE:
    case GRADFOLD__V1__REQUEST__OP_ADD_BUFFER:
    case GRADFOLD__V1__REQUEST__OP_DROP_BUFFER:
    case GRADFOLD__V1__REQUEST__OP_END_VIEW:
        return false;
    default:
        return true;
    }
}

/* Any thread can do this. */
static void read_request(struct incoming *r)
{
    r->code = header_unpack_request(&r->arena, r->header, r->n, &r->message, &r->error);
    if (r->code != CODE_OK) { /* in a malformed message, even the id is not reliable */
        r->id = r->code == CODE_MALFORMED ? 0 : header_request_id(r->header, r->n);
        return;
    }
    r->id = r->message->id;
    if (!header_request_strings_ok(r->header, r->n)) {
        r->message = NULL;
        r->code = error_set(&r->error, CODE_INVALID_ARGUMENT,
                            "a name contains a NUL byte or is not UTF-8");
        return;
    }
    if (!is_for_core(r->message))
        return;
    r->code =
        decode_request(&r->arena, r->message, r->body_bytes, r->buffers, &r->decoded, &r->error);
    if (r->code != CODE_OK || r->decoded.event.kind != EVENT_CREATE_JOB)
        return;
    core_draft(&r->decoded.spec, &r->draft);
    r->decoded.event.draft = &r->draft;
}

/* -- Acting on the request -- */

/* Sections can begin only if this Hello is all that the client has sent. */
static bool can_begin_sections(const struct connection *c)
{
    const struct stream *stream = &c->socket.stream;
    return !c->sharing && !stream->sections &&
           stream->received == FRAME_PREFIX_BYTES + c->reader.prefix.header_bytes;
}

/* The queue has only the answer to Hello, which is not in a section. */
static void begin_sections(struct connection *c)
{
    if (sections_wrap(&c->socket.stream, &c->net->compressor, c->sender.queue.bytes,
                      (struct iovec){NULL, 0}) != 0)
        c->must_close = true;
}

static enum code answer_hello(struct connection *c, uint64_t id, const Gradfold__V1__Hello *hello,
                              struct error *error)
{
    const struct net_config *config = &c->net->config;
    struct encoded parts;
    struct error refusal;
    char proof[TICKET_CHARS + 1];
    if (hello->protocol != PROTOCOL_VERSION)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "protocol %u is not supported; this server supports %d", hello->protocol,
                         PROTOCOL_VERSION);
    if (hello->host)
        snprintf(c->peer.host, sizeof c->peer.host, "%.*s", (int)name_span(hello->host),
                 hello->host);
    c->peer.client_id = hello->client_id;
    c->peer.lacks_optimizers = !hello->knows_optimizers;
    c->takes_heartbeats = hello->heartbeats;
    encode_done(&parts, id, GRADFOLD__V1__REQUEST__OP_HELLO);
    parts.hello.server_version = (char *)GRADFOLD_VERSION;
    parts.hello.unix_path = (char *)config->unix_path;
    SET(&parts.hello, protocol, PROTOCOL_VERSION);
    SET(&parts.hello, max_header_bytes, LIMIT_HEADER_BYTES);
    SET(&parts.hello, max_body_bytes, config->max_body_bytes);
    SET(&parts.hello, takes_goodbye, true);
    SET(&parts.hello, takes_weights, true);
    SET(&parts.hello, takes_shares, true);
    SET(&parts.hello, takes_pieces, true);
    SET(&parts.hello, takes_optimizers, true);
    SET(&parts.hello, started_us, config->started_us);
    if (config->dead_ranks != NULL) {
        parts.hello.n_dead_ranks = config->dead_ranks->n;
        parts.hello.dead_ranks = config->dead_ranks->ranks;
    }
    SET(&parts.hello, server_id, *config->server_id);
    SET(&parts.hello, survives,
        config->handshakes->forgets ? GRADFOLD__V1__SURVIVES__SURVIVES_NOTHING : config->survives);
    if (c->takes_heartbeats)
        SET(&parts.hello, heartbeat_ms, heartbeat_ms(c));
    if (c->has_ticket) {
        strangers_refuse(&c->local, &refusal);
        parts.hello.refusal = refusal.message;
    } else if (hello->lossless && can_begin_sections(c)) {
        SET(&parts.hello, lossless, true);
    }
    uv_mutex_lock(config->mutex);
    SET(&parts.hello, memory_left, core_memory_left(config->core));
    ticket_answer(c, hello, &parts.hello, proof);
    uv_mutex_unlock(config->mutex);
    connection_answer(c, &parts.response, NO_DESCRIPTOR);
    if (parts.hello.lossless)
        begin_sections(c);
    if (hello->always_compress)
        sections_always_encode(&c->socket.stream);
    return CODE_OK;
}

static enum code answer_done(struct connection *c, const Gradfold__V1__Request *message)
{
    struct encoded parts;
    encode_done(&parts, message->id, message->op_case);
    connection_answer(c, &parts.response, NO_DESCRIPTOR);
    return CODE_OK;
}

static enum code submit_request(struct connection *c, struct decoded *request, struct error *error)
{
    enum code code = authorize_request(c, &request->event, error);
    if (code != CODE_OK)
        return code;
    request->event.peer = &c->peer;
    connection_submit(c, &request->event);
    connection_describe(c);
    return CODE_OK;
}

/* The first loop runs only when the restart has advanced, so each such answer is news. */
static enum code refuse_early_client(struct connection *c, const Gradfold__V1__Request *message,
                                     struct error *error)
{
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_HELLO && message->hello->heartbeats)
        heartbeat_send_progress(c);
    c->state = CONNECTION_DRAINING;
    return error_set(error, CODE_UNAVAILABLE, RECORD_STORE_IS_RESTORING,
                     c->net->config.handshakes->restored_percent);
}

static enum code act(struct connection *c, struct incoming *r, struct error *error)
{
    const Gradfold__V1__Request *message = r->message;
    if (handshake_check(c, message, error) != CODE_OK) {
        c->state = CONNECTION_DRAINING;
        return error->code;
    }
    if (c->is_early)
        return refuse_early_client(c, message, error);
    if (c->body_left > 0 && message->op_case != GRADFOLD__V1__REQUEST__OP_PUSH &&
        message->op_case != GRADFOLD__V1__REQUEST__OP__NOT_SET)
        return error_set(error, CODE_MALFORMED,
                         "only a push can have a body; this request has one of %llu bytes",
                         (unsigned long long)c->body_left);
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_HELLO)
        return answer_hello(c, r->id, message->hello, error);
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_KEEP_ALIVE)
        return answer_done(c, message);
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_GOODBYE) {
        connection_submit(c, &(struct event){.kind = EVENT_GOODBYE, .peer = &c->peer});
        return answer_done(c, message);
    }
    if (!is_for_core(message))
        return sharing_request(c, message, error);
    if (r->code != CODE_OK) {
        *error = r->error;
        return r->code;
    }
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_PUSH)
        c->deferred_push = message->defer && message->skip == 0 ? r->id : 0;
    return submit_request(c, &r->decoded, error);
}

static bool may_overtake_push(const struct incoming *r)
{
    return r->message && r->body_bytes == 0 &&
           (r->message->op_case == GRADFOLD__V1__REQUEST__OP_PULL ||
            r->message->op_case == GRADFOLD__V1__REQUEST__OP_END_VIEW);
}

/* A long header stays in the reader's own memory. A short one may lie in the input. */
static void postpone(struct connection *c, const struct incoming *r)
{
    c->is_postponed = true;
    if (r->n > LONG_HEADER_BYTES)
        return;
    uint8_t *copy = malloc(r->n);
    if (copy)
        c->reader.header = memcpy(copy, r->header, r->n);
    else
        c->must_close = true;
    free(c->header_copy);
    c->header_copy = copy;
}

static void handle_incoming(struct connection *c, struct incoming *r)
{
    struct error error;
    if (c->intake != INTAKE_NONE && !may_overtake_push(r)) {
        postpone(c, r);
        return;
    }
    c->body_left = r->body_bytes;
    if (!r->message)
        connection_refuse(c, r->id, &r->error);
    else if (act(c, r, &error) != CODE_OK)
        connection_refuse(c, r->id, &error);
    if (!handshake_allows_more(c))
        c->state = CONNECTION_DRAINING;
}

static void incoming_forget(struct incoming *r)
{
    draft_free(&r->draft);
    arena_reset(&r->arena);
}

/* -- Long headers -- */

_Static_assert((int)LONG_HEADER_BYTES >= (int)READ_BYTES,
               "the thread pool never reads net.shared, which other connections reuse");

static void on_read(uv_work_t *work)
{
    struct long_headers *h = work->data;
    read_request(&h->request);
}

static void on_read_done(uv_work_t *work, int status)
{
    struct long_headers *h = work->data;
    (void)status; /* uv_cancel() is never called */
    h->is_read = true;
    connection_set_dirty(h->connection);
}

/* Unpacking takes time in proportion to its memory. Repeated messages are merged, and that needs
 * memory in the square of their number. So the limit of the arena follows the header's length. */
static void incoming_begin(struct incoming *r, const struct connection *c)
{
    const uint64_t factor = c->must_authenticate ? 0 : LIMIT_ARENA_FACTOR;
    const uint64_t enough =
        r->arena.used + LIMIT_HELLO_ARENA_BYTES + factor * c->reader.prefix.header_bytes;
    r->arena.limit = enough < LIMIT_HEADER_ARENA_BYTES ? enough : LIMIT_HEADER_ARENA_BYTES;
    r->header = c->reader.header;
    r->n = c->reader.prefix.header_bytes;
    r->body_bytes = c->reader.prefix.body_bytes;
    r->buffers = sharing_buffers(c);
}

static void read_next(struct long_headers *h)
{
    struct list *first = h->connection ? NULL : list_first(&h->waiting);
    if (!first)
        return;
    list_remove(first);
    h->connection = list_entry(first, struct connection, long_header);
    h->is_read = false;
    h->work.data = h;
    incoming_begin(&h->request, h->connection);
    if (uv_queue_work(h->connection->net->loop, &h->work, on_read, on_read_done) == 0)
        return;
    on_read(&h->work);
    on_read_done(&h->work, 0);
}

/* The header of h->connection is handled, or not needed any more. */
static void end_long_header(struct long_headers *h)
{
    h->connection = NULL;
    incoming_forget(&h->request);
    read_next(h);
}

bool incoming_continue(struct connection *c)
{
    struct long_headers *h = &c->net->long_headers;
    if (h->connection != c || !h->is_read)
        return false;
    handle_incoming(c, &h->request);
    end_long_header(h);
    return !c->is_postponed;
}

bool incoming_drop(struct connection *c)
{
    struct long_headers *h = &c->net->long_headers;
    list_remove(&c->long_header);
    if (h->connection != c)
        return true;
    if (h->is_read)
        end_long_header(h);
    return h->connection != c;
}

/* -- All headers -- */

bool incoming_handle(struct connection *c)
{
    struct incoming *r = &c->net->request;
    c->is_postponed = false;
    if (c->reader.prefix.header_bytes > LONG_HEADER_BYTES) {
        list_append(&c->net->long_headers.waiting, &c->long_header);
        read_next(&c->net->long_headers);
        return incoming_continue(c); /* true if the thread pool takes no work */
    }
    incoming_begin(r, c);
    read_request(r);
    handle_incoming(c, r);
    incoming_forget(r);
    return !c->is_postponed;
}
