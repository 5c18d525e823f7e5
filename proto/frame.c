#include "proto/frame.h"

#include <inttypes.h>
#include <stdbool.h>
#include <stdlib.h>

enum {
    PARTIAL_MIN = 4 * 1024,
    PARTIAL_KEPT_MAX = 64 * 1024
};

static uint32_t load_u32(const uint8_t *b)
{
    return b[0] + 0x100U * b[1] + 0x10000U * b[2] + 0x1000000U * b[3];
}

static uint64_t load_u64(const uint8_t *b)
{
    return load_u32(b) + 0x100000000U * load_u32(b + 4);
}

static void store_u32(uint8_t *b, uint32_t value)
{
    b[0] = (uint8_t)(value % 0x100);
    b[1] = (uint8_t)(value / 0x100 % 0x100);
    b[2] = (uint8_t)(value / 0x10000 % 0x100);
    b[3] = (uint8_t)(value / 0x1000000);
}

static bool begins_with_magic(const uint8_t *bytes)
{
    return bytes[0] == 'G' && bytes[1] == 'F' && bytes[2] == 'D' && bytes[3] == '1';
}

enum code frame_prefix_decode(const uint8_t bytes[static FRAME_PREFIX_BYTES],
                              const struct frame_limits *limits, struct frame_prefix *prefix,
                              struct error *error)
{
    if (!begins_with_magic(bytes))
        return error_set(error, CODE_MALFORMED,
                         "the frame begins with %02x %02x %02x %02x instead of GFD1", bytes[0],
                         bytes[1], bytes[2], bytes[3]);
    uint32_t header_bytes = load_u32(bytes + 4);
    uint64_t body_bytes = load_u64(bytes + 8);
    if (header_bytes == 0)
        return error_set(error, CODE_MALFORMED, "the frame has an empty header");
    if (header_bytes > limits->header_bytes_max)
        return error_set(error, CODE_TOO_LARGE,
                         "the header has %" PRIu32 " bytes; the limit is %" PRIu32, header_bytes,
                         limits->header_bytes_max);
    if (body_bytes > limits->body_bytes_max)
        return error_set(error, CODE_TOO_LARGE,
                         "the body has %" PRIu64 " bytes; the limit is %" PRIu64, body_bytes,
                         limits->body_bytes_max);
    prefix->header_bytes = header_bytes;
    prefix->body_bytes = body_bytes;
    return CODE_OK;
}

void frame_prefix_encode(uint8_t bytes[static FRAME_PREFIX_BYTES], uint32_t header_bytes,
                         uint64_t body_bytes)
{
    bytes[0] = 'G';
    bytes[1] = 'F';
    bytes[2] = 'D';
    bytes[3] = '1';
    store_u32(bytes + 4, header_bytes);
    store_u32(bytes + 8, (uint32_t)(body_bytes % 0x100000000));
    store_u32(bytes + 12, (uint32_t)(body_bytes / 0x100000000));
}

void frame_reader_init(struct frame_reader *reader, const struct frame_limits *limits)
{
    *reader = (struct frame_reader){.limits = *limits};
}

static void drop_partial(struct frame_reader *reader)
{
    free(reader->partial);
    reader->partial = NULL;
    reader->partial_capacity = 0;
}

void frame_reader_free(struct frame_reader *reader)
{
    drop_partial(reader);
}

int frame_reader_in_frame(const struct frame_reader *reader)
{
    return reader->have > 0;
}

static enum frame_event frame_fail(struct frame_reader *reader, enum code code)
{
    reader->broken = code;
    return FRAME_ERROR;
}

static size_t smaller(size_t a, size_t b)
{
    return a < b ? a : b;
}

static void copy(uint8_t *to, const uint8_t *from, size_t n)
{
    /*@ loop invariant 0 <= i <= n;
      @ loop invariant \separated(to + (0 .. n - 1), from + (0 .. n - 1)) ==>
      @     \forall integer k; 0 <= k < i ==> to[k] == from[k];
      @ loop assigns i, to[0 .. n - 1];
      @ loop variant n - i; */
    for (size_t i = 0; i < n; i++)
        to[i] = from[i];
}

/* Makes space for `need` bytes of header. The space grows with the bytes that came: a client cannot
 * claim megabytes by announcing them. */
static bool frame_reserve(struct frame_reader *reader, size_t need)
{
    if (need <= reader->partial_capacity)
        return true;
    size_t capacity =
        smaller(need < PARTIAL_MIN ? PARTIAL_MIN : 2 * need, reader->prefix.header_bytes);
    uint8_t *partial = realloc(reader->partial, capacity);
    if (partial == NULL)
        return false;
    reader->partial = partial;
    reader->partial_capacity = capacity;
    return true;
}

static enum frame_event complete(struct frame_reader *reader, const uint8_t *header)
{
    reader->header = header;
    reader->have = 0;
    return FRAME_HEADER;
}

/* The prefix is complete, and n more bytes are there. */
static enum frame_event feed_header(struct frame_reader *reader, const uint8_t *bytes, size_t n,
                                    size_t *used, struct error *error)
{
    size_t have = reader->have - FRAME_PREFIX_BYTES;
    size_t wanted = reader->prefix.header_bytes - have;
    size_t take = smaller(wanted, n);
    *used += take;
    if (have == 0 && take == wanted)
        return complete(reader, bytes);
    if (take == 0)
        return FRAME_MORE;
    if (!frame_reserve(reader, have + take)) {
        error_set(error, CODE_RESOURCE_EXHAUSTED, "no memory for a header of %" PRIu32 " bytes",
                  reader->prefix.header_bytes);
        return frame_fail(reader, CODE_RESOURCE_EXHAUSTED);
    }
    copy(reader->partial + have, bytes, take);
    reader->have += take;
    return take == wanted ? complete(reader, reader->partial) : FRAME_MORE;
}

void frame_reader_trim(struct frame_reader *reader)
{
    if (reader->have == 0)
        drop_partial(reader);
}

static void begin_frame(struct frame_reader *reader)
{
    reader->header = NULL;
    if (reader->partial_capacity > PARTIAL_KEPT_MAX)
        drop_partial(reader);
}

/* Takes bytes that the prefix still lacks. Returns how many. */
static size_t feed_prefix(struct frame_reader *reader, const uint8_t *bytes, size_t n)
{
    size_t take = smaller(FRAME_PREFIX_BYTES - reader->have, n);
    copy(reader->prefix_bytes + reader->have, bytes, take);
    reader->have += take;
    return take;
}

/* The prefix is complete. False: it is wrong, or exceeds the limits. */
static bool accept_prefix(struct frame_reader *reader, struct error *error)
{
    reader->broken =
        frame_prefix_decode(reader->prefix_bytes, &reader->limits, &reader->prefix, error);
    return reader->broken == CODE_OK;
}

enum frame_event frame_reader_feed(struct frame_reader *reader, const uint8_t *bytes, size_t n,
                                   size_t *used, struct error *error)
{
    *used = 0;
    if (reader->broken != CODE_OK) {
        error_set(error, reader->broken, "an earlier frame was wrong");
        return FRAME_ERROR;
    }
    if (n == 0)
        return FRAME_MORE;
    if (reader->have == 0)
        begin_frame(reader);
    if (reader->have < FRAME_PREFIX_BYTES) {
        *used = feed_prefix(reader, bytes, n);
        //@ assert frame_room(reader);
        if (reader->have < FRAME_PREFIX_BYTES)
            return FRAME_MORE;
        if (!accept_prefix(reader, error))
            return FRAME_ERROR;
    }
    return feed_header(reader, bytes + *used, n - *used, used, error);
}
