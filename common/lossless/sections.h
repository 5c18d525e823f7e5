/* Lossless compression on top of TCP or TLS. It is a transport (proto/transport.h), so callers
 * read and write uncompressed frames, and need not know of it.
 *
 * On the wire, each direction is a sequence of *sections*, each of which is raw or compressed.
 * docs/reference/protocol.md specifies the format. stream.received counts these wire bytes.
 *
 * If a section is damaged, `read` returns -EBADMSG. Later calls discard all that the peer sends,
 * so that the caller can still report the error and wait for the end of the stream. */
#pragma once

#include "lossless/heuristic.h"
#include "lossless/planes.h"
#include "proto/transport.h"

enum {
    SECTION_HEADER_BYTES = 8,
    SECTIONS_EARLY_BYTES_MAX = 64 << 10
};

/* The second number in the header of a raw section. */
#define SECTION_RAW UINT32_MAX

/* What the streams of one thread share. All zero: a new one. */
struct compressor {
    struct planes planes;
    struct allowance allowance;
};

void compressor_free(struct compressor *compressor);

/* Changes a TCP or TLS stream to sections. Returns 0, or -ENOMEM with the stream unchanged.
 * compressor: borrowed until the stream is closed.
 * bare_bytes: this many bytes are still written as before.
 * early: bytes of sections that the caller has read already; copied. */
MUST_USE int sections_wrap(struct stream *stream, struct compressor *compressor, size_t bare_bytes,
                           struct iovec early);

/* Overrides the heuristic, for data that is known to shrink. The stream may be unwrapped. */
void sections_always_encode(struct stream *stream);

/* Another thread uses the stream from now on, with its compressor. The stream may be unwrapped. */
void sections_move(struct stream *stream, struct compressor *compressor);
