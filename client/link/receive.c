/* Receiving: headers into the link's own memory, tensors directly into the caller's.
 *
 *   1. link_receive_begin() sets the destination. The body of an answer goes to the memory of its
 *      request, unless its tensors are very short. Everything else goes to link->in.
 *   2. link_io_run() reads without the lock.
 *   3. link_receive_end() handles the headers and parts of bodies in link->in.
 *
 * Step 3 ends early when the connection is broken, or when the greeting is answered: link_tick()
 * may change the connection then. */
#include "link/receive.h"

#include <errno.h>
#include <string.h>

#include "link/reply.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    RECEIVE_BYTES_MAX = 1024 * 1024, /* size of one read for a body */
    COPIED_VECTORS = 64
};

/* Counts n bytes of the body that were received. */
static void receive_count(struct link *link, uint64_t n)
{
    struct request *request = link->body.request;
    gf_error ok;
    link->body.left -= n;
    link->has_carried_tensors = true;
    if (request == NULL)
        return;
    iov_advance(request->into, request->n_into, &link->body.at, n);
    request->skip += n;
    if (link->body.left > 0)
        return;
    report_ok(&ok);
    request_done(request, &ok);
}

/* Copies the part of a body that came with its header to its destination. */
static void receive_copy(struct link *link)
{
    const struct request *request = link->body.request;
    uint64_t have = link->in_end - link->in_at;
    uint64_t n = have < link->body.left ? have : link->body.left;
    struct iovec vector[COPIED_VECTORS];
    if (request != NULL) {
        int used =
            iov_slice(request->into, request->n_into, link->body.at, vector, COPIED_VECTORS, n);
        const uint8_t *from = link->in + link->in_at;
        n = iov_bytes(vector, used);
        for (int i = 0; i < used; from += vector[i++].iov_len)
            memcpy(vector[i].iov_base, from, vector[i].iov_len);
    }
    link->in_at += n;
    receive_count(link, n);
}

static void receive_header(struct link *link)
{
    struct error error;
    gf_error reason;
    size_t used;
    if (!frame_reader_in_frame(&link->reader))
        link->frame_at = link->stream.received - (link->in_end - link->in_at);
    enum frame_event event = frame_reader_feed(&link->reader, link->in + link->in_at,
                                               link->in_end - link->in_at, &used, &error);
    link->in_at += used;
    if (event == FRAME_HEADER) {
        reply_receive(link);
    } else if (event == FRAME_ERROR) {
        report(&reason,
               error.code == CODE_RESOURCE_EXHAUSTED ? GF_CLIENT_NO_MEMORY : GF_CLIENT_PROTOCOL,
               "%s%s", error.message, link->greeting != NULL ? LINK_PORT_ADVICE : "");
        reply_unreadable(link, &reason);
    }
}

void receive_walk(struct link *link)
{
    while (link->in_at < link->in_end && link->fate != LINK_BROKE && !link_greeted(link)) {
        if (link->body.left > 0)
            receive_copy(link);
        else
            receive_header(link);
    }
    /* Closes descriptors that came with earlier answers and were not used. */
    uint64_t next = link->stream.received - (link->in_end - link->in_at) + link->body.left;
    descriptors_drop(&link->stream.descriptors,
                     frame_reader_in_frame(&link->reader) ? link->frame_at : next);
}

void receive_reset(struct link *link)
{
    struct frame_limits limits = link->reader.limits;
    frame_reader_free(&link->reader);
    frame_reader_init(&link->reader, &limits);
    link->in_at = link->in_end = 0;
    link->body.left = 0;
    link->body.request = NULL;
    segments_forget(&link->segments);
}

void link_receive_begin(struct link *link, struct link_io *io)
{
    const struct request *request = link->body.request;
    io->stream = &link->stream;
    io->writes = false;
    io->n = 0;
    if (link->body.left > 0 && request != NULL &&
        !iov_is_fine_grained(request->n_into - link->body.at.i, link->body.left))
        io->n = iov_slice(request->into, request->n_into, link->body.at, io->vector,
                          LINK_IO_VECTORS - 1, RECEIVE_BYTES_MAX);
    io->bytes = iov_bytes(io->vector, io->n);
    if (io->n == 0 || io->bytes == link->body.left)
        io->vector[io->n++] = (struct iovec){link->in, LINK_IN_BYTES};
}

void link_receive_end(struct link *link, const struct link_io *io)
{
    gf_error reason;
    if (io->has_received)
        link->waiting_since_ms = 0;
    if (io->outcome > 0 ? link->body.left > 0 : io->has_received)
        link->progress++;
    if (io->outcome == -EAGAIN)
        return;
    if (io->outcome == -EBADMSG) {
        report(&reason, GF_CLIENT_PROTOCOL, "cannot decompress an answer: the data is damaged");
        reply_break(link, NULL, &reason);
        return;
    }
    if (io->outcome <= 0) {
        report(&reason, GF_CLIENT_UNREACHABLE, "%s",
               io->outcome == 0 ? "the server closed the connection" : strerror((int)-io->outcome));
        link_broke(link, &reason);
        return;
    }
    link->waiting_since_ms = 0;
    uint64_t n = (uint64_t)io->outcome;
    uint64_t direct = n < io->bytes ? n : io->bytes;
    link->in_at = 0;
    link->in_end = (size_t)(n - direct);
    if (direct > 0)
        receive_count(link, direct);
    receive_walk(link);
}
