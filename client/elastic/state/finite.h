/* Keeps NaNs and infinities out of a job, unless the program propagates them. Each function fails the
 * loop with an error that names the element of the current micro-batch. */
#pragma once

#include "elastic/state/loop_state.h"

/* data: of the slice */
bool finite_check_slice(gf_loop *loop, const struct slice *slice, const void *data);

/* The rounding multiplies by the weight in f32, which can overflow. */
bool finite_check_slice_products(gf_loop *loop, const struct slice *slice, const void *data,
                                 uint32_t weight);

/* The same for all slices of loop.pushed. */
bool finite_check_pushed(gf_loop *loop);
bool finite_check_pushed_products(gf_loop *loop, uint32_t weight);
