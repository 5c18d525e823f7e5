/* The kernels of fused.h for AVX2 and FMA. Only fused.c includes this file.
 *
 * A KERNEL calls its PARTs with constant dtypes, so that each case gets a loop without branches. */

#include <immintrin.h>

#define KERNEL __attribute__((target("avx2,fma"))) static
#define PART   __attribute__((target("avx2,fma"), always_inline)) static inline

typedef float floats8 __attribute__((vector_size(32)));
typedef uint32_t words8 __attribute__((vector_size(32)));
typedef int32_t integers8 __attribute__((vector_size(32)));

enum {
    WIDTH = 8, /* elements of a vector */
    LINE_BYTES = 64,
    AHEAD_BYTES = 2048,
    BLOCKS_MAX = FUSED_BATCH / SCALE_ELEMENTS_MIN,

    /* Magnitudes of f32, as bits. Between TINY and HUGE, a scale or a mean is a normal number. */
    BITS_TINY = 0x08000000, /* 2^-111 */
    BITS_HUGE = 0x7b000000, /* 2^119 */
    BITS_BF16_MAX = 0x7f7f0000,
    BITS_INFINITY = 0x7f800000,
};

/* -- Vectors ----------------------------------------------------------------------------------- */

PART floats8 floats_load(const void *from)
{
    floats8 x;
    memcpy(&x, from, sizeof x);
    return x;
}

PART void floats_store(void *to, floats8 x)
{
    memcpy(to, &x, sizeof x);
}

PART integers8 magnitudes_of(floats8 x)
{
    return (integers8)x & INT32_MAX;
}

PART integers8 magnitudes_raise(integers8 largest, floats8 x)
{
    return (integers8)_mm256_max_epi32((__m256i)largest, (__m256i)magnitudes_of(x));
}

PART int32_t largest_lane(integers8 x)
{
    __m128i half =
        _mm_max_epi32(_mm256_castsi256_si128((__m256i)x), _mm256_extracti128_si256((__m256i)x, 1));
    half = _mm_max_epi32(half, _mm_shuffle_epi32(half, 0x4e));
    return _mm_cvtsi128_si32(_mm_max_epi32(half, _mm_shuffle_epi32(half, 0xb1)));
}

PART float float_with_bits(int32_t bits)
{
    float x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

/* The upper half of each word is the nearest bf16. x has no NaN. */
PART words8 rounded_to_bf16(floats8 x)
{
    return (words8)x + 0x7fff + ((words8)x >> 16 & 1);
}

/* Loads the elements from element i on. */
PART floats8 elements_load(enum dtype dtype, const uint8_t *elements, size_t i)
{
    __m128i halves;
    if (dtype == DTYPE_F32)
        return floats_load(elements + 4 * i);
    memcpy(&halves, elements + 2 * i, sizeof halves);
    return (floats8)((words8)_mm256_cvtepu16_epi32(halves) << 16);
}

/* Stores two vectors, from element i on. */
PART void elements_store(enum dtype dtype, uint8_t *elements, size_t i, floats8 a, floats8 b)
{
    if (dtype == DTYPE_F32) {
        floats_store(elements + 4 * i, a);
        floats_store(elements + 4 * (i + WIDTH), b);
        return;
    }
    const __m256i halves = _mm256_packus_epi32((__m256i)(rounded_to_bf16(a) >> 16),
                                               (__m256i)(rounded_to_bf16(b) >> 16));
    floats_store(elements + 2 * i, (floats8)_mm256_permute4x64_epi64(halves, 0xd8));
}

/* -- Sums of few terms ------------------------------------------------------------------------- */

/* One addition of f32 is the exact sum, rounded once. A second rounding to bf16 does no harm,
 * because 24 >= 2 * 8 + 2 (Figueroa). With more terms, each addition must be exact. Their mean is
 * rounded twice, but a quotient by at most 8 that is no tie of bf16 never rounds to one in f32. */
struct sum_kind {
    enum dtype dtype;
    bool is_pair;
    bool is_mean;
};

/* A vector of bf16 has 16 elements. The even ones and the odd ones are added separately, which
 * needs no shuffles. */
PART floats8 term_load(enum dtype dtype, const uint8_t *from, bool is_odd)
{
    const words8 words = (words8)floats_load(from);
    if (dtype == DTYPE_F32)
        return (floats8)words;
    return (floats8)(is_odd ? words & 0xffff0000U : words << 16);
}

/* Sets bits of *declined if the general code must compute one of the sums. */
PART floats8 terms_add(struct sum_kind kind, const uint8_t *const *terms, size_t n_terms,
                       size_t offset, bool is_odd, integers8 *declined)
{
    floats8 total = term_load(kind.dtype, terms[0] + offset, is_odd);
    for (size_t k = 1; k < n_terms; k++) {
        const floats8 term = term_load(kind.dtype, terms[k] + offset, is_odd), next = total + term;
        if (!kind.is_pair)
            *declined |= (next - total != term) | (next - term != total);
        total = next;
    }
    const integers8 magnitudes = magnitudes_of(total);
    *declined |= magnitudes > BITS_BF16_MAX;
    if (!kind.is_mean)
        return total;
    *declined |= (magnitudes > 0) & (magnitudes < BITS_TINY);
    return kind.is_pair ? total * 0.5F : total / (float)n_terms;
}

/* The processor does not prefetch across pages, and shared memory has small ones. The address need
 * not be valid. */
PART void prefetch_ahead(const uint8_t *at)
{
    __builtin_prefetch((const void *)((uintptr_t)at + AHEAD_BYTES));
}

PART size_t sum_steps(struct sum_kind kind, const struct fused_sum *sum, size_t from, size_t end,
                      uint8_t *out)
{
    const size_t element_bytes = kind.dtype == DTYPE_F32 ? 4 : 2;
    const size_t n_vectors = FUSED_SUM_STEP * element_bytes / sizeof(floats8);
    const size_t n_terms = kind.is_pair ? 2 : sum->n_terms;
    const float zero = sum->keeps_negative_zero ? -0.0F : 0.0F; /* x + -0 is x, also for zeros */
    const uint8_t *terms[FUSED_TERMS_MAX] = {NULL};
    for (size_t k = 0; k < n_terms; k++)
        terms[k] = sum->terms[k];
    for (; end - from >= FUSED_SUM_STEP; from += FUSED_SUM_STEP) {
        floats8 results[FUSED_SUM_STEP / WIDTH];
        integers8 declined = {0};
        for (size_t at = 0; at < FUSED_SUM_STEP * element_bytes; at += LINE_BYTES) {
            for (size_t k = 0; k < n_terms; k++)
                prefetch_ahead(terms[k] + from * element_bytes + at);
            prefetch_ahead(out + from * element_bytes + at);
        }
        for (size_t v = 0; v < n_vectors; v++) {
            const size_t offset = from * element_bytes + v * sizeof(floats8);
            results[v] = terms_add(kind, terms, n_terms, offset, false, &declined) + zero;
            if (kind.dtype == DTYPE_BF16) {
                const floats8 odd = terms_add(kind, terms, n_terms, offset, true, &declined) + zero;
                results[v] = (floats8)(rounded_to_bf16(results[v]) >> 16 |
                                       (rounded_to_bf16(odd) & 0xffff0000U));
            }
        }
        if (!_mm256_testz_si256((__m256i)declined, (__m256i)declined))
            break;
        for (size_t v = 0; v < n_vectors; v++)
            floats_store(out + from * element_bytes + v * sizeof(floats8), results[v]);
    }
    return from;
}

PART size_t sum_or_mean(enum dtype dtype, bool is_pair, const struct fused_sum *sum, size_t from,
                        size_t end, uint8_t *out)
{
    if (sum->is_mean)
        return sum_steps((struct sum_kind){dtype, is_pair, true}, sum, from, end, out);
    return sum_steps((struct sum_kind){dtype, is_pair, false}, sum, from, end, out);
}

KERNEL size_t avx2_sum(const struct fused_sum *sum, size_t from, size_t end, uint8_t *out)
{
    if (sum->dtype == DTYPE_F32)
        return sum_or_mean(DTYPE_F32, true, sum, from, end, out);
    if (sum->n_terms == 2)
        return sum_or_mean(DTYPE_BF16, true, sum, from, end, out);
    return sum_or_mean(DTYPE_BF16, false, sum, from, end, out);
}

/* -- Codes ------------------------------------------------------------------------------------- */

/* Loads the codes from element i on. Each lane moves a code of 4 bits to its top, and back with the
 * sign. */
PART __m256i codes_load(enum dtype format, const uint8_t *codes, size_t i)
{
    if (format == DTYPE_I8_BLOCK) {
        int64_t bytes;
        memcpy(&bytes, codes + i, sizeof bytes);
        return _mm256_cvtepi8_epi32(_mm_cvtsi64_si128(bytes));
    }
    uint32_t word;
    memcpy(&word, codes + i / 2, sizeof word);
    return (__m256i)((integers8)(((words8){0} + word) << (words8){28, 24, 20, 16, 12, 8, 4, 0}) >>
                     28);
}

/* Stores four vectors of codes, from element i on. */
PART void codes_store(enum dtype format, uint8_t *codes, size_t i, const __m256i wide[static 4])
{
    const __m256i mixed = _mm256_packs_epi16(_mm256_packs_epi32(wide[0], wide[1]),
                                             _mm256_packs_epi32(wide[2], wide[3]));
    const __m256i bytes =
        _mm256_permutevar8x32_epi32(mixed, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
    if (format == DTYPE_I8_BLOCK) {
        memcpy(codes + i, &bytes, sizeof bytes);
        return;
    }
    const __m256i pairs = /* even + 16 × odd */
        _mm256_maddubs_epi16(bytes & _mm256_set1_epi8(0xf), _mm256_set1_epi16(0x1001));
    const __m128i packed =
        _mm_packus_epi16(_mm256_castsi256_si128(pairs), _mm256_extracti128_si256(pairs, 1));
    memcpy(codes + i / 2, &packed, sizeof packed);
}

PART float scale_load(const struct fused_batch *batch, const uint8_t *array, size_t block)
{
    float scale;
    memcpy(&scale, array + batch->scales_offset + block * sizeof scale, sizeof scale);
    return scale;
}

/* A batch before its rounding. Nothing is written until all of its scales are known. */
struct unrounded {
    floats8 values[FUSED_BATCH / WIDTH];
    float scales[BLOCKS_MAX];
};

/* Returns false if the block has rare values. With a normal scale, no code exceeds its limit. */
PART bool scale_choose(enum dtype format, integers8 magnitudes, float *scale)
{
    const int32_t largest = largest_lane(magnitudes);
    *scale = float_with_bits(largest) / (float)((1 << (dtype_code_bits(format) - 1)) - 1);
    return largest == 0 || (largest >= BITS_TINY && largest < BITS_HUGE);
}

/* Memory that the next batch will probably read. It arrives while this batch is rounded. */
struct lookahead {
    const void *start; /* first byte of this batch; NULL: none */
    size_t element_bytes;
};

PART void look_ahead(struct lookahead memory, size_t element, size_t n)
{
    for (size_t offset = 0; memory.start != NULL && offset < n * memory.element_bytes; offset += 64)
        fused_prefetch(memory.start, element * memory.element_bytes + offset);
}

/* Writes scales, codes and residuals. The server rounds a residual once. A client rounds the
 * product first, and then the difference. */
PART void batch_round(enum dtype format, bool is_server, const struct fused_batch *batch,
                      const struct unrounded *unrounded, struct lookahead input, float *residuals,
                      uint8_t *array)
{
    const size_t each = dtype_scale_elements(format), n_blocks = batch->n / each;
    uint8_t *codes = array + batch->codes_offset;
    memcpy(array + batch->scales_offset, unrounded->scales, n_blocks * sizeof(float));
    for (size_t block = 0; block < n_blocks; block++) {
        const floats8 scale =
            _mm256_set1_ps(unrounded->scales[block] == 0 ? 1 : unrounded->scales[block]);
        for (size_t i = block * each; i < (block + 1) * each; i += 4 * WIDTH) {
            __m256i wide[4];
            look_ahead(input, batch->n + i, 4 * WIDTH);
            look_ahead((struct lookahead){residuals, sizeof(float)}, batch->n + i, 4 * WIDTH);
            for (size_t v = 0; v < 4; v++) {
                const floats8 x = unrounded->values[i / WIDTH + v];
                wide[v] = _mm256_cvtps_epi32(x / scale);
                const floats8 code = _mm256_cvtepi32_ps(wide[v]);
                floats_store(residuals + i + v * WIDTH,
                             is_server ? (floats8)_mm256_fnmadd_ps(code, scale, x)
                                       : x - code * scale);
            }
            codes_store(format, codes, i, wide);
        }
    }
}

/* -- A client's quantization and dequantization ------------------------------------------------ */

PART bool batch_quantize(enum dtype format, enum dtype dtype, const struct fused_batch *batch,
                         const uint8_t *elements, float *residuals, uint8_t *array)
{
    const size_t each = dtype_scale_elements(format);
    struct unrounded unrounded;
    for (size_t block = 0; block < batch->n / each; block++) {
        integers8 largest = {0};
        for (size_t i = block * each; i < (block + 1) * each; i += WIDTH) {
            const floats8 x = floats_load(residuals + i) + elements_load(dtype, elements, i);
            unrounded.values[i / WIDTH] = x;
            largest = magnitudes_raise(largest, x);
        }
        if (!scale_choose(format, largest, &unrounded.scales[block]))
            return false;
    }
    const struct lookahead input = {elements, dtype == DTYPE_F32 ? 4 : 2};
    batch_round(format, false, batch, &unrounded, input, residuals, array);
    return true;
}

KERNEL bool avx2_quantize(const struct fused_batch *batch, enum dtype dtype,
                          const uint8_t *elements, float *residuals, uint8_t *array)
{
    if (batch->format == DTYPE_I8_BLOCK && dtype == DTYPE_F32)
        return batch_quantize(DTYPE_I8_BLOCK, DTYPE_F32, batch, elements, residuals, array);
    if (batch->format == DTYPE_I8_BLOCK)
        return batch_quantize(DTYPE_I8_BLOCK, DTYPE_BF16, batch, elements, residuals, array);
    if (dtype == DTYPE_F32)
        return batch_quantize(DTYPE_I4_BLOCK, DTYPE_F32, batch, elements, residuals, array);
    return batch_quantize(DTYPE_I4_BLOCK, DTYPE_BF16, batch, elements, residuals, array);
}

PART bool batch_dequantize(enum dtype format, enum dtype dtype, const struct fused_batch *batch,
                           const uint8_t *array, uint8_t *elements, float *largest)
{
    const size_t each = dtype_scale_elements(format), n_blocks = batch->n / each;
    const uint8_t *codes = array + batch->codes_offset;
    float scales[BLOCKS_MAX];
    integers8 magnitudes = {0};
    for (size_t block = 0; block < n_blocks; block++) {
        scales[block] = scale_load(batch, array, block);
        if (!(fabsf(scales[block]) < float_with_bits(BITS_HUGE)))
            return false;
    }
    for (size_t block = 0; block < n_blocks; block++) {
        const floats8 scale = _mm256_set1_ps(scales[block]);
        for (size_t i = block * each; i < (block + 1) * each; i += 2 * WIDTH) {
            const floats8 a = _mm256_cvtepi32_ps(codes_load(format, codes, i)) * scale;
            const floats8 b = _mm256_cvtepi32_ps(codes_load(format, codes, i + WIDTH)) * scale;
            magnitudes = magnitudes_raise(magnitudes_raise(magnitudes, a), b);
            elements_store(dtype, elements, i, a, b);
        }
    }
    const float magnitude = float_with_bits(largest_lane(magnitudes));
    *largest = magnitude > *largest ? magnitude : *largest;
    return true;
}

KERNEL bool avx2_dequantize(const struct fused_batch *batch, const uint8_t *array, enum dtype dtype,
                            uint8_t *elements, float *largest)
{
    if (batch->format == DTYPE_I8_BLOCK && dtype == DTYPE_F32)
        return batch_dequantize(DTYPE_I8_BLOCK, DTYPE_F32, batch, array, elements, largest);
    if (batch->format == DTYPE_I8_BLOCK)
        return batch_dequantize(DTYPE_I8_BLOCK, DTYPE_BF16, batch, array, elements, largest);
    if (dtype == DTYPE_F32)
        return batch_dequantize(DTYPE_I4_BLOCK, DTYPE_F32, batch, array, elements, largest);
    return batch_dequantize(DTYPE_I4_BLOCK, DTYPE_BF16, batch, array, elements, largest);
}

/* -- The server's mean of codes ---------------------------------------------------------------- */

/* Sets the factors of a block's codes: scale × weight × unit. Returns false unless all sums of
 * code × factor are exact in f64. Each sum is a multiple of the last bit of the least scale, which
 * is more than 2^-24 of that scale, and a code is at most 2^7. One of the 53 bits is kept free. */
PART bool factors_load(const struct fused_batch *batch, const struct fused_arrays *in,
                       size_t n_arrays, size_t block, double unit, double *factors)
{
    double least = INFINITY, total = 0;
    for (size_t k = 0; k < n_arrays; k++) {
        const double scale = scale_load(batch, in->arrays[k], block), magnitude = fabs(scale);
        least = magnitude > 0 && magnitude < least ? magnitude : least;
        total += magnitude * in->weights[k];
        factors[k] = scale * in->weights[k] * unit;
    }
    return total < least * 0x1p21;
}

PART bool batch_requantize(enum dtype format, size_t n_arrays, const struct fused_batch *batch,
                           const struct fused_arrays *in, const float *before, float *after,
                           uint8_t *out)
{
    const size_t each = dtype_scale_elements(format);
    /* False: multiplying by `unit` does the division exactly. */
    const bool divides = (in->divisor & (in->divisor - 1)) != 0;
    const double divisor = in->divisor, unit = divides ? 1 : 1 / divisor;
    struct unrounded unrounded;
    for (size_t block = 0; block < batch->n / each; block++) {
        double factors[FUSED_TERMS_MAX];
        integers8 largest = {0};
        if (!factors_load(batch, in, n_arrays, block, unit, factors))
            return false;
        for (size_t i = block * each; i < (block + 1) * each; i += WIDTH) {
            __m256d low = _mm256_setzero_pd(), high = _mm256_setzero_pd();
            for (size_t k = 0; k < n_arrays; k++) {
                const __m256i codes = codes_load(format, in->arrays[k] + batch->codes_offset, i);
                const __m256d factor = _mm256_set1_pd(factors[k]);
                low =
                    _mm256_fmadd_pd(_mm256_cvtepi32_pd(_mm256_castsi256_si128(codes)), factor, low);
                high = _mm256_fmadd_pd(_mm256_cvtepi32_pd(_mm256_extracti128_si256(codes, 1)),
                                       factor, high);
            }
            if (divides) {
                low /= divisor;
                high /= divisor;
            }
            floats8 x = _mm256_set_m128(_mm256_cvtpd_ps(high), _mm256_cvtpd_ps(low)) + 0.0F;
            if (before != NULL)
                x += floats_load(before + i);
            unrounded.values[i / WIDTH] = x;
            largest = magnitudes_raise(largest, x);
        }
        if (!scale_choose(format, largest, &unrounded.scales[block]))
            return false;
    }
    batch_round(format, true, batch, &unrounded, (struct lookahead){before, sizeof(float)}, after,
                out);
    return true;
}

KERNEL bool avx2_requantize(const struct fused_batch *batch, const struct fused_arrays *in,
                            const float *before, float *after, uint8_t *out)
{
    float unwanted[FUSED_BATCH];
    if (after == NULL)
        after = unwanted;
    if (batch->format == DTYPE_I8_BLOCK && in->n_arrays == 2)
        return batch_requantize(DTYPE_I8_BLOCK, 2, batch, in, before, after, out);
    if (batch->format == DTYPE_I8_BLOCK)
        return batch_requantize(DTYPE_I8_BLOCK, in->n_arrays, batch, in, before, after, out);
    if (in->n_arrays == 2)
        return batch_requantize(DTYPE_I4_BLOCK, 2, batch, in, before, after, out);
    return batch_requantize(DTYPE_I4_BLOCK, in->n_arrays, batch, in, before, after, out);
}
