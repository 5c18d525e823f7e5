#include "base/dtype.h"

static const struct {
    const char *name;
    size_t size;
} dtypes[] = {
    [DTYPE_F32] = {"f32", 4},           [DTYPE_F64] = {"f64", 8},
    [DTYPE_F16] = {"f16", 2},           [DTYPE_BF16] = {"bf16", 2},
    [DTYPE_I32] = {"i32", 4},           [DTYPE_I64] = {"i64", 8},
    [DTYPE_I8_BLOCK] = {"i8_block", 1}, [DTYPE_I4_BLOCK] = {"i4_block", 1},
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
