#include "lossless/planes.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#define ZSTD_STATIC_LINKING_ONLY /* for the name of ZSTD_c_literalCompressionMode */
#include <zstd.h>

enum {
    SAMPLES = 512,
    LEVEL_SPARSE = 1,
    LEVEL_DENSE = -200, /* finds only long repetitions, and is four times as fast as level 1 */
    HASH_LOG = 8,       /* zstd clears its hash table for each frame */
    HUFFMAN_ON = 1,     /* the names of these two values differ between versions of zstd */
    HUFFMAN_OFF = 2,
    CHECKSUM_FLAG = 1 << 2 /* flag in the byte after the magic number of a zstd frame (RFC 8878) */
};

void planes_free(struct planes *p)
{
    ZSTD_freeCCtx(p->encoder);
    ZSTD_freeDCtx(p->decoder);
    free(p->split);
    *p = (struct planes){.split = NULL};
}

static bool has_split_memory(struct planes *p)
{
    if (!p->split)
        p->split = malloc(PLANES_PLAIN_BYTES_MAX);
    return p->split;
}

/* -- Encoding -- */

/* The compiler vectorizes this loop, and the one of join_planes(). */
static void split_planes(const uint8_t *restrict plain, uint8_t *restrict split, size_t each)
{
    for (size_t i = 0; i < each; i++) {
        split[i] = plain[PLANES * i];
        split[each + i] = plain[PLANES * i + 1];
        split[2 * each + i] = plain[PLANES * i + 2];
        split[3 * each + i] = plain[PLANES * i + 3];
    }
}

/* Estimates the probability that two bytes of the plane are equal. Random bytes have 1/256. */
static double equal_share(const uint8_t *plane, size_t n)
{
    uint16_t seen[256] = {0};
    size_t samples = 0, pairs = 0;
    for (size_t i = 0; i < n; i += (n / SAMPLES) | 1, samples++)
        pairs += seen[plane[i]]++;
    return samples < 2 ? 0 : 2 * (double)pairs / (double)(samples * (samples - 1));
}

/* Most planes are random, and zstd would need most of its time to find that out. Huffman codes
 * have at least one bit, so a plane with nearly one value needs the search for repetitions. */
static void tune_encoder(ZSTD_CCtx *encoder, const uint8_t *plane, size_t n)
{
    const double equal = equal_share(plane, n);
    ZSTD_CCtx_reset(encoder, ZSTD_reset_session_only);
    ZSTD_CCtx_setParameter(encoder, ZSTD_c_checksumFlag, 1);
    ZSTD_CCtx_setParameter(encoder, ZSTD_c_hashLog, HASH_LOG);
    ZSTD_CCtx_setParameter(encoder, ZSTD_c_compressionLevel,
                           equal > 0.9 ? LEVEL_SPARSE : LEVEL_DENSE);
    ZSTD_CCtx_setParameter(encoder, ZSTD_c_literalCompressionMode,
                           equal > 1.25 / 256 ? HUFFMAN_ON : HUFFMAN_OFF);
}

size_t planes_encode(struct planes *p, const uint8_t *plain, size_t n,
                     uint8_t encoded[static PLANES_ENCODED_BYTES_MAX])
{
    const size_t each = n / PLANES;
    size_t at = 0;
    must(n % PLANES == 0 && n <= PLANES_PLAIN_BYTES_MAX);
    if (!p->encoder)
        p->encoder = ZSTD_createCCtx();
    if (!p->encoder || !has_split_memory(p))
        return 0;
    split_planes(plain, p->split, each);
    for (size_t i = 0; i < PLANES; i++) {
        const uint8_t *plane = p->split + i * each;
        tune_encoder(p->encoder, plane, each);
        const size_t made =
            ZSTD_compress2(p->encoder, encoded + at, PLANES_ENCODED_BYTES_MAX - at, plane, each);
        if (ZSTD_isError(made))
            return 0;
        at += made;
    }
    return at;
}

/* -- Decoding -- */

static void join_planes(const uint8_t *restrict split, uint8_t *restrict plain, size_t each)
{
    for (size_t i = 0; i < each; i++) {
        plain[PLANES * i] = split[i];
        plain[PLANES * i + 1] = split[each + i];
        plain[PLANES * i + 2] = split[2 * each + i];
        plain[PLANES * i + 3] = split[3 * each + i];
    }
}

/* zstd would also accept frames without a checksum, and its formats of before 2016. */
static bool begins_checked_frame(const uint8_t *bytes, size_t n)
{
    static const uint8_t magic[] = {0x28, 0xb5, 0x2f, 0xfd};
    return n > sizeof magic && memcmp(bytes, magic, sizeof magic) == 0 &&
           (bytes[sizeof magic] & CHECKSUM_FLAG) != 0;
}

int planes_decode(struct planes *p, const uint8_t *encoded, size_t left, uint8_t *plain, size_t n)
{
    const size_t each = n / PLANES;
    must(n % PLANES == 0 && n <= PLANES_PLAIN_BYTES_MAX);
    if (!p->decoder)
        p->decoder = ZSTD_createDCtx();
    if (!p->decoder || !has_split_memory(p))
        return -ENOMEM;
    for (size_t i = 0; i < PLANES; i++) {
        if (!begins_checked_frame(encoded, left))
            return -EBADMSG;
        const size_t frame = ZSTD_findFrameCompressedSize(encoded, left);
        if (ZSTD_isError(frame) ||
            ZSTD_decompressDCtx(p->decoder, p->split + i * each, each, encoded, frame) != each)
            return -EBADMSG;
        encoded += frame;
        left -= frame;
    }
    if (left > 0)
        return -EBADMSG;
    join_planes(p->split, plain, each);
    return 0;
}
