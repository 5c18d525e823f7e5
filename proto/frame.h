/* Finds the frames in a stream of bytes. docs/reference/protocol.md describes a frame.
 *
 * The reader takes the prefix and the header of each frame. The caller takes the body, because it
 * knows where the body belongs. */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "base/error.h"
#include "base/must.h"

enum {
    FRAME_PREFIX_BYTES = 16
};

struct frame_limits {
    uint32_t header_bytes_max;
    uint64_t body_bytes_max;
};

struct frame_prefix {
    uint32_t header_bytes; /* size of the header, at least 1 */
    uint64_t body_bytes;
};

/* CODE_MALFORMED: wrong magic, or an empty header. CODE_TOO_LARGE: a length exceeds its limit. */
MUST_USE enum code frame_prefix_decode(const uint8_t bytes[static FRAME_PREFIX_BYTES],
                                       const struct frame_limits *limits,
                                       struct frame_prefix *prefix, struct error *error);

void frame_prefix_encode(uint8_t bytes[static FRAME_PREFIX_BYTES], uint32_t header_bytes,
                         uint64_t body_bytes);

enum frame_event {
    FRAME_MORE,   /* all bytes are taken, and the header is not complete */
    FRAME_HEADER, /* reader.header is complete; reader.prefix.body_bytes of body follow */
    FRAME_ERROR,  /* the stream cannot be followed; all later calls return this, too */
};

struct frame_reader {
    struct frame_limits limits;
    struct frame_prefix prefix; /* prefix of the current frame, when its 16 bytes are complete */
    /* The header, valid from FRAME_HEADER until the next call; can point into the input. */
    const uint8_t *header;
    size_t partial_capacity; /* bytes of `partial`, for a header that comes in pieces */
    /* private */
    uint8_t prefix_bytes[FRAME_PREFIX_BYTES];
    uint8_t *partial;
    size_t have; /* bytes of prefix and header so far */
    enum code broken;
};

void frame_reader_init(struct frame_reader *reader, const struct frame_limits *limits);
void frame_reader_free(struct frame_reader *reader);

/* Takes bytes of the prefix and the header, up to the header's end. *used: how many. The next call
 * begins with the first byte behind the body. A header that arrives in one piece is not copied.
 * CODE_RESOURCE_EXHAUSTED in *error: there is no memory for a header in pieces. */
MUST_USE enum frame_event frame_reader_feed(struct frame_reader *reader, const uint8_t *bytes,
                                            size_t n, size_t *used, struct error *error);

/* Frees the memory of a header that came in pieces and is handled. */
void frame_reader_trim(struct frame_reader *reader);

/* Is a prefix or a header incomplete? */
int frame_reader_in_frame(const struct frame_reader *reader);
