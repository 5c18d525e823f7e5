/* The source of all vector kernels. A file that includes it defines KERNELS (the name of the
 * table), KERNELS_NAME, and LANES (doubles in a vector: 2, 4 or 8).
 *
 * Each chunk of 32 elements is computed in local memory, checked and then stored. So a
 * contribution is added completely or not at all, and the output may be one of the inputs. */

#include <float.h>

#include "fold/kernels.h"
#include "fold/vector.inc"
#include "fold/wide.h"

enum {
    VECTORS = 4,
    STEP = VECTORS * LANES
};

/* How a group is added. Each kind has kernels of its own, so that factors cost nothing if there are
 * none. */
struct kind {
    enum dtype dtype;
    bool scaled; /* group.scaled */
};

/* Loads elements of contribution k. The factors of f64 are left to add_product(). */
INLINE vd load_term(struct kind kind, const struct group *g, unsigned k, size_t i)
{
    vd x = load(kind.dtype, g->data[k], i);
    return kind.scaled && kind.dtype != DTYPE_F64 ? x * g->scales[scale_row(kind.dtype, i)][k] : x;
}

#include "fold/pair_sum.inc"
#include "fold/planes.inc"
#include "fold/rounding.inc"
#if LANES > 2
#include "fold/direct.inc"
#endif

/* -- Sums of a chunk --------------------------------------------------------------------------- */

/* Sums of one double. Returns false when an addition was inexact. hi NULL: the group's first tensor is the
 * start. */
INLINE bool chunk_add(struct kind kind, const double *hi, double *out, const struct group *g,
                      size_t at)
{
    bool exact = true;
    for (size_t i = 0; i < CHUNK; i += STEP) {
        vd sum[VECTORS];
        vexact each[VECTORS] = {ALL_EXACT, ALL_EXACT, ALL_EXACT, ALL_EXACT};
        for (size_t v = 0; v < VECTORS; v++)
            sum[v] = hi == NULL ? load_term(kind, g, 0, at + i + v * LANES) + 0.0
                                : load_d(hi + i + v * LANES);
        for (unsigned k = hi == NULL; k < g->count; k++)
            for (size_t v = 0; v < VECTORS; v++) {
                vd x = load_term(kind, g, k, at + i + v * LANES);
                sum[v] = add_checked(sum[v], x, &each[v]);
            }
        memcpy(out + i, sum, sizeof sum);
        exact &= all_exact(each[0] & each[1] & each[2] & each[3]);
    }
    return exact;
}

/* The error of an addition that overflows is unknown, so large values of f64 need wide integers. A factor
 * is at most 2^32. */
INLINE vu too_large(struct kind kind, vd x)
{
    if (kind.dtype != DTYPE_F64)
        return (vu){0};
    vu magnitude = (vu)x << 1;
    return (vu)(magnitude >= (uint64_t)(1023 + (kind.scaled ? 968 : 1000)) << 53) &
           (vu)(magnitude < (uint64_t)0x7ff << 53);
}

/* Adds x to hi. Returns the error of the addition, or 0 if hi is not finite. */
INLINE vd add_lost(vd *hi, vd x)
{
    vd e;
    *hi = two_sum(*hi, x, &e);
    return (vd)((vi)e & (e == e));
}

/* Adds x × factor to hi and lo. The product has up to 77 bits, so both halves of x are multiplied.
 * An infinity or a NaN has no halves. */
INLINE void add_product(vd *hi, vd *lo, vd x, double factor, vexact *exact)
{
    vd upper = (vd)((vu)x & ~(((uint64_t)1 << 27) - 1));
    vd lower = x - upper;
    vi finite = lower == lower;
    lower = (vd)((vi)lower & finite);
    upper = select_d(finite, upper, x);
    *lo = add_checked(*lo, add_lost(hi, upper * factor), exact);
    *lo = add_checked(*lo, add_lost(hi, lower * factor), exact);
}

/* Sums of two doubles. Returns false when an addition to lo was inexact. pair NULL: the sum of the group's
 * first two tensors is the start. A step has half the elements of one-double sums, since the state is
 * twice as large. */
INLINE bool chunk_add_pair(struct kind kind, const double *const pair[2], double *const out[2],
                           const struct group *g, size_t at)
{
    enum {
        HALF = VECTORS / 2
    };
    bool fresh = pair == NULL;
    vu large = {0};
    vexact exact = ALL_EXACT;
    for (size_t i = 0; i < CHUNK; i += STEP / 2) {
        vd hi[HALF];
        vd lo[HALF];
        for (size_t v = 0; v < HALF; v++) {
            size_t to = i + v * LANES;
            hi[v] = fresh ? load_term(kind, g, 0, at + to) + 0.0 : load_d(pair[0] + to);
            lo[v] = fresh ? (vd){0} : load_d(pair[1] + to);
            if (!fresh)
                continue;
            vd x = load_term(kind, g, 1, at + to);
            large |= too_large(kind, hi[v]) | too_large(kind, x);
            lo[v] = add_lost(&hi[v], x);
        }
        for (unsigned k = fresh ? 2 : 0; k < g->count; k++)
            for (size_t v = 0; v < HALF; v++) {
                vd x = load_term(kind, g, k, at + i + v * LANES);
                large |= too_large(kind, x);
                if (kind.scaled && kind.dtype == DTYPE_F64)
                    add_product(&hi[v], &lo[v], x, g->scales[0][k], &exact);
                else
                    lo[v] = add_checked(lo[v], add_lost(&hi[v], x), &exact);
            }
        memcpy(out[0] + i, hi, sizeof hi);
        memcpy(out[1] + i, lo, sizeof lo);
    }
    return all_exact(exact) && !any_bit(large);
}

INLINE size_t add(struct kind kind, const double *hi, double *hi_out, const struct group *g,
                  size_t from, size_t n)
{
    double chunk[CHUNK];
    for (size_t at = from; at < n; at += CHUNK) {
        if (!chunk_add(kind, hi + at, chunk, g, at))
            return at;
        memcpy(hi_out + at, chunk, sizeof chunk);
    }
    return n;
}

INLINE size_t add_pair(struct kind kind, const double *const pair[2], double *const pair_out[2],
                       const struct group *g, size_t from, size_t n)
{
    double hi[CHUNK];
    double lo[CHUNK];
    double *const chunk[2] = {hi, lo};
    for (size_t at = from; at < n; at += CHUNK) {
        const double *const here[2] = {pair[0] + at, pair[1] + at};
        if (!chunk_add_pair(kind, here, chunk, g, at))
            return at;
        memcpy(pair_out[0] + at, hi, sizeof hi);
        memcpy(pair_out[1] + at, lo, sizeof lo);
    }
    return n;
}

/* -- Reading ----------------------------------------------------------------------------------- */

/* (hi + lo) / n for f64. The quotient is computed in two parts, q + q_low, with an error below
 * `slack`. The result is right if q + q_low - slack and q + q_low + slack round to the same
 * double. The others, one in 2^49 and quotients near the ends of the range, are computed in
 * integers. n has at most 26 bits, so the product of n and one half of q is exact. */
INLINE vd mean_f64(vd hi, vd lo, uint64_t n)
{
    vd e;
    vd divisor = (vd){0} + (double)n;
    vd s = two_sum(hi, lo, &e);
    vd q = s / divisor;
    vd q_high = (vd)((vu)q & ~(((uint64_t)1 << 27) - 1));
    vd rest = (s - q_high * divisor) - (q - q_high) * divisor;
    vd lost;
    rest = two_sum(rest, e, &lost);
    vd q_low = rest / divisor;
    vd slack = (vd)((vu)q_low & ~((uint64_t)1 << 63)) * 0x1p-50;
    vd below = q + (q_low - slack);
    vd above = q + (q_low + slack);
    vd size = (vd)((vu)s & ~((uint64_t)1 << 63));
    vi sure = below == above;
    /* A tie never passes that test. But the quotient of a tie is exact, since it has few bits. */
    vi short_low = ((vi)q_low & (((int64_t)1 << 27) - 1)) == 0;
    vi tie = short_low & (lost == 0) & (q_low * divisor == rest);
    sure = (sure | tie) & (size > 0x1p-900) & (size < 0x1p+1000);
    sure &= n <= (uint64_t)1 << 26 ? -1 : 0;
    vi simple = (e == 0) | (e != e); /* q alone is the quotient, or not finite */
    vd result = select_d(simple, q, q + q_low);
    if (!any_bit((vu) ~(sure | simple)))
        return result;
    for (int i = 0; i < LANES; i++)
        if ((sure[i] | simple[i]) == 0)
            result[i] = wide_mean(hi[i], lo[i], n);
    return result;
}

INLINE void finish(enum dtype dtype, const double *hi, const double *lo, unsigned char *out,
                   size_t n, uint64_t divisor)
{
    for (size_t i = 0; i < n; i += LANES) {
        vd t = load_d(hi + i);
        vd low = lo == NULL ? (vd){0} : load_d(lo + i);
        if (dtype == DTYPE_F64) {
            t = divisor > 1 ? mean_f64(t, low, divisor) : t + low;
        } else {
            if (lo != NULL)
                t = round_odd(t, low);
            if (divisor > 1)
                t = t / (double)divisor;
        }
        store(dtype, out, i, t);
    }
}

INLINE size_t sum(enum dtype dtype, const struct group *g, unsigned char *out, size_t from,
                  size_t n, uint64_t divisor)
{
    size_t size = dtype_bytes(dtype);
    bool pair = dtype == DTYPE_F64 && g->count > 1;
    const struct kind kind = {.dtype = dtype};
    double hi[CHUNK];
    double lo[CHUNK];
    double *const chunk[2] = {hi, lo};
    for (size_t at = from; at < n; at += CHUNK) {
        if (!pair) {
            /* A single tensor of f64 needs no addition, so one double is exact for it. */
            if (chunk_add(kind, NULL, hi, g, at)) {
                finish(dtype, hi, NULL, out + at * size, CHUNK, divisor);
                continue;
            }
            pair = true; /* also for the rest of the block, whose values are likely to be similar */
        }
        if (!chunk_add_pair(kind, NULL, chunk, g, at))
            return at;
        finish(dtype, hi, lo, out + at * size, CHUNK, divisor);
    }
    return n;
}

/* -- Codes and scales -------------------------------------------------------------------------- */

/* Adds elements of the group from element i on. The product is exact, so fused additions give the
 * same bits. */
INLINE void chunk_add_codes(enum dtype dtype, vd sum[VECTORS], const struct group *g, size_t i)
{
    const double *scales = g->scales[scale_row(dtype, i)];
    for (unsigned k = 0; k < g->count; k++)
        for (size_t v = 0; v < VECTORS; v++) {
            vd code = load(dtype, g->data[k], i + v * LANES);
#if LANES == 8
            sum[v] = (vd)_mm512_fmadd_pd((__m512d)code, _mm512_set1_pd(scales[k]), (__m512d)sum[v]);
#elif LANES == 4
            sum[v] = (vd)_mm256_fmadd_pd((__m256d)code, _mm256_set1_pd(scales[k]), (__m256d)sum[v]);
#else
            sum[v] += code * scales[k];
#endif
        }
}

INLINE void add_codes(enum dtype dtype, double *sums, const struct group *g, size_t n)
{
    for (size_t i = 0; i < n; i += STEP) {
        vd sum[VECTORS];
        memcpy(sum, sums + i, sizeof sum);
        chunk_add_codes(dtype, sum, g, i);
        memcpy(sums + i, sum, sizeof sum);
    }
}

INLINE void sum_codes(enum dtype dtype, const struct group *g, void *out, size_t n)
{
    for (size_t i = 0; i < n; i += STEP) {
        vd sum[VECTORS] = {{0}};
        chunk_add_codes(dtype, sum, g, i);
        for (size_t v = 0; v < VECTORS; v++)
            store(DTYPE_F32, out, i + v * LANES, sum[v]);
    }
}

/* Each operation is rounded to f32. */
INLINE float round_codes(const float *restrict elements, signed char *restrict codes, size_t n,
                         int32_t code_max)
{
    const uint32_t infinity = 0x7f800000;
    const float rounds = 0x1.8p23F; /* the sum with this has the nearest integer in its last bits */
    const int32_t rounds_bits = 0x4b400000;
    uint32_t largest = 0;
    for (size_t i = 0; i < n; i++) {
        uint32_t u;
        memcpy(&u, elements + i, sizeof u);
        u &= 0x7fffffff;
        largest = largest > u ? largest : u;
    }
    float scale;
    memcpy(&scale, &largest, sizeof scale);
    scale /= (float)code_max;
    if (largest >= infinity || scale == 0) {
        memset(codes, 0, n);
        return largest >= infinity ? __builtin_nanf("") : 0;
    }
    for (size_t i = 0; i < n; i++) {
        float shifted = elements[i] / scale + rounds;
        int32_t code;
        memcpy(&code, &shifted, sizeof code);
        code -= rounds_bits;
        code = code > code_max ? code_max : code; /* a subnormal scale can be far too small */
        code = code < -code_max ? -code_max : code;
        codes[i] = (signed char)code;
    }
    return scale;
}

INLINE float encode(enum dtype dtype, const float *elements, unsigned char *out, size_t n)
{
    const int32_t code_max = (1 << (dtype_code_bits(dtype) - 1)) - 1;
    if (dtype_code_bits(dtype) == 8)
        return round_codes(elements, (signed char *)out, n, code_max);
    unsigned char codes[SCALE_ELEMENTS_MIN] = {0};
    const float scale = round_codes(elements, (signed char *)codes, n, code_max);
    for (size_t i = 0; i < dtype_items(dtype, n); i++)
        out[i] = (unsigned char)((codes[2 * i] & 0xf) | codes[2 * i + 1] << 4);
    return scale;
}

/* -- In order ---------------------------------------------------------------------------------- */

INLINE void step(enum dtype dtype, unsigned char *state, const unsigned char *x, size_t n)
{
    for (size_t i = 0; i < n; i += LANES) {
        if (dtype == DTYPE_F64) {
            vd d = load(dtype, state, i) + load(dtype, x, i);
            memcpy(state + 8 * i, &d, sizeof d);
            continue;
        }
        vf f = load_f32(dtype, state, i) + load_f32(dtype, x, i);
        if (dtype == DTYPE_F32) {
            memcpy(state + 4 * i, &f, sizeof f);
        } else {
            vh h = narrow_half(dtype, f);
            memcpy(state + 2 * i, &h, sizeof h);
        }
    }
}

/* -- Non-finite values ------------------------------------------------------------------------- */

/* Adding 1 to an exponent of all ones sets the sign bit. */
#define NON_FINITE(name, word, exponent, one)           \
    static bool name(const void *data, size_t n)        \
    {                                                   \
        const unsigned char *bytes = data;              \
        word found = 0;                                 \
        for (size_t i = 0; i < n; i++) {                \
            word u;                                     \
            memcpy(&u, bytes + i * sizeof u, sizeof u); \
            found |= (word)((u & (exponent)) + (one));  \
        }                                               \
        return found >> (8 * sizeof found - 1) != 0;    \
    }

NON_FINITE(non_finite_f32, uint32_t, 0x7f800000U, 0x00800000U)
NON_FINITE(non_finite_f64, uint64_t, 0x7ff0000000000000U, 0x0010000000000000U)
NON_FINITE(non_finite_f16, uint16_t, 0x7c00U, 0x0400U)
NON_FINITE(non_finite_bf16, uint16_t, 0x7f80U, 0x0080U)

/* -- The functions of each dtype, and their table ---------------------------------------------- */

#define DTYPE_KERNELS(d, D)                                                         \
    static size_t sum_##d(const struct group *g, void *out, size_t from, size_t n,  \
                          uint64_t divisor)                                         \
    {                                                                               \
        return sum(DTYPE_##D, g, out, from, n, divisor);                            \
    }                                                                               \
    static void finish_##d(const double *hi, const double *lo, void *out, size_t n, \
                           uint64_t divisor)                                        \
    {                                                                               \
        finish(DTYPE_##D, hi, lo, out, n, divisor);                                 \
    }                                                                               \
    static void step_##d(void *state, const void *x, size_t n)                      \
    {                                                                               \
        step(DTYPE_##D, state, x, n);                                               \
    }

#define PLANE_KERNEL(d, D)                                                                      \
    static void add_planes_##d(int64_t planes[][CHUNK], double *special, const struct group *g) \
    {                                                                                           \
        add_planes((struct kind){DTYPE_##D, true}, planes, special, g);                         \
    }

#define CODE_KERNELS(d, D)                                                         \
    static void add_codes_##d(double *sums, const struct group *g, size_t n)       \
    {                                                                              \
        add_codes(DTYPE_##D, sums, g, n);                                          \
    }                                                                              \
    static void sum_codes_##d(const struct group *g, void *out, size_t n)          \
    {                                                                              \
        sum_codes(DTYPE_##D, g, out, n);                                           \
    }                                                                              \
    static float encode_##d(const float *elements, unsigned char *codes, size_t n) \
    {                                                                              \
        return encode(DTYPE_##D, elements, codes, n);                              \
    }

/* The kernels that dtypes with scales have as well. */
#define ADD_KERNELS(d, D)                                                                       \
    static size_t add_##d(const double *hi, double *hi_out, const struct group *g, size_t from, \
                          size_t n)                                                             \
    {                                                                                           \
        if (dtype_has_scales(DTYPE_##D) || g->scaled)                                           \
            return add((struct kind){DTYPE_##D, true}, hi, hi_out, g, from, n);                 \
        return add((struct kind){DTYPE_##D, false}, hi, hi_out, g, from, n);                    \
    }                                                                                           \
    static size_t add_pair_##d(const double *const pair[2], double *const pair_out[2],          \
                               const struct group *g, size_t from, size_t n)                    \
    {                                                                                           \
        if (dtype_has_scales(DTYPE_##D) || g->scaled)                                           \
            return add_pair((struct kind){DTYPE_##D, true}, pair, pair_out, g, from, n);        \
        return add_pair((struct kind){DTYPE_##D, false}, pair, pair_out, g, from, n);           \
    }                                                                                           \
    static void widen_##d(const void *data, double *out, size_t n)                              \
    {                                                                                           \
        for (size_t i = 0; i < n; i += LANES) {                                                 \
            vd x = load(DTYPE_##D, data, i);                                                    \
            memcpy(out + i, &x, sizeof x);                                                      \
        }                                                                                       \
    }

ADD_KERNELS(f32, F32)
ADD_KERNELS(f64, F64)
ADD_KERNELS(f16, F16)
ADD_KERNELS(bf16, BF16)
ADD_KERNELS(i8_block, I8_BLOCK)
ADD_KERNELS(i4_block, I4_BLOCK)
CODE_KERNELS(i8_block, I8_BLOCK)
CODE_KERNELS(i4_block, I4_BLOCK)
DTYPE_KERNELS(f32, F32)
DTYPE_KERNELS(f64, F64)
DTYPE_KERNELS(f16, F16)
DTYPE_KERNELS(bf16, BF16)
PLANE_KERNEL(f32, F32)
PLANE_KERNEL(f16, F16)
PLANE_KERNEL(bf16, BF16)
PLANE_KERNEL(i8_block, I8_BLOCK)
PLANE_KERNEL(i4_block, I4_BLOCK)

/* -- Weights ----------------------------------------------------------------------------------- */

INLINE uint32_t mix_word(uint32_t x)
{
    ROUNDING_MIX(x);
    return x ^ x >> 16;
}

#define REAL        float
#define REAL_BITS   uint32_t
#define REAL_MAX    FLT_MAX
#define CONSTANTS   narrow
#define ROOT        __builtin_sqrtf
#define NAMED(name) name##_of_f32
#include "fold/update.inc"

#define REAL        double
#define REAL_BITS   uint64_t
#define REAL_MAX    DBL_MAX
#define CONSTANTS   wide
#define ROOT        __builtin_sqrt
#define NAMED(name) name##_of_f64
#include "fold/update.inc"

static bool add_row(double *restrict sums, const void *row, double weight, size_t n)
{
    const unaligned_of_f32 *values = row;
    int64_t is_exact = 1;
#pragma omp simd simdlen(LANES) reduction(& : is_exact)
    for (size_t i = 0; i < n; i++) {
        const double old = sums[i], term = values[i] * weight, sum = old + term;
        is_exact &= (sum - old == term) & (sum - term == old);
        sums[i] = sum;
    }
    return is_exact;
}

#define ROW(d, D, planes)                    \
    [DTYPE_##D] = {.add = add_##d,           \
                   .add_pair = add_pair_##d, \
                   .sum = sum_##d,           \
                   .add_planes = (planes),   \
                   .finish = finish_##d,     \
                   .widen = widen_##d,       \
                   .step = step_##d,         \
                   .non_finite = non_finite_##d}

#define CODE_ROW(d, D)                           \
    [DTYPE_##D] = {.add = add_##d,               \
                   .add_pair = add_pair_##d,     \
                   .add_planes = add_planes_##d, \
                   .widen = widen_##d,           \
                   .add_codes = add_codes_##d,   \
                   .sum_codes = sum_codes_##d,   \
                   .encode = encode_##d}

const struct kernels KERNELS = {
    .name = KERNELS_NAME,
    .uses_fused = LANES > 2,
#if LANES > 2
    .direct = direct,
#endif
    .round_planes = round_planes,
    .add_to_pair_sum = add_to_pair_sum,
    .round_block = round_block,
    .normalize_pairs = normalize_pairs,
    .add_row = add_row,
    .weights = {[DTYPE_F32] = {update_of_f32, fill_of_f32},
                [DTYPE_F64] = {update_of_f64, fill_of_f64}},
    .of = {ROW(f32, F32, add_planes_f32), ROW(f64, F64, NULL), ROW(f16, F16, add_planes_f16),
           ROW(bf16, BF16, add_planes_bf16), CODE_ROW(i8_block, I8_BLOCK),
           CODE_ROW(i4_block, I4_BLOCK)},
};
