/* The kernel of fold/rounding.h. Only kernels.inc includes this file, after pair_sum.inc. */

enum {
    FINER_MAX = 7,  /* so a rounded element fits bf16 */
    COARSER_MAX = 3 /* so a small element is not lost beside large ones */
};

/* A comparison of vectors gives -1 where it holds, and else 0. */
typedef int32_t integers __attribute__((vector_size(8 * LANES)));

INLINE integers exponents_of(words bits)
{
    return (integers)(bits >> 23 & 255);
}

INLINE integers limited(integers x, integers exceeds, int32_t limit)
{
    return (x & ~exceeds) | (limit & exceeds);
}

/* grid: the exponent field of the block's unit */
INLINE words round_elements(words bits, int32_t grid, words random)
{
    const integers exponent = exponents_of(bits);
    integers coarser = grid - exponent;
    coarser = limited(coarser, coarser < -FINER_MAX, -FINER_MAX);
    coarser = limited(coarser, coarser > (int)COARSER_MAX, COARSER_MAX);
    const words dropped = (words)(23 + coarser), significand = (bits & 0x7fffff) | 0x800000;
    const integers units = (integers)((significand + (random >> (32 - dropped))) >> dropped);
    const words magnitude =
        (words) __builtin_convertvector(units, floats) + ((words)(exponent + coarser - 127) << 23);
    const words is_huge = (words)(exponent > (int)ROUNDING_EXPONENT_MAX);
    const words is_kept = (words)((units != 0) & (exponent >= (int)ROUNDING_EXPONENT_MIN));
    return (bits & is_huge) | ((magnitude | (bits & 0x80000000)) & is_kept & ~is_huge);
}

static void round_block(const struct tensor *tensor, int extra_bits, uint32_t counter, float *out)
{
    words products[ROUNDING_BLOCK / FLOATS], counters = {0};
    integers sums = {0}, counts = {0};
    int32_t sum = 0, count = 0;
    for (size_t i = 0; i < ROUNDING_BLOCK / FLOATS; i++) {
        products[i] =
            (words)(load_floats(tensor->dtype, tensor->data, i * FLOATS) * (float)tensor->weight);
        const integers exponent = exponents_of(products[i]);
        const integers is_ordinary =
            (exponent >= (int)ROUNDING_EXPONENT_MIN) & (exponent <= (int)ROUNDING_EXPONENT_MAX);
        sums += exponent & is_ordinary;
        counts -= is_ordinary;
    }
    for (unsigned k = 0; k < FLOATS; k++) {
        sum += sums[k];
        count += counts[k];
        counters[k] = counter + k;
    }
    const int32_t grid = count > 0 ? (sum + count / 2) / count - extra_bits : 0;
    for (size_t i = 0; i < ROUNDING_BLOCK / FLOATS; i++, counters += (uint32_t)FLOATS) {
        words random = counters;
        ROUNDING_MIX(random);
        const words rounded = round_elements(products[i], grid, random);
        memcpy(out + i * FLOATS, &rounded, sizeof rounded);
    }
}
