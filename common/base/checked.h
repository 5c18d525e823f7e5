/* Arithmetic on lengths that another process has sent. Each function returns false and sets nothing
 * when the result overflows. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/must.h"

MUST_USE static inline bool checked_add(uint64_t a, uint64_t b, uint64_t *sum)
{
    if (a > UINT64_MAX - b)
        return false;
    *sum = a + b;
    return true;
}

/* Compilers replace the division by their check for overflow. */
MUST_USE static inline bool checked_mul(uint64_t a, uint64_t b, uint64_t *product)
{
    if (b != 0 && a > UINT64_MAX / b)
        return false;
    *product = a * b;
    return true;
}
