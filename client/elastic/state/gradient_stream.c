#include "elastic/state/gradient_stream.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "elastic/state/determinism.h"
#include "elastic/state/finite.h"

void gradient_stream_free(struct gradient_stream *stream)
{
    free(stream->split_slice);
    free(stream->gathered);
    free(stream->arrays);
    *stream = (struct gradient_stream){0};
}

static bool open_stream(gf_loop *loop, uint32_t weight)
{
    struct gradient_stream *stream = &loop->stream;
    const struct layout *layout = &loop->work.layout;
    const struct determinism_check *check = &loop->check;
    const bool is_compared_whole = check->microbatch != CHECK_OVER && check->compares_gradients;
    const bool is_discarded = determinism_discards_microbatch(loop) && !is_compared_whole;
    stream->is_open = true;
    stream->weight = weight;
    stream->only_samples = loop_discards_microbatch(loop) || is_discarded;
    if (stream->only_samples || !is_compared_whole)
        return true;
    stream->gathered = malloc(layout_gradient_bytes(layout) + 1);
    stream->arrays = calloc(layout->n_gradients, sizeof *stream->arrays);
    if (stream->gathered == NULL || stream->arrays == NULL)
        return loop_fail_for_memory(&loop->job);
    return true;
}

/* Has the last gradient that was begun got all its bytes? */
static bool is_gradient_whole(const gf_loop *loop)
{
    const struct gradient_stream *stream = &loop->stream;
    return stream->n_begun == 0 || loop->work.layout.slices[stream->slice].array >= stream->n_begun;
}

static bool fail_for_pieces(gf_loop *loop)
{
    return loop_fail_in_step(
        loop, "the pieces of a micro-batch must give whole gradients, in their "
              "order, and with the weight of gf_loop_push(). A push that "
              "has failed halfway cannot be repeated or skipped. The job is unharmed");
}

static bool begin_gradient(gf_loop *loop, size_t gradient)
{
    struct gradient_stream *stream = &loop->stream;
    const struct layout *layout = &loop->work.layout;
    if (gradient < stream->n_begun || gradient >= layout->n_gradients || !is_gradient_whole(loop))
        return fail_for_pieces(loop);
    stream->n_begun = gradient + 1;
    stream->slice = layout_first_slice(layout, gradient);
    if (stream->gathered != NULL)
        stream->arrays[gradient] = stream->gathered + layout->offsets[gradient];
    else
        stream->fingerprint.arrays += gradient < layout->n_checked;
    return true;
}

static bool take_slice(gf_loop *loop, const void *data)
{
    struct gradient_stream *stream = &loop->stream;
    struct step *work = &loop->work;
    const size_t index = stream->slice++;
    const struct slice *slice = &work->layout.slices[index];
    if (stream->gathered != NULL) {
        memcpy(stream->gathered + work->layout.offsets[slice->array] + slice->offset, data,
               slice->bytes);
        return true;
    }
    if (stream->only_samples) {
        fingerprint_add_slice(&work->layout, slice, data, &stream->fingerprint);
        return true;
    }
    while (work->layout.chunk_begins[stream->chunk + 1] <= index)
        stream->chunk++;
    if (!finite_check_slice_products(loop, slice, data, stream->weight))
        return false;
    if (!step_add_slice(&loop->job, work, stream->chunk, index, data, stream->weight))
        return false;
    fingerprint_add_slice(&work->layout, slice, data, &stream->fingerprint);
    if (work->sum.has_non_finite || step_copies_microbatch(work)) /* only an addition finds a NaN */
        return finite_check_slice(loop, slice, data);
    return true;
}

/* Keeps the bytes of a slice that is not whole in one piece, and takes the slice once it is. */
static bool take_part_of_slice(gf_loop *loop, const uint8_t *data, uint64_t bytes)
{
    struct gradient_stream *stream = &loop->stream;
    const uint64_t slice_bytes = loop->work.layout.slices[stream->slice].bytes;
    if (stream->split_bytes == 0) {
        free(stream->split_slice);
        stream->split_slice = malloc(slice_bytes);
    }
    if (stream->split_slice == NULL)
        return loop_fail_for_memory(&loop->job);
    memcpy(stream->split_slice + stream->split_bytes, data, bytes);
    stream->split_bytes += bytes;
    if (stream->split_bytes < slice_bytes)
        return true;
    stream->split_bytes = 0;
    return take_slice(loop, stream->split_slice);
}

bool gradient_stream_add(gf_loop *loop, const gf_piece *piece, uint32_t weight)
{
    struct gradient_stream *stream = &loop->stream;
    if (!stream->is_open) {
        if (!open_stream(loop, weight))
            return false;
    }
    if (weight != stream->weight || (piece->data == NULL && piece->bytes > 0))
        return fail_for_pieces(loop);
    if (stream->n_begun == 0 || piece->gradient != stream->n_begun - 1) {
        if (!begin_gradient(loop, piece->gradient))
            return false;
    }
    for (uint64_t at = 0, bytes; at < piece->bytes; at += bytes) {
        if (is_gradient_whole(loop))
            return fail_for_pieces(loop);
        const uint8_t *data = (const uint8_t *)piece->data + at;
        const uint64_t slice_bytes = loop->work.layout.slices[stream->slice].bytes;
        bytes = MIN(piece->bytes - at, slice_bytes - stream->split_bytes);
        bool is_ok;
        if (bytes == slice_bytes)
            is_ok = take_slice(loop, data);
        else
            is_ok = take_part_of_slice(loop, data, bytes);
        if (!is_ok)
            return false;
    }
    return true;
}

bool gradient_stream_end(gf_loop *loop, uint32_t weight)
{
    const struct gradient_stream *stream = &loop->stream;
    if (weight != stream->weight || !is_gradient_whole(loop))
        return fail_for_pieces(loop);
    if (stream->gathered != NULL)
        memcpy(loop->pushed, stream->arrays, loop->work.layout.n_gradients * sizeof *loop->pushed);
    return true;
}
