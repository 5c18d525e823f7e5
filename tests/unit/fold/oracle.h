/* The oracle: sums in integers of arbitrary precision, rounded by rules of its own. It shares no
 * code with the fold, knows nothing of tiers or doubles, and works on bit patterns alone. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include <gmp.h>

#include "base/dtype.h"

/* The dtype to which the server rounds the sums of a node, before it encodes them with scales. */
enum dtype sums_dtype(enum dtype node);

/* The layout of a float. */
struct format {
    int exponent_bits;
    int fraction_bits;
};

struct format format_of(enum dtype dtype);
uint64_t format_infinity(struct format f); /* +infinity */
uint64_t format_nan(struct format f);      /* the canonical NaN */

/* The sum of one element. For floats its unit is the node's smallest subnormal. */
struct oracle {
    enum dtype node;
    mpz_t sum;
    uint32_t weight; /* of what is added; oracle_reset() sets it to 1 */
    bool nan;
    bool plus;  /* +infinity was added */
    bool minus; /* -infinity was added */
    mpz_t scratch[4];
};

void oracle_init(struct oracle *o, enum dtype node);
void oracle_clear(struct oracle *o);

/* Sets the sum to 0 and the weight to 1. */
void oracle_reset(struct oracle *o);

/* Adds an element of dtype `from`, given as its bits, `weight` times. */
void oracle_add(struct oracle *o, enum dtype from, uint64_t bits);

/* The bits of sum / n, rounded to nearest, ties to even. *in_range: false when an integer does not
 * fit. */
uint64_t oracle_round(struct oracle *o, uint64_t n, bool *in_range);

/* Adds element i of a tensor. */
void oracle_add_element(struct oracle *o, enum dtype from, const unsigned char *data,
                        uint64_t elements, uint64_t i);

/* Replaces sums of f32 by a tensor with scales. The memory needs 5 bytes for each element. */
void oracle_encode(enum dtype dtype, unsigned char *tensor, uint64_t elements);

/* The number of scales of a tensor, and the exact value of its element i. */
uint64_t oracle_scales(enum dtype dtype, uint64_t elements);
double oracle_decode(enum dtype dtype, const unsigned char *tensor, uint64_t elements, uint64_t i);

/* Write and read the bits of an element. */
uint64_t bits_load(enum dtype dtype, const unsigned char *data, uint64_t i);
void bits_store(enum dtype dtype, unsigned char *data, uint64_t i, uint64_t bits);
