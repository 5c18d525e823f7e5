/* What a leader computes itself: the sum of its machine, and conversions to and from float32.
 * Elements need not be aligned. */
#pragma once

#include "gradfold/communicator.h"

/* Adds `count` elements of each input in their order. Floats are added as float64, and rounded to
 * float32 and then to the dtype, as PyTorch converts them. Integers wrap around. */
void arithmetic_reduce(gf_dtype dtype, gf_reduction reduction, const uint8_t *const *inputs,
                       size_t n_inputs, size_t count, uint8_t *result);

/* Tells whether finite inputs have given an infinite element of `sum`. */
bool arithmetic_has_overflowed(gf_dtype dtype, const uint8_t *const *inputs, size_t n_inputs,
                               size_t count, const uint8_t *sum);

/* Writes `n_inputs` arrays to `terms`, one after the other. Their exact sum is `sum` where that has
 * not overflowed, and the exact sum of the inputs elsewhere. */
void arithmetic_split_sum(gf_dtype dtype, const uint8_t *const *inputs, size_t n_inputs,
                          size_t count, const uint8_t *sum, uint8_t *terms);

void arithmetic_to_floats(gf_dtype dtype, const uint8_t *elements, size_t count, float *floats);
void arithmetic_from_floats(gf_dtype dtype, const float *floats, size_t count, uint8_t *elements);

/* Returns the largest magnitude that is finite, or 0. */
float arithmetic_largest(const float *floats, size_t count);

/* Converts the elements to float32 and applies gf_quantize() with the residuals. `elements` and
 * `wire` must not overlap. */
void arithmetic_quantize(gf_dtype dtype, gf_dtype format, const uint8_t *elements, size_t count,
                         float *residuals, uint8_t *wire);

/* Applies gf_dequantize() and converts the result to the dtype. Returns the largest finite
 * magnitude before the conversion, or 0. `elements` and `wire` must not overlap. */
float arithmetic_dequantize(gf_dtype format, gf_dtype dtype, const uint8_t *wire, size_t count,
                            uint8_t *elements);
