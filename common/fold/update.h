/* What an optimizer does with the gradient of a round, and the first values of rows.
 *
 * A restart repeats folds, so these formulas are part of the stored format: they must never change.
 * They use only operations that IEEE 754 rounds correctly, and have the same bits on every CPU. */
#pragma once

#include "base/optimizer.h"
#include "fold/fold.h"

/* The constants of a formula. They are computed as doubles, and rounded to the node's dtype. */
enum update_constant {
    UPDATE_RATE,  /* for Adam: divided by the first moment's bias correction */
    UPDATE_DECAY, /* so much of the weights is added to the gradient */
    UPDATE_KEPT,  /* AdamW multiplies the weights by this */
    UPDATE_MOMENTUM,
    UPDATE_FIRST_SHARE, /* 1 - beta1 */
    UPDATE_BETA2,
    UPDATE_SECOND_SHARE, /* 1 - beta2 */
    UPDATE_ROOT,         /* the root of the second moment's bias correction */
    UPDATE_EPS,
    UPDATE_FIRST_SUM, /* Adagrad's initial_accumulator_value, which its state does not include */
    UPDATE_CONSTANTS
};

/* How one round changes one node. */
struct formula {
    const struct optimizer *optimizer;
    enum dtype dtype; /* f32 or f64 */
    double wide[UPDATE_CONSTANTS];
    float narrow[UPDATE_CONSTANTS];
};

/* Elements of a node, or one row of a table. The arrays are aligned for the dtype. */
struct updated {
    void *weights;
    void *states[2]; /* nullptr: the optimizer has no such state */
    size_t n;
};

/* step: 1 for the node's first update. The optimizer is borrowed. */
struct formula formula_of(const struct optimizer *optimizer, enum dtype dtype, double lr,
                          uint64_t step);

/* Applies a gradient, which need not be aligned. The optimizer must take gradients. An element whose
 * weight or state would not be finite keeps both, and the result is false. */
MUST_USE bool formula_apply(const struct formula *formula, const void *gradient,
                            const struct updated *to);

/* -- Learning rates -- */

constexpr double RATE_MAX = 0x1p20;
constexpr size_t RATE_DIGITS = 6;

/* The sum of up to 2^32 rates, in any order. It is exact down to 2^-105. Empty when zeroed. */
struct rate_sum {
    uint64_t count;
    double first;
    bool has_others;
    double digits[RATE_DIGITS];
};

/* rate: from 0 to RATE_MAX. */
void rate_sum_add(struct rate_sum *sum, double rate);

/* Rounds once. 0 without rates. */
double rate_sum_mean(const struct rate_sum *sum);

/* -- First values -- */

struct uniform {
    double low, high;
    uint64_t seed;
};

/* Writes the n elements of the row with this id, which need not be aligned. */
void uniform_fill(const struct uniform *uniform, uint64_t id, enum dtype dtype, void *row,
                  size_t n);
