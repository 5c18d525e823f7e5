#include "collectives/arithmetic.h"

#include <string.h>

#include "fold/fused.h"
#include "gradfold/gradfold.h"

enum {
    BLOCK = 1024, /* elements that are added at a time, so that they stay in the cache */
    F32_MAGNITUDE = 0x7fffffff,
    F32_INFINITY = 0x7f800000,
    F16_INFINITY = 0x7c00,
    F16_SHIFT = 13,               /* extra mantissa bits of float32 */
    F16_REBIAS = (127 - 15) << 23 /* the difference of the exponents' biases */
};

static uint32_t bits_of_float(float x)
{
    uint32_t bits;
    memcpy(&bits, &x, sizeof bits);
    return bits;
}

static float float_of_bits(uint32_t bits)
{
    float x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

static float float_of_half(uint16_t half)
{
    const uint32_t sign = (uint32_t)(half & 0x8000) << 16, rest = half & 0x7fffU;
    if (rest >= F16_INFINITY)
        return float_of_bits(sign | F32_INFINITY | rest << F16_SHIFT);
    if (rest < 0x400) /* subnormal */
        return float_of_bits(sign | bits_of_float((float)rest * 0x1p-24F));
    return float_of_bits(sign | ((rest << F16_SHIFT) + F16_REBIAS));
}

/* Rounds to the nearest, ties to even. */
static uint16_t half_of_float(float x)
{
    const uint32_t sign = bits_of_float(x) >> 16 & 0x8000, rest = bits_of_float(x) & F32_MAGNITUDE;
    uint32_t half;
    if (rest >= bits_of_float(0x1p16F))
        half = rest > F32_INFINITY ? 0x7e00 : F16_INFINITY;
    else if (rest < bits_of_float(0x1p-14F)) /* beside 0.5, a float32 has steps of 2^-24 */
        half = bits_of_float(float_of_bits(rest) + 0.5F) - bits_of_float(0.5F);
    else
        half = (rest - F16_REBIAS + 0xfff + (rest >> F16_SHIFT & 1)) >> F16_SHIFT;
    return (uint16_t)(sign | half);
}

void arithmetic_to_floats(gf_dtype dtype, const uint8_t *elements, size_t count, float *floats)
{
    if (dtype == GF_F32) {
        memcpy(floats, elements, count * sizeof *floats);
    } else if (dtype == GF_BF16) {
        gf_dequantize(GF_BF16, elements, count, floats);
    } else if (dtype == GF_F16) {
        for (size_t i = 0; i < count; i++) {
            uint16_t half;
            memcpy(&half, elements + i * sizeof half, sizeof half);
            floats[i] = float_of_half(half);
        }
    } else {
        for (size_t i = 0; i < count; i++) {
            double wide;
            memcpy(&wide, elements + i * sizeof wide, sizeof wide);
            floats[i] = (float)wide;
        }
    }
}

void arithmetic_from_floats(gf_dtype dtype, const float *floats, size_t count, uint8_t *elements)
{
    if (dtype == GF_F32) {
        memcpy(elements, floats, count * sizeof *floats);
    } else if (dtype == GF_BF16) {
        gf_quantize(GF_BF16, floats, count, NULL, elements);
    } else if (dtype == GF_F16) {
        for (size_t i = 0; i < count; i++) {
            const uint16_t half = half_of_float(floats[i]);
            memcpy(elements + i * sizeof half, &half, sizeof half);
        }
    } else {
        for (size_t i = 0; i < count; i++) {
            const double wide = floats[i];
            memcpy(elements + i * sizeof wide, &wide, sizeof wide);
        }
    }
}

static void to_doubles(gf_dtype dtype, const uint8_t *elements, size_t count, double *doubles)
{
    float floats[BLOCK];
    if (dtype == GF_F64) {
        memcpy(doubles, elements, count * sizeof *doubles);
        return;
    }
    arithmetic_to_floats(dtype, elements, count, floats);
    for (size_t i = 0; i < count; i++)
        doubles[i] = floats[i];
}

/* offset: bytes, in the inputs and in the result */
static void reduce_floats(gf_dtype dtype, bool is_mean, const uint8_t *const *inputs,
                          size_t n_inputs, size_t offset, size_t count, uint8_t *result)
{
    double sums[BLOCK], terms[BLOCK];
    float floats[BLOCK];
    to_doubles(dtype, inputs[0] + offset, count, sums);
    for (size_t input = 1; input < n_inputs; input++) {
        to_doubles(dtype, inputs[input] + offset, count, terms);
        for (size_t i = 0; i < count; i++)
            sums[i] += terms[i];
    }
    for (size_t i = 0; is_mean && i < count; i++)
        sums[i] /= (double)n_inputs;
    if (dtype == GF_F64) {
        memcpy(result + offset, sums, count * sizeof *sums);
        return;
    }
    arithmetic_to_floats(GF_F64, (const uint8_t *)sums, count, floats);
    arithmetic_from_floats(dtype, floats, count, result + offset);
}

/* The low bytes of a sum do not depend on the width of its terms. */
static void reduce_integers(size_t width, const uint8_t *const *inputs, size_t n_inputs,
                            size_t count, uint8_t *result)
{
    for (size_t offset = 0; offset < count * width; offset += width) {
        uint64_t sum = 0;
        for (size_t input = 0; input < n_inputs; input++) {
            uint64_t term = 0;
            memcpy(&term, inputs[input] + offset, width);
            sum += term;
        }
        memcpy(result + offset, &sum, width);
    }
}

void arithmetic_reduce(gf_dtype dtype, gf_reduction reduction, const uint8_t *const *inputs,
                       size_t n_inputs, size_t count, uint8_t *result)
{
    const size_t width = (size_t)gf_dtype_bytes(dtype, 1);
    if (dtype == GF_I32 || dtype == GF_I64) {
        reduce_integers(dtype == GF_I32 ? sizeof(int32_t) : sizeof(int64_t), inputs, n_inputs,
                        count, result);
        return;
    }
    const struct fused_sum few = {.dtype = (enum dtype)dtype,
                                  .terms = inputs,
                                  .n_terms = n_inputs,
                                  .is_mean = reduction == GF_MEAN,
                                  .keeps_negative_zero = true};
    const bool is_fused = fused_sum_applies(&few);
    const size_t step = is_fused ? FUSED_SUM_STEP : BLOCK;
    for (size_t first = 0; first < count; first += step) {
        if (is_fused)
            first = fused_sum(&few, first, count, result);
        if (first < count)
            reduce_floats(dtype, few.is_mean, inputs, n_inputs, first * width,
                          count - first < step ? count - first : step, result);
    }
}

float arithmetic_largest(const float *floats, size_t count)
{
    int32_t largest = 0;
    for (size_t i = 0; i < count; i++) {
        int32_t magnitude = (int32_t)(bits_of_float(floats[i]) & F32_MAGNITUDE);
        magnitude = magnitude < F32_INFINITY ? magnitude : 0;
        largest = magnitude > largest ? magnitude : largest;
    }
    return float_of_bits((uint32_t)largest);
}

/* -- Sums that overflow ------------------------------------------------------------------------ */

/* The bits that are set in infinity and in NaN, or 0 for integers. */
static uint64_t exponent_mask(gf_dtype dtype)
{
    switch (dtype) {
    case GF_F16:
        return F16_INFINITY;
    case GF_BF16:
        return F32_INFINITY >> 16;
    case GF_F32:
        return F32_INFINITY;
    case GF_F64:
        return UINT64_C(0x7ff) << 52;
    default:
        return 0;
    }
}

static bool element_is_finite(const uint8_t *element, size_t width, uint64_t mask)
{
    uint64_t bits = 0;
    memcpy(&bits, element, width);
    return (bits & mask) != mask;
}

/* Tests 8 bytes at a time, because each sum of a machine passes here. Adding 1 to an exponent
 * carries into the sign only if all of its bits are set. */
static bool all_are_finite(const uint8_t *elements, size_t bytes, size_t width, uint64_t mask)
{
    uint64_t masks = 0, ones = 0, carries = 0, word = 0;
    for (size_t shift = 0; shift < 64; shift += 8 * width) {
        masks |= mask << shift;
        ones |= (mask & -mask) << shift;
    }
    const size_t whole = bytes - bytes % sizeof word;
    memcpy(&word, elements + whole, bytes - whole);
    carries = (word & masks) + ones;
    for (size_t offset = 0; offset < whole; offset += sizeof word) {
        memcpy(&word, elements + offset, sizeof word);
        carries |= (word & masks) + ones;
    }
    return (carries & (masks + ones)) == 0;
}

static bool element_has_overflowed(const uint8_t *const *inputs, size_t n_inputs,
                                   const uint8_t *sum, size_t offset, size_t width, uint64_t mask)
{
    if (element_is_finite(sum + offset, width, mask))
        return false;
    for (size_t input = 0; input < n_inputs; input++)
        if (!element_is_finite(inputs[input] + offset, width, mask))
            return false;
    return true;
}

bool arithmetic_has_overflowed(gf_dtype dtype, const uint8_t *const *inputs, size_t n_inputs,
                               size_t count, const uint8_t *sum)
{
    const uint64_t mask = exponent_mask(dtype);
    const size_t width = (size_t)gf_dtype_bytes(dtype, 1);
    if (mask == 0 || all_are_finite(sum, count * width, width, mask))
        return false;
    for (size_t offset = 0; offset < count * width; offset += width)
        if (element_has_overflowed(inputs, n_inputs, sum, offset, width, mask))
            return true;
    return false;
}

void arithmetic_split_sum(gf_dtype dtype, const uint8_t *const *inputs, size_t n_inputs,
                          size_t count, const uint8_t *sum, uint8_t *terms)
{
    const uint64_t mask = exponent_mask(dtype);
    const size_t width = (size_t)gf_dtype_bytes(dtype, 1), bytes = count * width;
    const uint64_t negative_zero = UINT64_C(1) << (8 * width - 1); /* changes no sum, not even -0 */
    for (size_t offset = 0; offset < bytes; offset += width) {
        const bool is_split = element_has_overflowed(inputs, n_inputs, sum, offset, width, mask);
        memcpy(terms + offset, (is_split ? inputs[0] : sum) + offset, width);
        for (size_t input = 1; input < n_inputs; input++)
            memcpy(terms + input * bytes + offset,
                   is_split ? inputs[input] + offset : (const uint8_t *)&negative_zero, width);
    }
}

/* -- Quantization, in batches that stay in the cache ------------------------------------------- */

/* A batch as an array of its own. The widest format is bfloat16. */
struct batch_array {
    uint8_t bytes[2 * FUSED_BATCH];
};

static struct fused_batch batch_from(gf_dtype format, size_t count, size_t first)
{
    return fused_batch_at((enum dtype)format, count, first,
                          count - first < FUSED_BATCH ? count - first : FUSED_BATCH);
}

/* `elements` and `residuals` begin at the batch, and `wire` is the whole array. */
static void quantize_batch(const struct fused_batch *batch, gf_dtype dtype, const uint8_t *elements,
                           float *residuals, uint8_t *wire)
{
    if (fused_quantize(batch, (enum dtype)dtype, elements, residuals, wire))
        return;
    float floats[FUSED_BATCH];
    struct batch_array array;
    const size_t scales_bytes = (size_t)dtype_scales_bytes(batch->format, batch->n);
    arithmetic_to_floats(dtype, elements, batch->n, floats);
    gf_quantize((gf_dtype)batch->format, floats, batch->n, residuals, array.bytes);
    memcpy(wire + batch->scales_offset, array.bytes, scales_bytes);
    memcpy(wire + batch->codes_offset, array.bytes + scales_bytes,
           (size_t)dtype_elements_bytes(batch->format, batch->n));
}

/* Raises *largest to the largest finite magnitude of the batch. */
static void dequantize_batch(const struct fused_batch *batch, const uint8_t *wire, gf_dtype dtype,
                             uint8_t *elements, float *largest)
{
    if (fused_dequantize(batch, wire, (enum dtype)dtype, elements, largest))
        return;
    float floats[FUSED_BATCH];
    struct batch_array array;
    const size_t scales_bytes = (size_t)dtype_scales_bytes(batch->format, batch->n);
    memcpy(array.bytes, wire + batch->scales_offset, scales_bytes);
    memcpy(array.bytes + scales_bytes, wire + batch->codes_offset,
           (size_t)dtype_elements_bytes(batch->format, batch->n));
    gf_dequantize((gf_dtype)batch->format, array.bytes, batch->n, floats);
    const float magnitude = arithmetic_largest(floats, batch->n);
    *largest = magnitude > *largest ? magnitude : *largest;
    arithmetic_from_floats(dtype, floats, batch->n, elements);
}

void arithmetic_quantize(gf_dtype dtype, gf_dtype format, const uint8_t *elements, size_t count,
                         float *residuals, uint8_t *wire)
{
    const size_t width = (size_t)gf_dtype_bytes(dtype, 1);
    for (size_t first = 0; first < count; first += FUSED_BATCH) {
        const struct fused_batch batch = batch_from(format, count, first);
        quantize_batch(&batch, dtype, elements + first * width, residuals + first, wire);
    }
}

float arithmetic_dequantize(gf_dtype format, gf_dtype dtype, const uint8_t *wire, size_t count,
                            uint8_t *elements)
{
    const size_t width = (size_t)gf_dtype_bytes(dtype, 1);
    float largest = 0;
    for (size_t first = 0; first < count; first += FUSED_BATCH) {
        const struct fused_batch batch = batch_from(format, count, first);
        dequantize_batch(&batch, wire, dtype, elements + first * width, &largest);
    }
    return largest;
}
