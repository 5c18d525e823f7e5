#include "base/dtype.h"

#include <math.h>
#include <string.h>

#define VALUE_FUNCTION(name, type)             \
    static double name(const void *element)    \
    {                                          \
        type value;                            \
        memcpy(&value, element, sizeof value); \
        return (double)value;                  \
    }

VALUE_FUNCTION(f32_value, float)
VALUE_FUNCTION(f64_value, double)
VALUE_FUNCTION(i32_value, int32_t)
VALUE_FUNCTION(i64_value, int64_t)

static double f16_value(const void *element)
{
    uint16_t bits;
    memcpy(&bits, element, sizeof bits);
    const int exponent = bits >> 10 & 31, fraction = bits & 1023;
    const double size = exponent == 31  ? (fraction == 0 ? INFINITY : NAN)
                        : exponent == 0 ? fraction * 0x1p-24
                                        : (1024 + fraction) * 0x1p-25 * (1 << exponent);
    return bits >> 15 ? -size : size;
}

static double bf16_value(const void *element)
{
    uint16_t bits;
    memcpy(&bits, element, sizeof bits);
    return f32_value(&(uint32_t){(uint32_t)bits << 16});
}

static const struct {
    const char *name;
    size_t size;
    double (*value)(const void *element); /* NULL: an element has no value without its scale */
} dtypes[] = {
    [DTYPE_F32] = {"f32", 4, f32_value},      [DTYPE_F64] = {"f64", 8, f64_value},
    [DTYPE_F16] = {"f16", 2, f16_value},      [DTYPE_BF16] = {"bf16", 2, bf16_value},
    [DTYPE_I32] = {"i32", 4, i32_value},      [DTYPE_I64] = {"i64", 8, i64_value},
    [DTYPE_I8_BLOCK] = {"i8_block", 1, NULL}, [DTYPE_I4_BLOCK] = {"i4_block", 1, NULL},
};

bool dtype_valid(int dtype)
{
    return dtype >= DTYPE_F32 && dtype <= DTYPE_I4_BLOCK;
}

size_t dtype_size(enum dtype dtype)
{
    return dtypes[dtype].size;
}

uint64_t dtype_elements_bytes(enum dtype dtype, uint64_t elements)
{
    return dtype_items(dtype, elements) * dtype_size(dtype);
}

uint64_t dtype_scales_bytes(enum dtype dtype, uint64_t elements)
{
    if (!dtype_has_scales(dtype))
        return 0;
    const uint64_t each = dtype_scale_elements(dtype);
    return (elements / each + (elements % each != 0 ? 1 : 0)) * sizeof(float);
}

uint64_t dtype_array_bytes(enum dtype dtype, uint64_t elements)
{
    return dtype_scales_bytes(dtype, elements) + dtype_elements_bytes(dtype, elements);
}

size_t dtype_alignment(enum dtype dtype)
{
    return dtype_has_scales(dtype) ? sizeof(float) : dtype_size(dtype);
}

const char *dtype_name(int dtype)
{
    return dtype_valid(dtype) ? dtypes[dtype].name : "?";
}

double dtype_value(enum dtype dtype, const void *array, uint64_t i)
{
    return dtypes[dtype].value((const char *)array + i * dtypes[dtype].size);
}

bool dtype_is_float(enum dtype dtype)
{
    return dtype <= DTYPE_BF16;
}

bool dtype_widens(enum dtype from, enum dtype to)
{
    if (from == to)
        return true;
    switch (from) {
    case DTYPE_F16:
    case DTYPE_BF16:
    case DTYPE_I8_BLOCK:
    case DTYPE_I4_BLOCK:
        return to == DTYPE_F32 || to == DTYPE_F64;
    case DTYPE_F32:
        return to == DTYPE_F64;
    case DTYPE_I32:
        return to == DTYPE_I64;
    default:
        return false;
    }
}
