/* The frames of a connection, sent in order.
 *
 * 1. A response is packed into the last item, if there is room, or into a new one. A pull ends
 *    its item. A descriptor begins a new item.
 * 2. A flush collects the first items for one write: headers, and a piece of a pull's body.
 * 3. The bytes that the socket took are removed. A pull is done when its last byte was taken.
 * 4. The rest waits until the socket is writable. After each piece of a body, other connections
 *    get their turn.
 * 5. One descriptor of a connection is under way at a time. The system limits how many descriptors
 *    of a user are, so a client that receives none could keep others from theirs.
 * 6. With a store on a disk, a frame also waits until the records that it depends on are durable.
 * 7. A client can let a response wait for the next one. The owner then does not flush.
 *
 * What can go wrong:
 *   1  the header is too large, or there is no memory: nothing is queued
 *   1  the client does not read: the owner reads no more requests from it
 *   2  the socket is broken: the owner closes the connection
 *   4  the client does not read: the owner finds the sender stalled */
#include "net/sender.h"

#include <errno.h>
#include <linux/sockios.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "core/limits.h"
#include "core/requests/pull.h"
#include "net/pieces.h"
#include "proto/frame.h"

enum {
    SEND_ITEM_BYTES = 4096,
    SHORT_BYTES = 512, /* frames of this length, such as errors, are in no budget */
    WRITE_BYTES = 1 << 20,
    WRITE_RUNS = 512,
    PULLS_MAX = 64, /* queued pulls; with more, a sender is full */
};

struct send_item {
    struct list link;
    int fd;              /* sent along with the first byte */
    uint64_t needed;     /* the batch of records that must be durable before sending */
    struct pull *pull;   /* NULL: headers only */
    struct pieces body;  /* what is left of the pull's body */
    struct pieces ahead; /* what is left of the body after the current write */
    size_t n;
    size_t written; /* how many of the n header bytes are sent */
    size_t capacity;
    size_t charged; /* bytes that the item uses of the queue's budget */
    uint8_t bytes[];
};

/* -- Queues -- */

void send_queue_init(struct send_queue *q, struct budget *budget)
{
    *q = (struct send_queue){.budget = budget};
    list_init(&q->items);
}

/* Returns an item with room for n bytes of prefix and header. is_last: nothing else will be added
 * to a new item. NULL: there is no memory. */
static struct send_item *send_item_for(struct send_queue *q, size_t n, bool is_last, int fd)
{
    if (!list_empty(&q->items) && fd == NO_DESCRIPTOR) {
        struct send_item *last = list_entry(q->items.prev, struct send_item, link);
        if (!last->pull && last->needed == q->needed && last->capacity - last->n >= n)
            return last;
    }
    size_t capacity = n > SEND_ITEM_BYTES || is_last ? n : SEND_ITEM_BYTES;
    struct send_item *p = malloc(sizeof *p + capacity);
    if (!p)
        return NULL;
    *p = (struct send_item){.fd = fd, .needed = q->needed, .capacity = capacity};
    q->fds += fd != NO_DESCRIPTOR;
    list_append(&q->items, &p->link);
    return p;
}

/* What a frame with n bytes of prefix and header takes from the budget. A client that reads its
 * responses needs none, unless they are very long. */
static size_t budget_share(const struct send_queue *q, size_t n)
{
    return n > SHORT_BYTES && q->bytes + n > LIMIT_OUTGOING_BYTES ? n : 0;
}

/* Writes the prefix. Returns where the header goes. */
static uint8_t *append_prefix(struct send_queue *q, struct send_item *p, size_t header,
                              uint64_t body)
{
    uint8_t *at = p->bytes + p->n;
    frame_prefix_encode(at, (uint32_t)header, body);
    q->is_urgent = true;
    p->n += FRAME_PREFIX_BYTES + header;
    q->bytes += FRAME_PREFIX_BYTES + header;
    return at + FRAME_PREFIX_BYTES;
}

enum code send_queue_add(struct send_queue *q, const Gradfold__V1__Response *response,
                         struct pull *pull, uint64_t body_bytes, int fd, struct error *error)
{
    size_t n = gradfold__v1__response__get_packed_size(response);
    if (n > LIMIT_RESPONSE_HEADER_BYTES)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the header of the response is too large; request less at a time");
    size_t share = budget_share(q, FRAME_PREFIX_BYTES + n);
    if (share > 0 && !budget_charge(q->budget, share))
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the responses that clients have not read need too much memory; try again "
                         "later (GRADFOLDD_MEMORY)");
    struct send_item *p = send_item_for(q, FRAME_PREFIX_BYTES + n, pull, fd);
    if (!p) {
        budget_discharge(q->budget, share);
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "no memory for the response");
    }
    p->charged += share;
    gradfold__v1__response__pack(response, append_prefix(q, p, n, body_bytes));
    if (pull) {
        p->pull = pull;
        pieces_begin(&p->body, pull, body_bytes);
        q->pulls++;
    }
    return CODE_OK;
}

void send_queue_move(struct send_queue *to, struct send_queue *from)
{
    list_move(&to->items, &from->items);
    to->bytes += from->bytes;
    to->pulls += from->pulls;
    to->fds += from->fds;
    to->is_urgent |= from->is_urgent;
    from->bytes = from->pulls = from->fds = 0;
    from->is_urgent = false;
}

/* -- Writing -- */

struct load {
    struct iovec runs[WRITE_RUNS];
    size_t n;
    uint64_t bytes;
    int fd;
};

static struct send_item *first_item(const struct sender *s)
{
    return list_entry(s->queue.items.next, struct send_item, link);
}

static bool must_wait(const struct sender *s, const struct send_item *p)
{
    return s->safe && p->needed > atomic_load(s->safe);
}

bool sender_passes(const struct sender *s)
{
    return s->passing && !sender_idle(s) && first_item(s)->fd != NO_DESCRIPTOR;
}

/* Has the client received everything? */
static void find_passed(struct sender *s, const struct stream *stream)
{
    int unread = 0;
    if (s->passing && ioctl(stream->fd, SIOCOUTQ, &unread) == 0 && unread == 0)
        s->passing = false;
}

static bool load_has_room(const struct load *load)
{
    return load->n < WRITE_RUNS && load->bytes < WRITE_BYTES;
}

static void load_add(struct load *load, const uint8_t *bytes, uint64_t n)
{
    load->runs[load->n++] = (struct iovec){(uint8_t *)bytes, n}; /* writing only reads them */
    load->bytes += n;
}

static void load_item(struct load *load, struct send_item *p)
{
    if (p->written < p->n)
        load_add(load, p->bytes + p->written, p->n - p->written);
    p->ahead = p->body;
    while (p->ahead.left > 0 && load_has_room(load)) {
        uint64_t n;
        const unsigned char *run = pieces_next(&p->ahead, WRITE_BYTES - load->bytes, &n);
        load_add(load, run, n);
    }
}

static void make_load(const struct sender *s, struct load *load)
{
    load->n = 0;
    load->bytes = 0;
    load->fd = sender_idle(s) ? NO_DESCRIPTOR : first_item(s)->fd;
    list_each (link, &s->queue.items) {
        struct send_item *p = list_entry(link, struct send_item, link);
        bool begins = p->fd != NO_DESCRIPTOR && load->n > 0;
        if (begins || !load_has_room(load) || must_wait(s, p))
            return;
        load_item(load, p);
        if (p->ahead.left > 0)
            return;
    }
}

static void close_descriptor(struct sender *s, struct send_item *p)
{
    if (p->fd == NO_DESCRIPTOR)
        return;
    close(p->fd);
    p->fd = NO_DESCRIPTOR;
    s->queue.fds--;
}

/* Takes the bytes of this item from *sent. Returns true if the whole item was sent. */
static bool advance_item(struct send_item *p, uint64_t *sent)
{
    size_t header = *sent < p->n - p->written ? (size_t)*sent : p->n - p->written;
    p->written += header;
    *sent -= header;
    uint64_t loaded = p->body.left - p->ahead.left;
    uint64_t body = *sent < loaded ? *sent : loaded;
    *sent -= body;
    if (body == loaded)
        p->body = p->ahead;
    else
        for (uint64_t n; body > 0; body -= n)
            pieces_next(&p->body, body, &n);
    return p->written == p->n && p->body.left == 0;
}

static void finish_first(struct sender *s)
{
    struct send_item *p = first_item(s);
    list_remove(&p->link);
    s->queue.bytes -= p->n;
    budget_discharge(s->queue.budget, p->charged);
    close_descriptor(s, p);
    if (!p->pull) {
        free(p);
        return;
    }
    s->queue.pulls--;
    list_append(&s->done, &p->link);
}

int sender_begin(struct sender *s, struct stream *stream)
{
    uint8_t prefix[FRAME_PREFIX_BYTES];
    if (s->begun)
        return 0;
    frame_prefix_encode(prefix, 0, 0);
    ssize_t n = stream->transport->write(stream, &(struct iovec){prefix, 1}, 1, NO_DESCRIPTOR);
    s->begun = n == 1;
    return n < 0 && n != -EAGAIN ? (int)n : 0;
}

int sender_flush(struct sender *s, struct stream *stream, uint64_t now_ms,
                 struct counter *bytes_sent)
{
    struct load load;
    if (s->moved_ms == 0)
        s->moved_ms = now_ms;
    find_passed(s, stream);
    for (uint64_t bytes = 0;
         !s->blocked &&
         ((!sender_idle(s) && !sender_held(s) && !sender_passes(s)) || stream->unsent > 0);
         bytes += load.bytes) {
        if (bytes >= WRITE_BYTES) {
            s->blocked = true;
            break;
        }
        if (s->begun && !sender_idle(s)) {
            first_item(s)->written = 1;
            s->begun = false;
        }
        make_load(s, &load);
        ssize_t n = stream->transport->write(stream, load.runs, load.n, load.fd);
        if (n < 0 && n != -EAGAIN)
            return (int)n;
        s->blocked = n < (ssize_t)load.bytes || stream->unsent > 0;
        if (n <= 0)
            break;
        if (load.fd != NO_DESCRIPTOR) {
            s->passing = true;
            close_descriptor(s, first_item(s));
        }
        counter_add(bytes_sent, (uint64_t)n);
        s->moved_ms = now_ms;
        s->sent += (uint64_t)n;
        for (uint64_t sent = (uint64_t)n; sent > 0 && advance_item(first_item(s), &sent);)
            finish_first(s);
    }
    s->queue.is_urgent = !sender_idle(s);
    if (sender_idle(s) || sender_held(s))
        s->moved_ms = 0;
    return 0;
}

struct pull *sender_take_done(struct sender *s)
{
    struct list *link = list_first(&s->done);
    if (!link)
        return NULL;
    struct send_item *p = list_entry(link, struct send_item, link);
    struct pull *pull = p->pull;
    list_remove(link);
    free(p);
    return pull;
}

/* -- State -- */

void sender_init(struct sender *s, struct budget *budget)
{
    *s = (struct sender){.blocked = false};
    send_queue_init(&s->queue, budget);
    list_init(&s->done);
}

bool sender_idle(const struct sender *s)
{
    return list_empty(&s->queue.items);
}

bool sender_held(const struct sender *s)
{
    return !sender_idle(s) && must_wait(s, first_item(s));
}

uint64_t sender_awaited_batch(const struct sender *s)
{
    for (const struct list *link = s->queue.items.prev; link != &s->queue.items; link = link->prev)
        if (must_wait(s, list_entry(link, struct send_item, link)))
            return list_entry(link, struct send_item, link)->needed;
    return 0;
}

bool sender_full(struct sender *s)
{
    const struct send_queue *q = &s->queue;
    s->full = s->full ? q->bytes > LIMIT_OUTGOING_BYTES / 2 || q->pulls > PULLS_MAX / 2
                      : q->bytes > LIMIT_OUTGOING_BYTES || q->pulls >= PULLS_MAX;
    return s->full || q->fds > 0;
}

bool sender_stalled(const struct sender *s, uint64_t now_ms, uint64_t idle_ms)
{
    return s->moved_ms > 0 && now_ms - s->moved_ms >= idle_ms;
}

bool sender_is_overdue(const struct sender *s, const struct core *core)
{
    list_each (link, &s->queue.items) {
        const struct pull *pull = list_entry(link, struct send_item, link)->pull;
        if (pull && pull_is_overdue(core, pull))
            return true;
    }
    return false;
}

void sender_drop(struct sender *s)
{
    while (!sender_idle(s))
        finish_first(s);
    s->moved_ms = 0;
}
