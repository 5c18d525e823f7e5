#include "fold/fused.h"

#include <math.h>
#include <string.h>

struct fused_batch fused_batch_at(enum dtype format, size_t elements, size_t first, size_t n)
{
    return (struct fused_batch){.format = format,
                                .n = n,
                                .scales_offset = (size_t)dtype_scales_bytes(format, first),
                                .codes_offset = (size_t)(dtype_scales_bytes(format, elements) +
                                                         dtype_elements_bytes(format, first))};
}

#if defined(__x86_64__)
#include "fold/fused_avx2.inc"

static bool cpu_has_kernels(void)
{
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
}

/* Only whole blocks have kernels. */
static bool batch_has_kernels(const struct fused_batch *batch)
{
    return dtype_has_scales(batch->format) && batch->n % dtype_scale_elements(batch->format) == 0 &&
           cpu_has_kernels();
}

bool fused_sum_applies(const struct fused_sum *sum)
{
    const size_t most = sum->dtype == DTYPE_BF16 ? FUSED_TERMS_MAX : 2;
    return (sum->dtype == DTYPE_F32 || sum->dtype == DTYPE_BF16) && sum->n_terms >= 2 &&
           sum->n_terms <= most && cpu_has_kernels();
}

size_t fused_sum(const struct fused_sum *sum, size_t from, size_t end, uint8_t *out)
{
    return avx2_sum(sum, from, end, out);
}

bool fused_quantize(const struct fused_batch *batch, enum dtype dtype, const uint8_t *elements,
                    float *residuals, uint8_t *array)
{
    return (dtype == DTYPE_F32 || dtype == DTYPE_BF16) && batch_has_kernels(batch) &&
           avx2_quantize(batch, dtype, elements, residuals, array);
}

bool fused_dequantize(const struct fused_batch *batch, const uint8_t *array, enum dtype dtype,
                      uint8_t *elements, float *largest)
{
    return (dtype == DTYPE_F32 || dtype == DTYPE_BF16) && batch_has_kernels(batch) &&
           avx2_dequantize(batch, array, dtype, elements, largest);
}

bool fused_requantize(const struct fused_batch *batch, const struct fused_arrays *in,
                      const float *before, float *after, uint8_t *out)
{
    return batch_has_kernels(batch) && avx2_requantize(batch, in, before, after, out);
}

#else

bool fused_sum_applies(const struct fused_sum *sum)
{
    (void)sum;
    return false;
}

size_t fused_sum(const struct fused_sum *sum, size_t from, size_t end, uint8_t *out)
{
    (void)sum, (void)end, (void)out;
    return from;
}

bool fused_quantize(const struct fused_batch *batch, enum dtype dtype, const uint8_t *elements,
                    float *residuals, uint8_t *array)
{
    (void)batch, (void)dtype, (void)elements, (void)residuals, (void)array;
    return false;
}

bool fused_dequantize(const struct fused_batch *batch, const uint8_t *array, enum dtype dtype,
                      uint8_t *elements, float *largest)
{
    (void)batch, (void)array, (void)dtype, (void)elements, (void)largest;
    return false;
}

bool fused_requantize(const struct fused_batch *batch, const struct fused_arrays *in,
                      const float *before, float *after, uint8_t *out)
{
    (void)batch, (void)in, (void)before, (void)after, (void)out;
    return false;
}
#endif
