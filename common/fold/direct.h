/* The direct sum: the usual case of fold_read(), in one pass over any number of blocks.
 *
 * It requires an exact sum without an accumulator, of a few plain tensors of the node's dtype. It
 * gives the bits of the policies, or declines a chunk and writes nothing of it: if a result is not
 * finite or out of range, or if the kernel cannot show that a sum is exact. The kernels "scalar"
 * have no direct sum, so they are the reference. */
#pragma once

#include "fold/policy.h"

enum {
    DIRECT_TERMS_MAX = 32
};

struct direct_sum {
    enum dtype dtype;
    unsigned count;
    uint64_t divisor;
    bool is_weighted;     /* false: all weights are 1 */
    unsigned weight_bits; /* the sum of the weights is at most 2^weight_bits */
    const unsigned char *data[DIRECT_TERMS_MAX];
    uint64_t weights[DIRECT_TERMS_MAX];
    double factors[DIRECT_TERMS_MAX]; /* the weights as doubles */
};

/* Is it the plain sum or mean of two tensors? */
static inline bool direct_is_pair(const struct direct_sum *sum)
{
    return sum->count == 2 && !sum->is_weighted && sum->divisor <= 2;
}

/* Describes a readout as a direct sum. Returns false if it is none. */
bool direct_init(struct direct_sum *sum, const struct readout *r);

/* Writes the results of the elements [from, end), which are whole chunks. Returns the first element
 * of the first declined chunk, or `end`. out: the whole node's result; may be one of the tensors. */
size_t direct_read(const struct direct_sum *sum, size_t from, size_t end, unsigned char *out);
