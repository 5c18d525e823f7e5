/* The vector kernels: the inner loops of the fold, compiled from kernels.inc for each instruction
 * set. All instruction sets give the same bits. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "fold/direct.h"
#include "fold/pair_sum.h"
#include "fold/policy.h"
#include "fold/rounding.h"
#include "fold/update.h"

/* The kernels of one float dtype. n is a multiple of CHUNK, except for non_finite() and encode().
 *
 * add(), add_pair() and sum() stop at the first chunk that the tier cannot add exactly. They return
 * its first element, or n. Chunks before it are stored, and the chunk itself is unchanged. */
struct float_kernels {
    /* Sums of one double: adds the group to hi, from element `from` on. */
    size_t (*add)(const double *hi, double *hi_out, const struct group *group, size_t from,
                  size_t n);

    /* Sums of two doubles: adds the group to (hi, lo). */
    size_t (*add_pair)(const double *const pair[2], double *const pair_out[2],
                       const struct group *group, size_t from, size_t n);

    /* Writes the rounded sum of one group, divided by divisor, in one or two doubles. out has the
     * group's dtype and may be one of its tensors. The group's factors are ignored. */
    size_t (*sum)(const struct group *group, void *out, size_t from, size_t n, uint64_t divisor);

    /* Wide integers, not for f64: adds the finite values of the group's first chunk to the planes, and
     * others to special. */
    void (*add_planes)(int64_t planes[][CHUNK], double *special, const struct group *group);

    /* Writes (hi + lo) / divisor, rounded once to the dtype. lo may be NULL. */
    void (*finish)(const double *hi, const double *lo, void *out, size_t n, uint64_t divisor);

    /* Converts elements to doubles, exactly; with scales, the codes. */
    void (*widen)(const void *data, double *out, size_t n);

    /* Adds x to state, both of this dtype, and rounds the sums to it. */
    void (*step)(void *state, const void *x, size_t n);

    /* Is any of the n elements NaN or infinite? */
    bool (*non_finite)(const void *data, size_t n);

    /* Adds codes × scales to sums, without a check: the scales must be so close to each other that
     * all additions are exact. */
    void (*add_codes)(double *sums, const struct group *group, size_t n);

    /* Writes the sum of one group, rounded to f32. Else like add_codes(). */
    void (*sum_codes)(const struct group *group, void *out, size_t n);

    /* Writes the codes of elements that share a scale. Returns the scale. */
    float (*encode)(const float *elements, unsigned char *codes, size_t n);
};

/* The kernels for weights of f32 or f64: formula_apply(), and uniform_fill() for the key of a row. */
struct weight_kernels {
    bool (*update)(const struct formula *formula, const void *gradient, const struct updated *to);
    void (*fill)(const struct uniform *uniform, uint64_t key, void *row, size_t n);
};

/* What the low halves of a normalized pair sum are like. */
struct low_counts {
    size_t values;  /* elements that are not zero */
    size_t patches; /* elements that do not fit bf16 */
};

struct kernels {
    const char *name;
    bool uses_fused; /* the kernels of fold/fused.h get the first try */

    /* direct_read(). NULL: the policies compute all sums. */
    size_t (*direct)(const struct direct_sum *sum, size_t from, size_t end, unsigned char *out);

    /* Converts planes to doubles, rounded to odd. A `special` that is not finite wins. */
    void (*round_planes)(int64_t planes[][CHUNK], const double *special, double *out);

    /* Adds whole vectors, from element `from` on, while the pairs can hold the sums exactly. Returns
     * the first element that is not added. */
    size_t (*add_to_pair_sum)(struct pair_sum *sum, const struct tensor *tensor, size_t from);

    /* The pass of pair_sum_pack() over n elements, which are whole vectors. Fills `scratch` for
     * packed_encode_listed(). */
    struct low_counts (*normalize_pairs)(const struct pair_sum *sum, size_t n, uint32_t *scratch);

    /* round_gradient() for one whole block. */
    void (*round_block)(const struct tensor *tensor, int extra_bits, uint32_t counter, float *out);

    /* Adds n elements of f32, times a weight of at most DIVISOR_MAX. Returns false, with wrong sums,
     * if an addition was inexact. */
    bool (*add_row)(double *sums, const void *row, double weight, size_t n);

    struct weight_kernels weights[DTYPE_F64 + 1];

    /* By dtype. A dtype with scales has the kernels that add, widen and those of codes. */
    struct float_kernels of[DTYPE_I4_BLOCK + 1];
};

enum {
    PLANES = 10,           /* a plane is for 32 binades */
    PLANE_ADDS_MAX = 128,  /* contributions that are added to planes before a carry */
    DIVISOR_MAX = 1 << 27, /* the largest divisor of sum() and finish() below f64 */
};

/* The same as dtype_size() for floats, but known at compile time. */
static inline size_t dtype_bytes(enum dtype dtype)
{
    return dtype == DTYPE_F64 ? 8 : dtype == DTYPE_F32 ? 4 : 2;
}

extern const struct kernels kernels_scalar;
#if defined(__x86_64__)
extern const struct kernels kernels_avx2;
extern const struct kernels kernels_avx512;
#endif

/* The kernels that fold_kernels_choose() has chosen. */
const struct kernels *kernels_chosen(void);
