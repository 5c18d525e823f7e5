/* Writing:
 *   1. Before each section, the heuristic says whether compression saves time.
 *   2. A raw section goes directly from the caller's memory, in one write with its header. It can
 *      be longer than the caller's bytes, and then later writes continue it.
 *   3. Otherwise long buffers are encoded into `out`, and short ones are copied there. What the
 *      socket does not take stays in `out` and counts as written: stream.unsent.
 *
 * Reading:
 *   4. The rest of a raw section goes directly to the caller's memory. All other bytes go to `in`.
 *   5. A complete encoded section is decoded into `decoded`, and copied from there.
 *
 * The three buffers exist only while they have bytes.
 *
 * What can go wrong:
 *   3  there is no memory: the bytes are sent raw
 *   4  the stream ends in a section: the caller finds an incomplete frame, as without sections
 *   5  a section is damaged: none of its bytes reach the caller */
#include "lossless/sections.h"

#include <endian.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>

enum {
    LONG_BYTES = 4 << 10,        /* a shorter buffer is not encoded */
    SHORT_BYTES = 512,           /* replaces LONG_BYTES after sections_always_encode() */
    RAW_BYTES = 64 << 10,        /* size of a raw section, unless the link is fast */
    FAST_RAW_BYTES = 4 << 20,    /* size of a raw section on a fast link */
    OUT_ENOUGH_BYTES = 16 << 10, /* `out` is sent when it has this many bytes */
    SECTION_BYTES_MAX = SECTION_HEADER_BYTES + PLANES_ENCODED_BYTES_MAX,
    OUT_ROOM = OUT_ENOUGH_BYTES + SECTION_BYTES_MAX,
    AHEAD_BYTES = 8 << 10, /* read beyond the current section */
    ONE_READ_BYTES = 2 << 20,
    IN_ROOM = SECTION_BYTES_MAX + AHEAD_BYTES,
    VECTORS_MAX = 514 /* most I/O vectors in one call of the underlying transport */
};

_Static_assert((int)SECTIONS_EARLY_BYTES_MAX <= (int)IN_ROOM, "early bytes fit into `in`");

/* The bytes from `at` to `end` are not used yet. */
struct backlog {
    uint8_t *bytes; /* NULL: there are none */
    size_t at, end;
};

struct sections {
    const struct transport *below;
    struct compressor *compressor;

    struct heuristic heuristic;
    bool always_encodes;
    uint8_t header[SECTION_HEADER_BYTES]; /* header of the raw section that is being written */
    size_t header_left;                   /* bytes of `header` that are not written yet */
    size_t write_left;                    /* bytes of that section that are not written yet */
    struct backlog out;

    size_t read_left; /* bytes of a raw section that the caller has not got yet */
    struct backlog in;
    struct backlog decoded;
    bool is_damaged;
};

/* The part of the caller's buffers that is not used yet. */
struct unused {
    const struct iovec *buffers;
    size_t n;
    size_t at;   /* offset in the first buffer */
    size_t used; /* bytes of all buffers */
};

static size_t fewer(size_t a, size_t b)
{
    return a < b ? a : b;
}

/* -- Buffers -- */

static size_t waiting_bytes(const struct backlog *room)
{
    return room->end - room->at;
}

static bool reserve_room(struct backlog *room, size_t n)
{
    if (!room->bytes)
        room->bytes = malloc(n);
    return room->bytes;
}

static void release_if_empty(struct backlog *room)
{
    if (waiting_bytes(room) > 0)
        return;
    free(room->bytes);
    *room = (struct backlog){.bytes = NULL};
}

/* Afterwards the first buffer is not empty, or there is none. */
static void use_bytes(struct unused *u, size_t n)
{
    u->used += n;
    for (u->at += n; u->n > 0 && u->at >= u->buffers->iov_len; u->buffers++, u->n--)
        u->at -= u->buffers->iov_len;
}

static struct unused all_unused(const struct iovec *buffers, size_t n)
{
    struct unused u = {.buffers = buffers, .n = n};
    use_bytes(&u, 0);
    return u;
}

static struct iovec first_unused(const struct unused *u)
{
    return (struct iovec){(uint8_t *)u->buffers->iov_base + u->at, u->buffers->iov_len - u->at};
}

/* Lists up to `most` bytes, and leaves one vector free. Returns the number of bytes. */
static size_t list_unused(struct unused u, size_t most, struct iovec *vectors, size_t *n)
{
    size_t bytes = 0;
    while (u.n > 0 && bytes < most && *n < VECTORS_MAX - 1) {
        struct iovec next = first_unused(&u);
        next.iov_len = fewer(next.iov_len, most - bytes);
        vectors[(*n)++] = next;
        bytes += next.iov_len;
        use_bytes(&u, next.iov_len);
    }
    return bytes;
}

/* -- Headers -- */

struct section {
    uint32_t plain_bytes;
    uint32_t encoded_bytes; /* size of the encoded section, or SECTION_RAW */
};

static void put_section_header(uint8_t *to, size_t plain_bytes, size_t encoded_bytes)
{
    const uint32_t numbers[] = {htole32((uint32_t)plain_bytes), htole32((uint32_t)encoded_bytes)};
    memcpy(to, numbers, sizeof numbers);
}

static struct section first_section(const struct backlog *in)
{
    uint32_t numbers[2];
    memcpy(numbers, in->bytes + in->at, sizeof numbers);
    return (struct section){le32toh(numbers[0]), le32toh(numbers[1])};
}

static bool is_valid_encoded(struct section section)
{
    return section.plain_bytes > 0 && section.plain_bytes <= PLANES_PLAIN_BYTES_MAX &&
           section.plain_bytes % PLANES == 0 && section.encoded_bytes <= PLANES_ENCODED_BYTES_MAX;
}

/* -- Writing. Each step returns 0 if all its bytes were taken, or a negative errno -- */

/* While the transport below runs, stream.unsent has only the bytes of that transport. */
static void enter_below(struct stream *s)
{
    s->unsent -= waiting_bytes(&s->sections->out);
}

static void leave_below(struct stream *s)
{
    s->unsent += waiting_bytes(&s->sections->out);
}

static int write_out(struct stream *s)
{
    struct backlog *out = &s->sections->out;
    const size_t n = waiting_bytes(out);
    if (n == 0 && s->unsent == 0)
        return 0;
    struct iovec vector = {n > 0 ? out->bytes + out->at : NULL, n};
    const ssize_t written = s->sections->below->write(s, &vector, n > 0, NO_DESCRIPTOR);
    if (written < 0)
        return (int)written;
    out->at += (size_t)written;
    release_if_empty(out);
    return (size_t)written < n || s->unsent > 0 ? -EAGAIN : 0;
}

static int write_raw(struct stream *s, struct unused *from)
{
    struct sections *c = s->sections;
    struct iovec vectors[VECTORS_MAX];
    size_t n = 0;
    if (c->header_left > 0)
        vectors[n++] =
            (struct iovec){c->header + sizeof c->header - c->header_left, c->header_left};
    const size_t bytes = list_unused(*from, c->write_left, vectors, &n);
    const ssize_t written = c->below->write(s, vectors, n, NO_DESCRIPTOR);
    if (written < 0)
        return (int)written;
    const size_t of_header = fewer((size_t)written, c->header_left);
    const size_t of_caller = (size_t)written - of_header;
    c->header_left -= of_header;
    c->write_left -= of_caller;
    use_bytes(from, of_caller);
    return of_caller < bytes || s->unsent > 0 ? -EAGAIN : 0;
}

/* Joins short buffers that lie side by side, such as the matrices of a small LoRA. */
static struct iovec first_run(const struct unused *u)
{
    struct iovec run = first_unused(u);
    const bool is_short = run.iov_len < LONG_BYTES;
    for (size_t i = 1; is_short && i < u->n && u->buffers[i].iov_len < LONG_BYTES &&
                       run.iov_len < PLANES_PLAIN_BYTES_MAX &&
                       u->buffers[i].iov_base == (uint8_t *)run.iov_base + run.iov_len;
         i++)
        run.iov_len += u->buffers[i].iov_len;
    return run;
}

/* Appends one section to `out`. */
static void add_section(struct sections *c, struct unused *from)
{
    const struct iovec next = c->always_encodes ? first_run(from) : first_unused(from);
    uint8_t *header = c->out.bytes + c->out.end;
    uint8_t *content = header + SECTION_HEADER_BYTES;
    size_t n = fewer(next.iov_len, PLANES_PLAIN_BYTES_MAX);
    size_t encoded = 0;
    if (n >= (c->always_encodes ? SHORT_BYTES : LONG_BYTES)) {
        const uint64_t began_ns = heuristic_thread_ns();
        n -= n % PLANES;
        encoded = planes_encode(&c->compressor->planes, next.iov_base, n, content);
        if (!c->always_encodes) /* would use up the allowance of the thread's other streams */
            heuristic_note(&c->heuristic, &c->compressor->allowance, n, encoded > 0 ? encoded : n,
                           began_ns);
    }
    if (encoded == 0)
        memcpy(content, next.iov_base, n);
    put_section_header(header, n, encoded > 0 ? encoded : SECTION_RAW);
    c->out.end += SECTION_HEADER_BYTES + (encoded > 0 ? encoded : n);
    use_bytes(from, n);
}

static void begin_raw(struct sections *c, size_t n)
{
    put_section_header(c->header, n, SECTION_RAW);
    c->header_left = sizeof c->header;
    c->write_left = n;
}

static int write_some(struct stream *s, struct unused *from)
{
    struct sections *c = s->sections;
    if (c->write_left > 0)
        return write_raw(s, from);
    const enum heuristic_advice advice =
        c->always_encodes ? HEURISTIC_ENCODE
                          : heuristic_advise(&c->heuristic, &c->compressor->allowance, s->fd);
    if (advice != HEURISTIC_ENCODE || !reserve_room(&c->out, OUT_ROOM)) {
        begin_raw(c, advice == HEURISTIC_FAST_LINK ? FAST_RAW_BYTES : RAW_BYTES);
        return write_raw(s, from);
    }
    while (from->n > 0 && c->out.end < OUT_ENOUGH_BYTES)
        add_section(c, from);
    return write_out(s);
}

static ssize_t sections_write(struct stream *s, struct iovec *buffers, size_t n, int fd)
{
    struct unused from = all_unused(buffers, n);
    must(fd == NO_DESCRIPTOR);
    enter_below(s);
    int failure = write_out(s);
    while (failure == 0 && from.n > 0)
        failure = write_some(s, &from);
    leave_below(s);
    if (failure == 0 || (failure == -EAGAIN && from.used > 0))
        return (ssize_t)from.used;
    return failure;
}

/* -- Reading -- */

/* How many bytes does `in` lack for its next step? */
static size_t missing_bytes(const struct sections *c)
{
    const size_t have = waiting_bytes(&c->in);
    size_t needed = c->read_left > 0 ? 1 : SECTION_HEADER_BYTES;
    if (c->read_left == 0 && have >= needed && is_valid_encoded(first_section(&c->in)))
        needed += first_section(&c->in).encoded_bytes;
    return needed - fewer(needed, have);
}

/* Returns the number of copied bytes. */
static size_t hand_out(struct backlog *from, size_t most, struct unused *to)
{
    const struct iovec next = first_unused(to);
    const size_t n = fewer(fewer(waiting_bytes(from), most), next.iov_len);
    memcpy(next.iov_base, from->bytes + from->at, n);
    from->at += n;
    use_bytes(to, n);
    return n;
}

/* Returns 0, or a negative errno with the section still in `in`. */
static int open_section(struct sections *c)
{
    const struct section section = first_section(&c->in);
    if (section.encoded_bytes == SECTION_RAW && section.plain_bytes > 0) {
        c->read_left = section.plain_bytes;
        c->in.at += SECTION_HEADER_BYTES;
        return 0;
    }
    if (!is_valid_encoded(section))
        return -EBADMSG;
    if (!reserve_room(&c->decoded, PLANES_PLAIN_BYTES_MAX))
        return -ENOMEM;
    const uint8_t *content = c->in.bytes + c->in.at + SECTION_HEADER_BYTES;
    const int failure = planes_decode(&c->compressor->planes, content, section.encoded_bytes,
                                      c->decoded.bytes, section.plain_bytes);
    if (failure != 0)
        return failure;
    c->in.at += SECTION_HEADER_BYTES + section.encoded_bytes;
    c->decoded.at = 0;
    c->decoded.end = section.plain_bytes;
    return 0;
}

/* Reads once, and returns what `read` returns. *is_dry: the transport had no further bytes. */
static ssize_t read_below(struct stream *s, struct unused *to, bool *is_dry)
{
    struct sections *c = s->sections;
    struct backlog *in = &c->in;
    struct iovec vectors[VECTORS_MAX];
    size_t n = 0;
    const size_t direct = list_unused(*to, c->read_left, vectors, &n);
    const size_t ahead = direct < c->read_left ? 0 : missing_bytes(c) + AHEAD_BYTES;
    if (ahead > 0) {
        if (!reserve_room(in, IN_ROOM))
            return -ENOMEM;
        if (in->at > 0)
            memmove(in->bytes, in->bytes + in->at, waiting_bytes(in));
        in->end -= in->at;
        in->at = 0;
        vectors[n++] = (struct iovec){in->bytes + in->end, ahead};
    }
    const ssize_t got = c->below->read(s, vectors, n);
    if (got <= 0)
        return got;
    const size_t of_caller = fewer((size_t)got, direct);
    use_bytes(to, of_caller);
    c->read_left -= of_caller;
    in->end += (size_t)got - of_caller;
    *is_dry = (size_t)got < direct + ahead;
    return got;
}

/* Fills the caller's buffers. Returns why it has stopped: 0 at the end of the stream, or a negative
 * errno. The next call finds the same reason again. */
static ssize_t read_sections(struct stream *s, struct unused *to)
{
    struct sections *c = s->sections;
    bool is_dry = false;
    /* The limit is for peers that send many bytes of sections for few bytes of frames. */
    for (const uint64_t end = s->received + ONE_READ_BYTES; to->n > 0;) {
        if (waiting_bytes(&c->decoded) > 0) {
            hand_out(&c->decoded, SIZE_MAX, to);
        } else if (missing_bytes(c) > 0) {
            const ssize_t got = is_dry || s->received > end ? -EAGAIN : read_below(s, to, &is_dry);
            if (got <= 0)
                return got;
        } else if (c->read_left > 0) {
            c->read_left -= hand_out(&c->in, c->read_left, to);
        } else {
            const int failure = open_section(c);
            if (failure != 0)
                return failure;
        }
    }
    return -EAGAIN;
}

static ssize_t drop_after_damage(struct stream *s, struct iovec *buffers, size_t n)
{
    const ssize_t got = s->sections->below->read(s, buffers, n);
    return got > 0 ? -EBADMSG : got;
}

static ssize_t sections_read(struct stream *s, struct iovec *buffers, size_t n)
{
    struct sections *c = s->sections;
    struct unused to = all_unused(buffers, n);
    enter_below(s);
    const ssize_t reason = c->is_damaged ? drop_after_damage(s, buffers, n) : read_sections(s, &to);
    leave_below(s);
    if (reason == -EBADMSG && to.used == 0) {
        c->is_damaged = true;
        c->in.at = c->in.end;
    }
    release_if_empty(&c->in);
    release_if_empty(&c->decoded);
    return to.used > 0 ? (ssize_t)to.used : reason;
}

static bool sections_pending(const struct stream *s)
{
    const struct sections *c = s->sections;
    return waiting_bytes(&c->decoded) > 0 || missing_bytes(c) == 0 || c->below->pending(s);
}

/* -- The beginning and the end -- */

static int sections_shut(struct stream *s)
{
    enter_below(s);
    int failure = write_out(s);
    if (failure == 0)
        failure = s->sections->below->shut(s);
    leave_below(s);
    return failure;
}

static void sections_close(struct stream *s)
{
    struct sections *c = s->sections;
    enter_below(s);
    s->transport = c->below;
    s->sections = NULL;
    free(c->out.bytes);
    free(c->in.bytes);
    free(c->decoded.bytes);
    free(c);
    s->transport->close(s);
}

static const struct transport transport_sections = {
    NULL, sections_read, sections_write, sections_pending, sections_shut, sections_close};

int sections_wrap(struct stream *s, struct compressor *compressor, size_t bare_bytes,
                  struct iovec early)
{
    must(!s->sections && early.iov_len <= SECTIONS_EARLY_BYTES_MAX);
    struct sections *c = calloc(1, sizeof *c);
    if (!c || (early.iov_len > 0 && !reserve_room(&c->in, IN_ROOM))) {
        free(c);
        return -ENOMEM;
    }
    if (early.iov_len > 0)
        memcpy(c->in.bytes, early.iov_base, early.iov_len);
    c->in.end = early.iov_len;
    c->below = s->transport;
    c->compressor = compressor;
    c->heuristic = heuristic_of(s->fd);
    c->write_left = bare_bytes; /* like a raw section whose header is written */
    s->sections = c;
    s->transport = &transport_sections;
    return 0;
}

void sections_always_encode(struct stream *s)
{
    if (s->sections)
        s->sections->always_encodes = true;
}

void sections_move(struct stream *s, struct compressor *compressor)
{
    if (s->sections)
        s->sections->compressor = compressor;
}

void compressor_free(struct compressor *compressor)
{
    planes_free(&compressor->planes);
}
