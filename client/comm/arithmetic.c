#include "comm/arithmetic.h"

#include <string.h>

#include "gradfold/gradfold.h"

enum {
    BLOCK = 1024, /* elements that are added at a time, so that they stay in the cache */
    F32_MAGNITUDE = 0x7fffffff,
    F32_INFINITY = 0x7f800000,
    F16_INFINITY = 0x7c00,
    F16_SHIFT = 13,               /* float32 has so many more bits behind the point */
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
    for (size_t first = 0; first < count; first += BLOCK)
        reduce_floats(dtype, reduction == GF_MEAN, inputs, n_inputs, first * width,
                      count - first < BLOCK ? count - first : BLOCK, result);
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
