/* Adding onto weights. The old weights enter a fold as further terms, its *seeds*, so that the old
 * value and all contributions are summed exactly and rounded once. */
#pragma once

#include "fold/fold.h"

/* The most seeds of a fold whose contributions have this weight. */
static inline size_t seeds_max(uint64_t weight)
{
    return (size_t)(weight / FOLD_WEIGHT_MAX + 1);
}

/* Writes terms whose sum is the old weights, times the weight if the rule takes a mean. Returns
 * their number. The fold needs terms.are_partial_sums, because they are not part of the divisor. */
size_t seeds_write(const struct fold_rule *rule, const void *old, uint64_t weight,
                   struct tensor *seeds);

/* Replaces the infinities among n aligned elements of f32 or f64 by the largest finite numbers.
 * Returns true if there was one. */
bool seeds_saturate(enum dtype dtype, void *weights, uint64_t n);
