#include "fold/update.h"

#include <math.h>

#include "fold/kernels.h"

/* The last bit of pow() depends on the C library. */
static double power(double base, uint64_t exponent)
{
    double result = 1;
    for (; exponent > 0; exponent >>= 1) {
        if (exponent & 1)
            result *= base;
        base *= base;
    }
    return result;
}

struct formula formula_of(const struct optimizer *optimizer, enum dtype dtype, double lr,
                          uint64_t step)
{
    const double *numbers = optimizer->numbers;
    const double beta1 = numbers[NUMBER_BETA1], beta2 = numbers[NUMBER_BETA2];
    const double decay = numbers[NUMBER_WEIGHT_DECAY];
    const bool is_decoupled = optimizer->kind == OPTIMIZER_ADAMW;
    struct formula formula = {
        .optimizer = optimizer,
        .dtype = dtype,
        .wide = {[UPDATE_RATE] = lr / (1 - power(beta1, step)),
                 [UPDATE_DECAY] = is_decoupled ? 0 : decay,
                 [UPDATE_KEPT] = is_decoupled ? 1 - lr * decay : 1,
                 [UPDATE_MOMENTUM] = numbers[NUMBER_MOMENTUM],
                 [UPDATE_FIRST_SHARE] = 1 - beta1,
                 [UPDATE_BETA2] = beta2,
                 [UPDATE_SECOND_SHARE] = 1 - beta2,
                 [UPDATE_ROOT] = sqrt(1 - power(beta2, step)),
                 [UPDATE_EPS] = numbers[NUMBER_EPS],
                 [UPDATE_FIRST_SUM] = numbers[NUMBER_INITIAL_ACCUMULATOR_VALUE]}};
    for (size_t i = 0; i < UPDATE_CONSTANTS; i++)
        formula.narrow[i] = (float)formula.wide[i];
    return formula;
}

bool formula_apply(const struct formula *formula, const void *gradient, const struct updated *to)
{
    return kernels_chosen()->weights[formula->dtype].update(formula, gradient, to);
}

/* -- Learning rates -- */

/* Each digit has 21 bits, so 2^32 of them add up exactly in a double. */
void rate_sum_add(struct rate_sum *sum, double rate)
{
    if (sum->count++ == 0)
        sum->first = rate;
    sum->has_others |= rate != sum->first;
    double unit = 1;
    for (size_t i = 0; i < RATE_DIGITS; i++) {
        const double digit = (double)(uint32_t)(rate / unit) * unit;
        sum->digits[i] += digit;
        rate -= digit;
        unit *= 0x1p-21;
    }
}

double rate_sum_mean(const struct rate_sum *sum)
{
    if (!sum->has_others)
        return sum->first + 0.0; /* -0 equals +0, and must not depend on the order */
    struct tensor digits[RATE_DIGITS];
    for (size_t i = 0; i < RATE_DIGITS; i++)
        digits[i] = (struct tensor){.data = &sum->digits[i], .dtype = DTYPE_F64};
    const struct fold_rule rule = {
        .dtype = DTYPE_F64, .accumulation = ACCUMULATION_EXACT, .reduction = REDUCTION_MEAN};
    const struct terms terms = {
        .tensors = digits, .count = RATE_DIGITS, .weight = sum->count, .are_partial_sums = true};
    double mean;
    must(fold_read(&rule, nullptr, &terms, RATE_DIGITS, 1, &mean, 0, 1));
    return mean;
}

/* -- First values -- */

void uniform_fill(const struct uniform *uniform, uint64_t id, enum dtype dtype, void *row, size_t n)
{
    uint64_t key = id + uniform->seed; /* the finalizer of SplitMix64 */
    key = (key ^ key >> 30) * UINT64_C(0xbf58476d1ce4e5b9);
    key = (key ^ key >> 27) * UINT64_C(0x94d049bb133111eb);
    kernels_chosen()->weights[dtype].fill(uniform, key ^ key >> 31, row, n);
}
