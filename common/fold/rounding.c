#include "fold/rounding.h"

#include <math.h>

#include "fold/kernels.h"

enum {
    MEAN_BITS = 3 /* significant ones, without the extra bits */
};

uint32_t rounding_key(uint64_t step, uint32_t microbatch, uint32_t array)
{
    const uint32_t parts[] = {(uint32_t)step + 1, microbatch, array};
    uint32_t key = 0;
    for (size_t i = 0; i < sizeof parts / sizeof *parts; i++) {
        key += parts[i];
        ROUNDING_MIX(key);
    }
    return key;
}

/* A short last block is padded with zeros, which do not change its grid. */
void round_gradient(enum rounding rounding, const struct tensor *tensor, size_t n, uint32_t counter,
                    float *out)
{
    const int extra_bits = rounding_extra_bits(rounding);
    struct tensor block = *tensor;
    for (size_t first = 0; first < n; first += ROUNDING_BLOCK, counter += ROUNDING_BLOCK) {
        unsigned char padded[ROUNDING_BLOCK * sizeof(float)];
        float rounded[ROUNDING_BLOCK];
        const bool is_short = n - first < ROUNDING_BLOCK;
        block.data = (const char *)tensor->data + first * dtype_bytes(tensor->dtype);
        if (is_short)
            block.data = pad_elements(block.dtype, block.data, n - first, padded, ROUNDING_BLOCK);
        kernels_chosen()->round_block(&block, extra_bits, counter,
                                      is_short ? rounded : out + first);
        if (is_short)
            memcpy(out + first, rounded, (n - first) * sizeof *out);
    }
}

bool products_are_finite(const struct tensor *tensor, size_t n)
{
    const char *data = tensor->data;
    int32_t largest = 0; /* the bits of a magnitude, which are ordered like its value */
    float magnitude;
    for (size_t i = 0; i < n; i++) {
        uint16_t half = 0;
        int32_t bits = 0;
        if (tensor->dtype == DTYPE_F32)
            memcpy(&bits, data + i * sizeof bits, sizeof bits);
        else
            memcpy(&half, data + i * sizeof half, sizeof half);
        bits = (bits & INT32_MAX) | (half & INT16_MAX) << 16;
        largest = bits > largest ? bits : largest;
    }
    memcpy(&magnitude, &largest, sizeof magnitude);
    return isfinite(magnitude * (float)tensor->weight);
}

static uint32_t to_nearest_even(uint32_t bits, int dropped)
{
    const uint32_t unit = UINT32_C(1) << dropped;
    return (bits + unit / 2 - 1 + (bits >> dropped & 1)) & -unit;
}

void round_mean(enum rounding rounding, const float *mean, size_t n, enum dtype dtype, void *out)
{
    const int dropped = 24 - MEAN_BITS - rounding_extra_bits(rounding);
    for (size_t i = 0; i < n; i++) {
        uint32_t bits;
        memcpy(&bits, mean + i, sizeof bits);
        bits = (bits >> 23 & 255) > ROUNDING_EXPONENT_MAX ? bits : to_nearest_even(bits, dropped);
        const uint16_t half = (uint16_t)((isnan(mean[i]) ? bits : to_nearest_even(bits, 16)) >> 16);
        if (dtype == DTYPE_F32)
            memcpy((char *)out + i * sizeof bits, &bits, sizeof bits);
        else
            memcpy((char *)out + i * sizeof half, &half, sizeof half);
    }
}
