/* Memory that a connection shares with its client.
 *
 * The server makes all shared memory, and sends its descriptors. It accepts no descriptors: closing
 * one can block forever, if it belongs to a file system of the client.
 *
 * A buffer is memory that the client writes and the server reads in place:
 * 1. AddBuffer asks for a buffer, and the answer brings its descriptor. The server keeps the buffer
 *    until DropBuffer, or until the connection ends.
 * 2. A push names buffers and offsets instead of sending a body. When the core has granted staging,
 *    the thread pool copies the tensors there. Small pushes are copied at once.
 *
 * A view is a pull that the client reads in place:
 * 3. The reply names a segment of the server. The core keeps the sums there until EndView. If the
 *    connection ends before that, the view is lost: the segment is never written again.
 *
 * What can go wrong:
 *   1  there is no memory, or no descriptor: the request is refused
 *   2  the thread pool takes no work: the I/O loop copies
 *   2  the connection ends, or the push is refused: the copy is cancelled. The connection
 *      does nothing else until the thread pool has stopped copying. */
#include "net/sharing.h"

#include <inttypes.h>
#include <stdlib.h>

#include "base/mapping.h"
#include "core/requests/pull.h"
#include "core/rounds/results.h"
#include "net/connection.h"
#include "wire/encode.h"

enum {
    COPIED_AT_ONCE_BYTES = 512 << 10, /* copying this much is faster than waking a thread */
    /* Views of smaller sums do not make a connection busy (balance.c). Such a round takes less time
     * in one loop than in two, which have to wake each other. */
    BUSY_VIEW_BYTES = 2 << 20
};

/* -- Copying -- */

static void on_copy(uv_work_t *work)
{
    struct sharing *s = work->data;
    struct intake *intake = &s->connection->peer.intake;
    uint64_t before = 0;
    while (!s->is_cancelled && body_copy(intake)) {
        connection_keep_pieces(s->connection, before);
        before = intake->check.received;
    }
}

static void on_copied(uv_work_t *work, int status)
{
    struct sharing *s = work->data;
    (void)status; /* uv_cancel() is never called */
    s->copying = false;
    connection_set_dirty(s->connection);
}

void sharing_copy(struct sharing *s)
{
    uint64_t bytes;
    body_staging(&s->connection->peer.intake, &bytes);
    s->connection->shared_bytes += bytes;
    s->work.data = s;
    s->is_cancelled = false;
    s->copying = bytes > COPIED_AT_ONCE_BYTES &&
                 uv_queue_work(s->connection->net->loop, &s->work, on_copy, on_copied) == 0;
    if (!s->copying)
        on_copy(&s->work);
}

/* -- Requests -- */

static struct budget *budget_of(struct sharing *s)
{
    return s->connection->net->config.buffers;
}

static atomic_size_t *all_buffers(struct sharing *s)
{
    return &s->connection->net->config.sharing_limits->n_buffers;
}

static enum code make_buffer(struct sharing *s, uint64_t number, uint64_t bytes, int *fd,
                             struct error *error)
{
    const enum code code = buffers_reserve(&s->buffers, budget_of(s), number, bytes, error);
    if (code != CODE_OK)
        return code;
    struct mapping *mapping = NULL;
    if (connection_gets_descriptors(s->connection))
        mapping = mapping_make(bytes, fd);
    if (!mapping) {
        budget_discharge(budget_of(s), bytes);
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the server has no memory, or too many files open");
    }
    mapping->all_mappings = all_buffers(s);
    buffers_add(&s->buffers, budget_of(s), number, mapping);
    return CODE_OK;
}

/* *fd: for the client. */
static enum code add_buffer(struct sharing *s, uint64_t number, uint64_t bytes, int *fd,
                            struct error *error)
{
    /* The buffer counts before it is made, so that two loops cannot both take the last place. */
    const size_t others = atomic_fetch_add(all_buffers(s), 1);
    const enum code code =
        others < LIMIT_ALL_BUFFERS
            ? make_buffer(s, number, bytes, fd, error)
            : error_set(error, CODE_RESOURCE_EXHAUSTED, "all clients together can have %d buffers",
                        LIMIT_ALL_BUFFERS);
    if (code == CODE_OK)
        return CODE_OK;
    atomic_fetch_sub(all_buffers(s), 1);
    error_prefix(error, "cannot add buffer %" PRIu64 ": ", number);
    return code;
}

static enum code drop_buffer(struct sharing *s, uint64_t number, struct error *error)
{
    if (buffers_drop(&s->buffers, number))
        return CODE_OK;
    return error_set(error, CODE_INVALID_ARGUMENT, "there is no buffer %" PRIu64, number);
}

static enum code end_view(struct sharing *s, uint64_t id, struct error *error)
{
    uv_mutex_t *mutex = s->connection->net->config.mutex;
    uv_mutex_lock(mutex);
    struct pull *pull = views_end(&s->views, id);
    uv_mutex_unlock(mutex);
    if (!pull)
        return error_set(error, CODE_INVALID_ARGUMENT, "there is no view of pull %" PRIu64, id);
    if (pull->results->bytes >= BUSY_VIEW_BYTES)
        s->connection->shared_bytes += pull->results->bytes;
    connection_submit(s->connection, &(struct event){.kind = EVENT_SENT, .pull = pull});
    return CODE_OK;
}

const struct buffers *sharing_buffers(const struct connection *c)
{
    const bool may_share =
        access_allows(&c->principal.rights, VERB_SHARE, "", 0, 0) == DENIED_NOTHING;
    return c->sharing && may_share ? &c->sharing->buffers : NULL;
}

enum code sharing_request(struct connection *c, const Gradfold__V1__Request *message,
                          struct error *error)
{
    enum code code;
    struct encoded parts;
    int fd = NO_DESCRIPTOR;
    if (!c->sharing)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "memory can be shared only on a Unix socket");
    code = authorize_sharing(c, error);
    if (code != CODE_OK)
        return code;
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_ADD_BUFFER)
        code = add_buffer(c->sharing, message->add_buffer->buffer, message->add_buffer->bytes, &fd,
                          error);
    else if (message->op_case == GRADFOLD__V1__REQUEST__OP_DROP_BUFFER)
        code = drop_buffer(c->sharing, message->drop_buffer->buffer, error);
    else
        code = end_view(c->sharing, message->end_view->pull, error);
    if (code != CODE_OK)
        return code;
    encode_done(&parts, message->id, message->op_case);
    const bool may_wait = !c->sender.queue.is_urgent && message->defer &&
                          message->op_case == GRADFOLD__V1__REQUEST__OP_END_VIEW;
    connection_answer(c, &parts.response, fd);
    c->sender.queue.is_urgent = !may_wait;
    return CODE_OK;
}

/* -- The beginning and the end -- */

struct sharing *sharing_new(struct connection *connection)
{
    struct sharing *s = calloc(1, sizeof *s);
    if (s)
        s->connection = connection;
    return s;
}

/* The core has forgotten the peer, so no other loop uses the views any more. The client keeps its
 * segments, but its token can end. */
void sharing_lose_views(struct sharing *s)
{
    const struct net_config *config = &s->connection->net->config;
    uv_mutex_lock(config->mutex);
    for (size_t i = 0; i < s->views.n_known && !s->connection->principal.trusted; i++)
        core_expose_segment(config->core, s->views.known[i]);
    uv_mutex_unlock(config->mutex);
    while (s->views.n > 0)
        connection_submit(s->connection, &(struct event){.kind = EVENT_VIEW_LOST,
                                                         .pull = s->views.held[--s->views.n].pull});
}

void sharing_free(struct sharing *s)
{
    if (!s)
        return;
    must(!s->copying && s->views.n == 0);
    buffers_free(&s->buffers);
    free(s->views.known);
    free(s);
}
