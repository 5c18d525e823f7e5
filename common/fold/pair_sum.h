/* An exact sum of f32 or bf16 tensors that is its own terms: see "Partial sums" in fold/fold.h.
 *
 * Each element is a pair of f32: the rounded sum, and the sum of its errors. A tensor is added in
 * place, in one pass. Low bits that a pair cannot hold go to a list of spills. Elements that are not
 * finite, or would overflow, are rejected, and the caller adds them to an accumulator.
 *
 * All kernels give the same terms, so that equal sums of two workers have equal bytes. */
#pragma once

#include "fold/fold.h"

/* All zeros is an empty sum. The caller sets `high`, `low` and `elements` before it adds. */
struct pair_sum {
    float *high, *low; /* borrowed; they need no initial values */
    size_t elements;
    uint32_t contributions;
    struct spill {
        size_t index;
        float value;
    } * spills;
    size_t n_spills;
    size_t capacity;
};

static inline bool pair_sum_supports(enum dtype dtype)
{
    return dtype == DTYPE_F32 || dtype == DTYPE_BF16;
}

/* A full sum takes no further tensor. This bounds the memory and the terms of the spills. */
bool pair_sum_is_full(const struct pair_sum *sum);

/* Adds a tensor whose weight is at most FOLD_WEIGHT_MAX. Sets *rejected to NULL, or to a copy of the
 * tensor's data with zeros for the elements that were added. The caller frees it in any case.
 * Returns false without memory; the sum is then wrong. */
MUST_USE bool pair_sum_add(struct pair_sum *sum, const struct tensor *tensor, void **rejected);

/* Moves as much as possible from `low` to `high`, so that `low` has few bits. Returns false if `low`
 * is then all zeros. Otherwise packs it, and sets *words as packed_encode() does. The sum must have
 * a contribution, and takes no further one. scratch: as for packed_encode() */
bool pair_sum_pack(struct pair_sum *sum, uint32_t *scratch, uint32_t *words);

/* Moves spills to a further term. Repeat it until n_spills is 0. */
void pair_sum_take_spills(struct pair_sum *sum, float *term);

/* Frees the spills, and leaves an empty sum. */
void pair_sum_clear(struct pair_sum *sum);
