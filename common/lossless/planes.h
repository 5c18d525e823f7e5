/* Lossless compression of tensor bytes, without their dtype.
 *
 * Plane p has the bytes p, p + 4, p + 8 and so on. So the exponents of floats lie side by side, and
 * so do mantissa bytes that are zero. Each plane becomes a zstd frame with a checksum. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/must.h"

enum {
    PLANES = 4,
    PLANES_PLAIN_BYTES_MAX = 64 << 10,
    PLANES_ENCODED_BYTES_MAX = PLANES_PLAIN_BYTES_MAX + 1024
};

/* Working memory, which is allocated at its first use. All zero: a new one. One thread at a time
 * uses it. */
struct planes {
    struct ZSTD_CCtx_s *encoder;
    struct ZSTD_DCtx_s *decoder;
    uint8_t *split; /* the planes of one call, one after the other */
};

void planes_free(struct planes *planes);

/* n: a multiple of PLANES, at most PLANES_PLAIN_BYTES_MAX. Returns the number of encoded bytes, or
 * 0 if there is no memory. */
MUST_USE size_t planes_encode(struct planes *planes, const uint8_t *plain, size_t n,
                              uint8_t encoded[static PLANES_ENCODED_BYTES_MAX]);

/* Writes exactly n bytes, with the same limits for n. Returns 0, -ENOMEM, or -EBADMSG if `encoded`
 * is damaged or has a different number of bytes. */
MUST_USE int planes_decode(struct planes *planes, const uint8_t *encoded, size_t encoded_bytes,
                           uint8_t *plain, size_t n);
