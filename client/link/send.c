/* Sending queued requests. Their headers and tensors are not copied.
 *
 *   1. link_send_begin() collects requests from the front of the queue. Before its first byte, a
 *      request decides what is sent: a push sends its tensors, or only where they lie.
 *   2. link_io_run() writes, without the lock.
 *   3. link_send_end() tells each request how many of its bytes were sent, in the same order.
 *
 * What can go wrong: the connection was lost while a large push was sent. The next attempt leaves
 * out what the server may have. The server can ask for more, so later requests wait for this
 * answer. Otherwise the final push of a round could overtake an earlier one.
 */
#include <errno.h>
#include <inttypes.h>
#include <string.h>

#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    SEND_BYTES_MAX = 1024 * 1024
};

/* Can the connection send bytes now? */
static bool send_possible(const struct link *link)
{
    return !link->send_blocked && link->fate == LINK_CONTINUES &&
           (link->state == LINK_READY || link->state == LINK_GREETING);
}

bool link_send_wanted(const struct link *link)
{
    if (!send_possible(link))
        return false;
    if (link->stream.unsent > 0)
        return true;
    if (link->state == LINK_GREETING)
        return link->greeting->state < REQUEST_AWAITING;
    if (list_empty(&link->queue))
        return false;
    if (!list_empty(&link->awaiting) &&
        list_entry(link->awaiting.prev, struct request, entry)->exclusive)
        return false;
    const struct request *first = list_entry(link->queue.next, struct request, entry);
    if (request_is_blocked(first))
        return false;
    return link->hold_ms == 0 || first->state == REQUEST_SENDING;
}

/* Refuses a request that exceeds the server's limits: the server would close the connection. */
static gf_code send_check(const struct link *link, const struct request *request, gf_error *error)
{
    uint64_t header_max = link->server.max_header_bytes;
    uint64_t body_max = link->server.max_body_bytes;
    uint64_t header_bytes = request->head_bytes - FRAME_PREFIX_BYTES;
    if (request->needs_pieces && !link->server.takes_pieces)
        return report(
            error, GF_INVALID_ARGUMENT,
            "%s: the server %.100s is too old: it is gradfoldd %s. Upgrade the server, or "
            "use its own gradfoldctl",
            request->kind->what, link->text, link->server.version);
    if (request->needs_weights && !link->server.takes_weights)
        return report(error, GF_INVALID_ARGUMENT,
                      "%s: the server %.100s is too old to hold weights: it is gradfoldd %s. "
                      "Upgrade the server",
                      request->kind->what, link->text, link->server.version);
    if (request->needs_optimizers && !link->server.takes_optimizers)
        return report(error, GF_INVALID_ARGUMENT,
                      "%s: the server %.100s is too old for optimizers, raw ids and `init`: it is "
                      "gradfoldd %s. Upgrade the server",
                      request->kind->what, link->text, link->server.version);
    if (header_max != 0 && header_bytes > header_max)
        return report(error, GF_TOO_LARGE,
                      "the header has %" PRIu64 " bytes, the server's limit is %" PRIu64
                      ". Use fewer tensors or shorter names",
                      header_bytes, header_max);
    if (body_max != 0 && request->body_bytes > body_max)
        return report(error, GF_TOO_LARGE,
                      "the body has %" PRIu64 " bytes, the server's limit is %" PRIu64
                      " (GRADFOLDD_MAX_BODY_BYTES)",
                      request->body_bytes, body_max);
    return GF_OK;
}

/* Prepares the data before the first byte. Returns false if the request has failed. */
static bool send_prepare(struct link *link, struct request *request)
{
    gf_error error;
    gf_code code = GF_OK;
    if (request->kind->prepare != NULL)
        code = request->kind->prepare(link, request, &error);
    if (code == GF_OK)
        code = send_check(link, request, &error);
    if (code != GF_OK)
        request_done(request, &error);
    return code == GF_OK;
}

static void send_add(struct link_io *io, const struct request *request)
{
    int added = iov_slice(request->out, request->n_out, request->sent, io->vector + io->n,
                          LINK_IO_VECTORS - io->n, SEND_BYTES_MAX - io->bytes);
    io->bytes += iov_bytes(io->vector + io->n, added);
    io->n += added;
}

static void send_collect(struct link *link, struct link_io *io)
{
    struct list *last = &link->queue; /* the last collected request */
    while (last->next != &link->queue && io->bytes < SEND_BYTES_MAX && io->n < LINK_IO_VECTORS) {
        struct request *request = list_entry(last->next, struct request, entry);
        bool begins = request->sent_bytes == 0;
        if (link->hold_ms != 0 && request->state != REQUEST_SENDING)
            return;
        if (request_is_blocked(request))
            return;
        if (begins && !send_prepare(link, request))
            continue;
        last = &request->entry;
        send_add(io, request);
        if (request->exclusive)
            return;
    }
}

bool link_send_begin(struct link *link, struct link_io *io)
{
    if (!link_send_wanted(link))
        return false;
    io->stream = &link->stream;
    io->writes = true;
    io->n = 0;
    io->bytes = 0;
    if (link->state == LINK_GREETING && link->greeting->state < REQUEST_AWAITING)
        send_add(io, link->greeting);
    else if (link->state == LINK_GREETING)
        return true;
    else
        send_collect(link, io);
    return (io->n > 0 || link->stream.unsent > 0) && link->fate == LINK_CONTINUES;
}

/* Takes the bytes of this request from n sent bytes. Returns how many belong to later requests. */
static uint64_t send_count(struct link *link, const struct link_io *io, struct request *request,
                           uint64_t n)
{
    uint64_t left = request->head_bytes + request->body_bytes - request->sent_bytes;
    uint64_t own = n < left ? n : left;
    iov_advance(request->out, request->n_out, &request->sent, own);
    request->sent_bytes += own;
    if (own < left) {
        request->state = REQUEST_SENDING;
        return 0;
    }
    trace_request(request, "sent%s, %" PRIu64 " bytes", request->sendings > 0 ? " again" : "",
                  request->sent_bytes);
    request->state = REQUEST_AWAITING;
    link->has_carried_tensors |= request->body_bytes > 0;
    /* Round trips are measured from before the write. A time taken after it would make them seem
     * too short if the thread was preempted in between. */
    request->sent_ms = io->begun_ms;
    request->sendings++;
    if (request == link->greeting)
        return n - own;
    list_remove(&request->entry);
    list_append(&link->awaiting, &request->entry);
    if (request->answered)
        request_done(request, &request->outcome);
    return n - own;
}

static void send_fails(struct link *link, int failure)
{
    gf_error reason;
    /* After EPIPE or ECONNRESET, the last answers of the server can still be received. */
    link->send_blocked = failure == EAGAIN || failure == EPIPE || failure == ECONNRESET;
    if (link->send_blocked)
        return;
    report(&reason, GF_CLIENT_UNREACHABLE, "cannot send: %s", strerror(failure));
    link_broke(link, &reason);
}

void link_send_end(struct link *link, const struct link_io *io)
{
    if (io->outcome < 0) {
        send_fails(link, (int)-io->outcome);
        return;
    }
    uint64_t n = (uint64_t)io->outcome;
    const bool is_only_keep_alive =
        link->keep_alive != NULL && link->queue.prev == &link->keep_alive->entry;
    link->progress += n > 0 && link->state == LINK_READY && !is_only_keep_alive;
    link->sent_ms = clock_now_ms();
    link->send_blocked = n < io->bytes || link->stream.unsent > 0;
    if (link->waiting_since_ms == 0 && link->server.heartbeat_ms != 0)
        link->waiting_since_ms = link->sent_ms;
    if (link->state == LINK_GREETING && n > 0) {
        /* The timeout begins with the first byte, because the handle may have been idle. */
        if (link->greeting->sent_bytes == 0)
            link->timer_ms = link->sent_ms + link->greeting_ms;
        n = send_count(link, io, link->greeting, n);
    }
    list_each (entry, &link->queue) {
        if (n == 0)
            break;
        n = send_count(link, io, list_entry(entry, struct request, entry), n);
    }
}

void link_io_run(struct link_io *io)
{
    const struct transport *transport = io->stream->transport;
    const uint64_t before = io->stream->received;
    if (io->writes)
        io->begun_ms = clock_now_ms();
    io->outcome = io->writes
                      ? transport->write(io->stream, io->vector, (size_t)io->n, NO_DESCRIPTOR)
                      : transport->read(io->stream, io->vector, (size_t)io->n);
    io->has_received = io->stream->received > before;
}
