/* Integer arithmetic that tests/verification/proof proves: sums of i32 in 64 bits and of i64
 * in 128 bits, means, and the carry and division of wide integers.
 *
 * A sum of 128 bits is given as two words, `high` and `low`. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "fold/fold.h"

/* Adds the contributions from … end - 1, all of i32, to the sums of n elements. `first` is the
 * node's element that belongs to sums[0]. There may be 2^32 - 1 contributions in all. */
void sums_add_terms_i32(int64_t *sums, const struct terms *terms, uint64_t from, uint64_t end,
                        uint64_t first, unsigned n);

/* Adds contributions of i32 and i64 to sums of 128 bits. */
void sums_add_terms(uint64_t *low, int64_t *high, const struct terms *terms, uint64_t from,
                    uint64_t end, uint64_t first, unsigned n);

/* value / n to nearest, ties to even. The value must be a sum of at most n integers of i64, so that
 * the mean fits. 1 <= n <= UINT32_MAX. */
int64_t integer_mean(int64_t high, uint64_t low, uint64_t n);

static inline bool sum_fits_i32(int64_t x)
{
    return x == (int32_t)x;
}

static inline bool sum_fits_i64(int64_t high, uint64_t low)
{
    return high == (low > INT64_MAX ? -1 : 0);
}

/* -- Integers of many words, least significant first, in two's complement ---------------------- */

enum {
    PLANE_WORDS = 5,  /* words of an element that is summed in planes (wide.c) */
    PLANE_DIGITS = 8, /* planes of an element */
};

/* Adds the planes, each for 32 binades, to the words, modulo 2^320. */
void words_add_planes(uint64_t *words, const int64_t *planes);

/* Divides the words by n, 1 <= n <= UINT32_MAX. Returns the remainder. */
uint64_t words_divide(uint64_t *words, unsigned n_words, uint64_t n);
