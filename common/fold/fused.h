/* Fused kernels: the common cases of sums and of quantization, in one pass over memory. The server
 * and the communicator share them.
 *
 * A kernel gives the bits of the general code, or it declines: for NaN and infinity, for values
 * near the ends of the range of f32, and for a sum that it cannot show to be exact. A kernel writes
 * nothing of what it declines, and the caller uses the general, portable code for these elements.
 * On a CPU without AVX2 and FMA, the kernels decline everything.
 *
 * All functions are thread-safe. Elements, scales and codes need not be aligned. */
#pragma once

#include "base/dtype.h"

enum {
    FUSED_TERMS_MAX = 8,
    FUSED_SUM_STEP = 32,              /* elements that fused_sum() stores or declines together */
    FUSED_BATCH = SCALE_ELEMENTS_MAX, /* the most elements of a call with codes */
};

struct fused_sum {
    enum dtype dtype;
    const uint8_t *const *terms;
    size_t n_terms;
    bool is_mean;
    bool keeps_negative_zero; /* false: a sum of zero is +0, as in the server */
};

/* Is there a kernel for two terms of f32, or for 2 to FUSED_TERMS_MAX terms of bf16? */
bool fused_sum_applies(const struct fused_sum *sum);

/* Writes the correctly rounded sums of the elements [from, end). Returns the first element that it
 * has declined, or `end`. All that it writes is finite. fused_sum_applies() must be true. out: may
 * be one of the terms. */
size_t fused_sum(const struct fused_sum *sum, size_t from, size_t end, uint8_t *out);

/* Up to FUSED_BATCH elements of an array with scales. The first one begins a block. */
struct fused_batch {
    enum dtype format;
    size_t n;
    size_t scales_offset, codes_offset; /* bytes from the start of the array */
};

/* The n elements from `first` on, of an array with `elements` elements. */
struct fused_batch fused_batch_at(enum dtype format, size_t elements, size_t first, size_t n);

/* Like gf_quantize() with residuals, for elements of f32 or bf16. `elements` and `residuals` begin
 * at the batch. Returns false if it declines the batch. */
bool fused_quantize(const struct fused_batch *batch, enum dtype dtype, const uint8_t *elements,
                    float *residuals, uint8_t *array);

/* Like gf_dequantize(), to elements of f32 or bf16, which begin at the batch. Raises *largest to the
 * largest magnitude before the rounding to bf16. Returns false if it declines the batch. */
bool fused_dequantize(const struct fused_batch *batch, const uint8_t *array, enum dtype dtype,
                      uint8_t *elements, float *largest);

/* Arrays of one format, whose weighted sum is divided by `divisor`. */
struct fused_arrays {
    const uint8_t *arrays[FUSED_TERMS_MAX];
    uint32_t weights[FUSED_TERMS_MAX];
    size_t n_arrays;
    uint32_t divisor; /* the sums are divided by this number, which is at most 2^27 */
};

/* Like fold_read_with_feedback(). Returns false if it declines the batch.
 *
 * before, after: the residuals, from the batch on; each may be NULL, and they may be equal
 * out:           the whole result; may be one of the arrays */
bool fused_requantize(const struct fused_batch *batch, const struct fused_arrays *in,
                      const float *before, float *after, uint8_t *out);

/* Begins to load a cache line. The address may lie beyond the memory. */
static inline void fused_prefetch(const void *memory, size_t offset)
{
    __builtin_prefetch((const void *)((uintptr_t)memory + offset), 0, 2);
}
