/* The element types, with their numbers in proto/gradfold.proto. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum dtype {
    DTYPE_F32 = 1,
    DTYPE_F64 = 2,
    DTYPE_F16 = 3,
    DTYPE_BF16 = 4,
    DTYPE_I32 = 5,
    DTYPE_I64 = 6,
    DTYPE_I8_BLOCK = 7, /* f32 scales, then codes of 8 bits; an element is code × scale */
    DTYPE_I4_BLOCK = 8, /* f32 scales, then codes of 4 bits; the low half of a byte comes first */
};

enum {
    SCALE_ELEMENTS_MIN = 128,
    SCALE_ELEMENTS_MAX = 2048
};

/* The properties of dtypes with scales are inline, so that they are constants in the kernels. */
static inline bool dtype_has_scales(enum dtype dtype)
{
    return dtype == DTYPE_I8_BLOCK || dtype == DTYPE_I4_BLOCK;
}

/* The number of elements that share a scale. Without scales: SCALE_ELEMENTS_MAX. */
static inline unsigned dtype_scale_elements(enum dtype dtype)
{
    return dtype == DTYPE_I4_BLOCK ? SCALE_ELEMENTS_MIN : SCALE_ELEMENTS_MAX;
}

/* Bits of a code, in two's complement. dtype must have scales. */
static inline unsigned dtype_code_bits(enum dtype dtype)
{
    return dtype == DTYPE_I4_BLOCK ? 4 : 8;
}

/* The number of items that hold the elements. An item is an element, or a byte of codes. */
static inline uint64_t dtype_items(enum dtype dtype, uint64_t elements)
{
    return dtype == DTYPE_I4_BLOCK ? elements / 2 + elements % 2 : elements;
}

/* Is the number a value of enum dtype? */
bool dtype_valid(int dtype);

/* Bytes of an item: see dtype_items(). dtype must be valid. */
size_t dtype_size(enum dtype dtype);

/* Bytes of the elements of an array, without its scales. */
uint64_t dtype_elements_bytes(enum dtype dtype, uint64_t elements);

/* Bytes of the scales that an array has before its elements. Without scales: 0. */
uint64_t dtype_scales_bytes(enum dtype dtype, uint64_t elements);

/* Bytes of an array whose shape shape_size() has accepted. */
uint64_t dtype_array_bytes(enum dtype dtype, uint64_t elements);

/* The address of an array in shared memory is a multiple of this. */
size_t dtype_alignment(enum dtype dtype);

/* "f32", "bf16" …, or "?" for an invalid number. The text is static. */
const char *dtype_name(int dtype);

/* Element i of an array, rounded to a double if it is an i64. dtype must have no scales. */
double dtype_value(enum dtype dtype, const void *array, uint64_t i);

bool dtype_is_float(enum dtype dtype);

/* May a contribution of dtype `from` be added to a node of dtype `to`? Yes if they are equal, or
 * for the conversions from f16, bf16 and dtypes with scales to f32 and f64, from f32 to f64, and
 * from i32 to i64. */
bool dtype_widens(enum dtype from, enum dtype to);
