/* Estimates gradient norms for monitoring. */
#include "fold/fold.h"
#include "fold/kernels.h"

enum {
    RUN = 64,      /* elements that are read together */
    RUNS_MIN = 32, /* fewest runs that are read of each node; a smaller node is read completely */
    STEP_MAX = 64, /* in a large node, at least one of this many runs is read */
    BLOCK_RUNS = FOLD_BLOCK / RUN,
    PARTIAL_SUMS = 8 /* separate sums let the compiler use vectors */
};

static double run_squares(enum dtype dtype, const unsigned char *data, uint64_t elements,
                          uint64_t first, size_t n)
{
    unsigned char padded[RUN * sizeof(double)];
    double wide[RUN];
    double sums[PARTIAL_SUMS] = {0};
    const float scale = tensor_scale(dtype, data, first);
    const unsigned char *from =
        data + dtype_scales_bytes(dtype, elements) + dtype_elements_bytes(dtype, first);
    if (n < RUN)
        from = pad_elements(dtype, from, n, padded, RUN);
    kernels_chosen()->of[dtype].widen(from, wide, RUN);
    for (size_t i = 0; i < RUN; i += PARTIAL_SUMS)
        for (size_t k = 0; k < PARTIAL_SUMS; k++)
            sums[k] += wide[i + k] * wide[i + k];
    for (size_t k = 1; k < PARTIAL_SUMS; k++)
        sums[0] += sums[k];
    return sums[0] * scale * scale;
}

double fold_squares(enum dtype dtype, const void *data, uint64_t elements, uint64_t block,
                    uint64_t n_blocks)
{
    if (!dtype_is_float(dtype) && !dtype_has_scales(dtype))
        return 0;
    uint64_t runs = (elements + RUN - 1) / RUN;
    uint64_t step = runs / RUNS_MIN;
    step = step < 1 ? 1 : step > STEP_MAX ? STEP_MAX : step;
    uint64_t run = (block * BLOCK_RUNS + step - 1) / step * step;
    uint64_t end = (block + n_blocks) * BLOCK_RUNS;
    double squares = 0;
    for (; run < end && run < runs; run += step) {
        uint64_t left = elements - run * RUN;
        uint64_t stands_for = left < step * RUN ? left : step * RUN;
        size_t n = left < RUN ? (size_t)left : RUN;
        double found = run_squares(dtype, data, elements, run * RUN, n);
        squares += found * (double)stands_for / (double)n;
    }
    return squares;
}
