/* A shape is a list of dimensions, outermost first. A scalar has none. A dimension may be 0. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/dtype.h"
#include "base/must.h"

/* Computes the elements and bytes of a tensor. Returns false when the bytes need more than 63 bits.
 * dtype must be valid. */
MUST_USE bool shape_size(enum dtype dtype, const uint64_t *shape, size_t ndim, uint64_t *elements,
                         uint64_t *bytes);

bool shape_equal(const uint64_t *a, size_t a_ndim, const uint64_t *b, size_t b_ndim);

enum {
    SHAPE_TEXT_MAX = 96
};

/* Writes "[3,4]" to text and returns it. A long shape ends with ",...]". */
const char *shape_text(char text[static SHAPE_TEXT_MAX], const uint64_t *shape, size_t ndim);
