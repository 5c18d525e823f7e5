/* Tier 2: a sum as one integer that is wide enough for every finite value.
 *
 * The integer is in two's complement, in words of 64 bits, least significant first. f64 needs 2,176
 * bits in units of 2^-1109. The other float dtypes need 320 bits in units of 2^-149. Tier 2 is
 * always exact and 5 to 20 times slower than the other tiers. */
#pragma once

#include "fold/policy.h"

enum {
    WIDE_WORDS_MAX = 34,
    TIER1_F64_MAX = 1 << 23, /* contributions below 2^1000 whose sum stays below 2^1023 */
};

struct wide_format {
    unsigned words;
    int unit; /* the integer counts units of 2^unit */
};

struct wide_format wide_format(enum dtype node);

/* Adds x, which must be finite and a multiple of 2^unit. There is room for 2^42 contributions of
 * f32 or f64. */
void wide_add(uint64_t *words, struct wide_format format, double x);

/* Adds the contributions from … end - 1 to the integers of a span of at most one chunk. Infinities
 * and NaN are added to `special` instead, which has room for a whole chunk. */
void wide_add_terms(uint64_t *words, double *special, struct wide_format format,
                    const struct terms *terms, uint64_t from, uint64_t end, struct block_span span);

/* The integer, rounded to the nearest double. Beyond the range of doubles, it is infinite. */
double wide_value(const uint64_t *words, struct wide_format format);

/* (hi + lo) / n, rounded to the nearest double. hi and lo must be finite. */
double wide_mean(double hi, double lo, uint64_t n);

/* x / n, rounded to odd, for a node of a dtype smaller than f64. Returns x if x is not finite. */
double wide_odd_quotient(enum dtype dtype, double x, uint64_t n);

/* -- The sums of one chunk --------------------------------------------------------------------- */

struct wide_chunk {
    struct wide_format format;
    enum dtype node;
    double special[CHUNK]; /* 0, or the infinity or NaN that the element became */
    uint64_t words[CHUNK * WIDE_WORDS_MAX];
};

void wide_chunk_init(struct wide_chunk *chunk, enum dtype node);

/* Adds x, any double, to element i. */
void wide_chunk_add(struct wide_chunk *chunk, unsigned i, double x);

/* Divides the first n elements by divisor and rounds them: for f64 to nearest, else to odd, so that
 * they can be rounded to the node's dtype. Elements from n on become 0. */
void wide_chunk_round(const struct wide_chunk *chunk, unsigned n, uint64_t divisor,
                      double out[CHUNK]);

/* The usual case of a chunk in tier 2: the sum, rounded to odd, of contributions 0 … n - 1, with n
 * at most PLANE_ADDS_MAX and a node smaller than f64. */
void wide_sum_few(const struct terms *terms, uint64_t n, struct block_span span, double out[CHUNK]);
