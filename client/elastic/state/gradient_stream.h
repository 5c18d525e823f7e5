/* The gradients of a micro-batch that come in pieces, as from the pinned buffers of a GPU.
 *
 * 1. The pieces are cut into slices. Only a slice that spans two pieces is copied.
 * 2. Each slice is checked and added at once. So a sum has the bytes that gf_loop_push() would give.
 * 3. gf_loop_push() ends the micro-batch. Only then does anything leave the worker.
 *
 * The determinism check and the comparison with the job need whole arrays. For their few
 * micro-batches, step 2 *gathers* the slices instead. */
#pragma once

#include "elastic/state/loop_state.h"

bool gradient_stream_add(gf_loop *loop, const gf_piece *piece, uint32_t weight);

/* For a stream that is open. Checks that the last gradient is whole, and sets those of loop.pushed
 * that were gathered. */
bool gradient_stream_end(gf_loop *loop, uint32_t weight);

/* Also makes the stream ready for the next micro-batch. */
void gradient_stream_free(struct gradient_stream *stream);
