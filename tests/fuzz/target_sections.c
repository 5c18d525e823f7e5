/* Reads any bytes as sections.
 *
 * - The result does not depend on the pieces in which the bytes arrive and are read.
 * - No byte follows an error, and a reader that has nothing pending has no byte left.
 * - The same bytes as a tensor are encoded and decoded without a change. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "fuzz.h"
#include "lossless/sections.h"

struct fed_stream {
    struct stream stream;
    struct span left;
    size_t piece_bytes;
};

struct reading {
    uint64_t bytes, hash;
    bool is_damaged;
};

static ssize_t fed_read(struct stream *s, struct iovec *buffers, size_t n)
{
    struct fed_stream *fed = (struct fed_stream *)s;
    size_t total = 0;
    for (size_t i = 0; i < n && fed->left.n > 0; i++) {
        const size_t most = fed->piece_bytes - total;
        const struct span piece =
            input_take(&fed->left, buffers[i].iov_len < most ? buffers[i].iov_len : most);
        memcpy(buffers[i].iov_base, piece.at, piece.n);
        total += piece.n;
    }
    s->received += total;
    return total > 0 ? (ssize_t)total : -EAGAIN;
}

static bool fed_pending(const struct stream *s)
{
    return ((const struct fed_stream *)s)->left.n > 0;
}

static void fed_close(struct stream *s)
{
    s->fd = -1;
}

static struct reading read_all(struct compressor *compressor, struct span in, size_t piece_bytes,
                               size_t buffer_bytes)
{
    static const struct transport transport = {NULL, fed_read, NULL, fed_pending, NULL, fed_close};
    struct fed_stream fed = {stream_of(&transport, 0), in, piece_bytes};
    struct stream *s = &fed.stream;
    struct reading result = {0};
    uint8_t *buffer = malloc(buffer_bytes);
    must(buffer && sections_wrap(s, compressor, 0, (struct iovec){NULL, 0}) == 0);
    while (s->transport->pending(s)) {
        const ssize_t n = s->transport->read(s, &(struct iovec){buffer, buffer_bytes}, 1);
        must(n == -EAGAIN || n == -EBADMSG || (n > 0 && !result.is_damaged));
        result.is_damaged |= n == -EBADMSG;
        for (ssize_t i = 0; i < n; i++, result.bytes++)
            result.hash = result.hash * 31 + buffer[i];
    }
    must(s->transport->read(s, &(struct iovec){buffer, buffer_bytes}, 1) == -EAGAIN);
    s->transport->close(s);
    free(buffer);
    return result;
}

static void check_round_trip(struct planes *planes, struct span in)
{
    static uint8_t encoded[PLANES_ENCODED_BYTES_MAX], plain[PLANES_PLAIN_BYTES_MAX];
    const size_t n = in.n < sizeof plain ? in.n - in.n % PLANES : sizeof plain;
    if (n == 0)
        return;
    const size_t encoded_bytes = planes_encode(planes, in.at, n, encoded);
    must(planes_decode(planes, encoded, encoded_bytes, plain, n) == 0);
    must(memcmp(plain, in.at, n) == 0);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct compressor compressor = {.planes.split = NULL};
    struct span in = {data, n};
    const size_t piece_bytes = 1 + (size_t)input_u8(&in);
    const size_t buffer_bytes = 1 + 16 * (size_t)input_u8(&in);
    const struct reading whole = read_all(&compressor, in, SIZE_MAX, 64 << 10);
    const struct reading pieces = read_all(&compressor, in, piece_bytes, buffer_bytes);
    must(whole.bytes == pieces.bytes && whole.hash == pieces.hash);
    must(whole.is_damaged == pieces.is_damaged);
    check_round_trip(&compressor.planes, in);
    compressor_free(&compressor);
    return 0;
}
