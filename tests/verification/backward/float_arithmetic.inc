/* Arithmetic of a float type T. Floats never overflow with an error. */

static inline T plus(T a, T b, bool *ok)
{
    (void)ok;
    return a + b;
}

static inline T minus(T a, T b, bool *ok)
{
    (void)ok;
    return a - b;
}

static inline T times(T a, T b, bool *ok)
{
    (void)ok;
    return a * b;
}

static inline T negative(T a, bool *ok)
{
    (void)ok;
    return -a;
}

#define HAS_MSE
#include "arithmetic.inc"
