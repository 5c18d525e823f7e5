/* Stochastic rounding of a micro-batch, and the rounding of a mean. docs/reference/protocol.md has
 * the rule.
 *
 * Both are filters from f32 to f32, before and after the exact sum. Lossless compression then removes
 * the zero bits. The random bits follow from the step and the micro-batch, so the sum still does not
 * depend on who computes what. All kernels give the same bits. */
#pragma once

#include "fold/fold.h"

enum {
    ROUNDING_BLOCK = 128,       /* elements that share a grid */
    ROUNDING_EXPONENT_MIN = 8,  /* an element with a smaller exponent field becomes 0 */
    ROUNDING_EXPONENT_MAX = 251 /* one with a larger field is unchanged, as are NaN and infinity */
};

static inline const char *rounding_name(enum rounding rounding)
{
    return rounding == ROUNDING_FINE ? "fine" : rounding == ROUNDING_COARSE ? "coarse" : "off";
}

static inline int rounding_extra_bits(enum rounding rounding)
{
    return rounding == ROUNDING_FINE ? 2 : 0;
}

/* Scrambles a variable of 32 bits, or a vector of them. */
#define ROUNDING_MIX(x) ((x) = ((x) ^ (x) >> 16) * 0x85ebca6b, (x) = ((x) ^ (x) >> 13) * 0xc2b2ae35)

uint32_t rounding_key(uint64_t step, uint32_t microbatch, uint32_t array);

/* Writes the rounded products of n elements of f32 or bf16 with the tensor's weight.
 * counter: rounding_key() plus the first element's position in its array, a multiple of ROUNDING_BLOCK */
void round_gradient(enum rounding rounding, const struct tensor *tensor, size_t n, uint32_t counter,
                    float *out);

/* Will round_gradient() write only finite values? */
bool products_are_finite(const struct tensor *tensor, size_t n);

/* Rounds n means to nearest, and writes them as f32 or bf16. out: may be unaligned */
void round_mean(enum rounding rounding, const float *mean, size_t n, enum dtype dtype, void *out);
