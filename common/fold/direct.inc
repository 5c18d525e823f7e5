/* The direct kernels: each reads all contributions to a chunk, and writes their rounded sums. They
 * cover usual values, and decline the others. Only kernels.inc includes this file. */

enum {
    LINE_BYTES = 64,
    AHEAD_BYTES = 2048, /* how far a few tensors are prefetched */
    VECTOR_BYTES = 8 * LANES,
    F16_OVERFLOWS = 0x477ff000, /* bits of the smallest f32 that rounds to an infinity of f16 */
    BF16_OVERFLOWS = 0x7f7f8000,
    F32_INFINITY = 0x7f800000,
    F32_SMALLEST_NORMAL = 0x00800000
};

typedef int32_t signed_words __attribute__((vector_size(VECTOR_BYTES)));

INLINE size_t element_bytes(enum dtype dtype)
{
    return dtype == DTYPE_I32 ? 4 : dtype == DTYPE_I64 ? 8 : dtype_bytes(dtype);
}

/* The processor does not prefetch across pages, and shared memory has small ones. The address need
 * not be valid. */
INLINE void prefetch_chunk(enum dtype dtype, const void *data, size_t at, size_t ahead_bytes)
{
    const uintptr_t first = (uintptr_t)data + at * element_bytes(dtype) + ahead_bytes;
    for (size_t line = 0; line < CHUNK * element_bytes(dtype); line += LINE_BYTES)
        __builtin_prefetch((const void *)(first + line), 0, 2);
}

/* -- Vectors of f32 ---------------------------------------------------------------------------- */

INLINE floats load_f16s(const unsigned char *data)
{
#if LANES == 8
    return (floats)_mm512_cvtph_ps(_mm256_loadu_si256((const void *)data));
#else
    return (floats)_mm256_cvtph_ps(_mm_loadu_si128((const void *)data));
#endif
}

INLINE floats join_floats(vf low, vf high)
{
#if LANES == 8
    return (floats)_mm512_insertf32x8(_mm512_castps256_ps512((__m256)low), (__m256)high, 1);
#else
    return (floats)_mm256_set_m128((__m128)high, (__m128)low);
#endif
}

INLINE half_words round_to_halves(enum dtype dtype, floats x)
{
    const words bf16 = ((words)x + 0x7fff + ((words)x >> 16 & 1)) >> 16;
#if LANES == 8
    if (dtype == DTYPE_F16)
        return (half_words)_mm512_maskz_cvtps_ph(0xffff, (__m512)x, _MM_FROUND_TO_NEAREST_INT);
    return (half_words)_mm512_cvtepi32_epi16((__m512i)bf16);
#else
    if (dtype == DTYPE_F16)
        return (half_words)_mm256_cvtps_ph((__m256)x, _MM_FROUND_TO_NEAREST_INT);
    return (half_words)_mm_packus_epi32(_mm256_castsi256_si128((__m256i)bf16),
                                        _mm256_extracti128_si256((__m256i)bf16, 1));
#endif
}

/* Rounds to the dtype, with +0 for each zero. Sets bits of *declined if a result is not finite. */
INLINE void store_floats(enum dtype dtype, unsigned char *out, floats x, vu *declined)
{
    const int32_t overflows = dtype == DTYPE_F16    ? F16_OVERFLOWS
                              : dtype == DTYPE_BF16 ? BF16_OVERFLOWS
                                                    : F32_INFINITY;
    *declined |= (vu)(((signed_words)x & INT32_MAX) >= overflows);
    if (dtype == DTYPE_F32) {
        x += 0.0F;
        memcpy(out, &x, sizeof x);
        return;
    }
    half_words halves = round_to_halves(dtype, x);
    halves &= (half_words)(halves != 0x8000);
    memcpy(out, &halves, sizeof halves);
}

/* -- Two terms without weights ----------------------------------------------------------------- */

/* One addition is the exact sum, rounded once. Halving it is exact, unless the sum is so small that
 * the addition was exact. A second rounding from f32 to f16 does no harm, because 24 >= 2 * 11 + 2
 * (Figueroa). Pairs of f32 and of bf16 are in fold/fused.h. */
INLINE void pair_of_f16(const unsigned char *a, const unsigned char *b, bool is_mean,
                        unsigned char *out, vu *declined)
{
    for (size_t at = 0; at < VECTOR_BYTES; at += sizeof(half_words)) {
        const floats total = load_f16s(a + at) + load_f16s(b + at);
        store_floats(DTYPE_F16, out + at, is_mean ? total * 0.5F : total, declined);
    }
}

INLINE vu pair_of_f64(vd a, vd b, bool is_mean, vu *declined)
{
    const vd total = a + b;
    *declined |= (vu)(total - total != 0);
    return (vu)((is_mean ? total * 0.5 : total) + 0.0);
}

/* A sum has overflowed if its sign differs from that of both terms. The mean is first rounded down,
 * in a way that cannot overflow, and a tie then goes to the even neighbor. */
#define PAIR_OF_INTEGERS(name, with_sign, without_sign)                         \
    INLINE vu name(with_sign a, with_sign b, bool is_mean, vu *declined)        \
    {                                                                           \
        if (is_mean) {                                                          \
            const with_sign below = (a & b) + ((a ^ b) >> 1);                   \
            return (vu)(below + ((a ^ b) & below & 1));                         \
        }                                                                       \
        const with_sign total = (with_sign)((without_sign)a + (without_sign)b); \
        *declined |= (vu)(((total ^ a) & (total ^ b)) < 0);                     \
        return (vu)total;                                                       \
    }

PAIR_OF_INTEGERS(pair_of_i32, signed_words, words)
PAIR_OF_INTEGERS(pair_of_i64, vi, vu)

/* Adds VECTOR_BYTES of each term. */
INLINE vu pair_of_vectors(enum dtype dtype, const unsigned char *a, const unsigned char *b,
                          bool is_mean, vu *declined)
{
    vu x, y;
    if (dtype == DTYPE_F16) {
        pair_of_f16(a, b, is_mean, (unsigned char *)&x, declined);
        return x;
    }
    memcpy(&x, a, sizeof x);
    memcpy(&y, b, sizeof y);
    if (dtype == DTYPE_F64)
        return pair_of_f64((vd)x, (vd)y, is_mean, declined);
    if (dtype == DTYPE_I32)
        return pair_of_i32((signed_words)x, (signed_words)y, is_mean, declined);
    return pair_of_i64((vi)x, (vi)y, is_mean, declined);
}

INLINE size_t direct_pair(enum dtype dtype, bool is_mean, const struct direct_sum *s, size_t at,
                          size_t end, unsigned char *out)
{
    const size_t size = element_bytes(dtype), n_vectors = CHUNK * size / VECTOR_BYTES;
    const unsigned char *a = s->data[0], *b = s->data[1];
    for (; at < end; at += CHUNK) {
        vu chunk[CHUNK_BYTES_MAX / VECTOR_BYTES];
        vu declined = {0};
        prefetch_chunk(dtype, a, at, AHEAD_BYTES);
        prefetch_chunk(dtype, b, at, AHEAD_BYTES);
        prefetch_chunk(dtype, out, at, AHEAD_BYTES);
        for (size_t v = 0; v < n_vectors; v++) {
            const size_t offset = at * size + v * VECTOR_BYTES;
            chunk[v] = pair_of_vectors(dtype, a + offset, b + offset, is_mean, &declined);
        }
        if (any_bit(declined))
            break;
        for (size_t v = 0; v < n_vectors; v++)
            memcpy(out + at * size + v * VECTOR_BYTES, &chunk[v], VECTOR_BYTES);
    }
    return at;
}

/* -- Any terms of floats below f64 ------------------------------------------------------------- */

INLINE vd divide(vd x, uint64_t divisor)
{
    const bool has_exact_reciprocal = (divisor & (divisor - 1)) == 0;
    return has_exact_reciprocal ? x * (1 / (double)divisor) : x / (double)divisor;
}

/* Rounds to odd, if the result is a normal number: the bits that f32 lacks become a sticky bit. */
INLINE vf sticky_f32(vd x)
{
    const uint64_t lacking = ((uint64_t)1 << 29) - 1;
    return __builtin_convertvector((vd)(((vu)x | (((vu)x & lacking) + lacking)) & ~lacking), vf);
}

/* Rounds two vectors of exact sums, or of their quotients, as finish() does. */
INLINE void store_doubles(enum dtype dtype, unsigned char *out, vd low, vd high, vu *declined)
{
    const floats x = dtype == DTYPE_F32 ? join_floats(__builtin_convertvector(low, vf),
                                                      __builtin_convertvector(high, vf))
                                        : join_floats(sticky_f32(low), sticky_f32(high));
    const words magnitudes = (words)x & INT32_MAX;
    if (dtype == DTYPE_BF16) /* a subnormal f32 has lost the sticky bit; in f16, it is 0 anyway */
        *declined |= (vu)(magnitudes - 1 < F32_SMALLEST_NORMAL);
    store_floats(dtype, out, x, declined);
}

/* Writes the results of STEP elements from element i on. */
INLINE void step_of_floats(struct kind kind, const struct direct_sum *s, size_t i,
                           unsigned char *out, vu *declined)
{
    vd totals[VECTORS];
    vexact exact[VECTORS] = {ALL_EXACT, ALL_EXACT, ALL_EXACT, ALL_EXACT};
    for (size_t v = 0; v < VECTORS; v++) {
        totals[v] = load(kind.dtype, s->data[0], i + v * LANES);
        if (kind.scaled)
            totals[v] *= s->factors[0];
    }
    for (unsigned k = 1; k < s->count; k++)
        for (size_t v = 0; v < VECTORS; v++) {
            vd x = load(kind.dtype, s->data[k], i + v * LANES);
            if (kind.scaled)
                x *= s->factors[k];
            /* An f16 has 40 bits as a fixed-point number, so a double has room for 2^13 of them. */
            const bool is_always_exact = kind.dtype == DTYPE_F16 && !kind.scaled;
            totals[v] = is_always_exact ? totals[v] + x : add_checked(totals[v], x, &exact[v]);
        }
    if (!all_exact(exact[0] & exact[1] & exact[2] & exact[3]))
        *declined = ~(vu){0};
    for (size_t v = 0; v < VECTORS; v += 2)
        store_doubles(kind.dtype, out + v * LANES * dtype_bytes(kind.dtype),
                      divide(totals[v], s->divisor), divide(totals[v + 1], s->divisor), declined);
}

/* -- Any terms of integers --------------------------------------------------------------------- */

INLINE vu load_integers(enum dtype dtype, const unsigned char *data, size_t i)
{
    vu wide;
    if (dtype == DTYPE_I64) {
        memcpy(&wide, data + 8 * i, sizeof wide);
        return wide;
    }
#if LANES == 8
    return (vu)_mm512_cvtepi32_epi64(_mm256_loadu_si256((const void *)(data + 4 * i)));
#else
    return (vu)_mm256_cvtepi32_epi64(_mm_loadu_si128((const void *)(data + 4 * i)));
#endif
}

/* total / divisor to nearest, ties to even, for |total| <= 2^50. The error of the division in
 * doubles is below 1 / (8 * divisor), and a quotient that is no tie is 1 / (2 * divisor) or more
 * away from one. */
INLINE vu mean_of_integers(vu total, uint64_t divisor)
{
    const vd rounds = (vd){0} + 0x1.8p52; /* a sum with this has an integer in its last bits */
    const vd exact = (vd)(total + (vu)rounds) - rounds;
    return (vu)(divide(exact, divisor) + rounds) - (vu)rounds;
}

/* Like step_of_floats(). It declines elements that are so large that a sum could exceed the range
 * of i64, or that of mean_of_integers(). */
INLINE void step_of_integers(struct kind kind, const struct direct_sum *s, size_t i,
                             unsigned char *out, vu *declined)
{
    const unsigned bits = (s->divisor > 1 ? 50 : 62) - s->weight_bits;
    const uint64_t limit = (uint64_t)1 << bits;
    vu totals[VECTORS] = {{0}}, shifted = {0};
    for (unsigned k = 0; k < s->count; k++)
        for (size_t v = 0; v < VECTORS; v++) {
            const vu x = load_integers(kind.dtype, s->data[k], i + v * LANES);
            shifted |= x + limit;
            totals[v] += kind.scaled ? x * s->weights[k] : x;
        }
    *declined |= shifted >> (bits + 1);
    for (size_t v = 0; v < VECTORS; v++) {
        const vu result = s->divisor > 1 ? mean_of_integers(totals[v], s->divisor) : totals[v];
        if (kind.dtype == DTYPE_I64) {
            memcpy(out + v * sizeof result, &result, sizeof result);
            continue;
        }
        const vw narrow = __builtin_convertvector(result, vw);
        *declined |= (result + ((uint64_t)1 << 31)) >> 32;
        memcpy(out + v * sizeof narrow, &narrow, sizeof narrow);
    }
}

/* -- The kernels ------------------------------------------------------------------------------- */

INLINE size_t direct_many(struct kind kind, const struct direct_sum *restrict s, size_t at,
                          size_t end, unsigned char *out)
{
    const size_t size = element_bytes(kind.dtype);
    const size_t ahead_bytes = s->count <= GROUP_MAX ? AHEAD_BYTES : AHEAD_BYTES / 4;
    for (; at < end; at += CHUNK) {
        _Alignas(VECTOR_BYTES) unsigned char chunk[CHUNK_BYTES_MAX];
        vu declined = {0};
        for (unsigned k = 0; k < s->count; k++)
            prefetch_chunk(kind.dtype, s->data[k], at, ahead_bytes);
        prefetch_chunk(kind.dtype, out, at, ahead_bytes);
        for (size_t i = 0; i < CHUNK; i += STEP) {
            if (kind.dtype == DTYPE_I32 || kind.dtype == DTYPE_I64)
                step_of_integers(kind, s, at + i, chunk + i * size, &declined);
            else
                step_of_floats(kind, s, at + i, chunk + i * size, &declined);
        }
        if (any_bit(declined))
            break;
        memcpy(out + at * size, chunk, CHUNK * size);
    }
    return at;
}

INLINE size_t direct_of(enum dtype dtype, const struct direct_sum *s, size_t from, size_t end,
                        unsigned char *out)
{
    const bool has_pair_kernel = dtype != DTYPE_F32 && dtype != DTYPE_BF16;
    if (has_pair_kernel && direct_is_pair(s))
        return s->divisor > 1 ? direct_pair(dtype, true, s, from, end, out)
                              : direct_pair(dtype, false, s, from, end, out);
    if (dtype == DTYPE_F64)
        return from;
    return s->is_weighted ? direct_many((struct kind){dtype, true}, s, from, end, out)
                          : direct_many((struct kind){dtype, false}, s, from, end, out);
}

static size_t direct(const struct direct_sum *s, size_t from, size_t end, unsigned char *out)
{
    switch (s->dtype) {
    case DTYPE_F32:
        return direct_of(DTYPE_F32, s, from, end, out);
    case DTYPE_F64:
        return direct_of(DTYPE_F64, s, from, end, out);
    case DTYPE_F16:
        return direct_of(DTYPE_F16, s, from, end, out);
    case DTYPE_BF16:
        return direct_of(DTYPE_BF16, s, from, end, out);
    case DTYPE_I32:
        return direct_of(DTYPE_I32, s, from, end, out);
    default:
        return direct_of(DTYPE_I64, s, from, end, out);
    }
}
