/* The small record by which a worker is compared with its job.
 *
 * In each step, FINGERPRINTS micro-batches add a fingerprint to an array of their own. It travels and
 * is kept like a gradient, so the step's means contain it, scaled by its fraction of the weight.
 *
 * A fingerprint is a count sketch of a sample of the gradient (Charikar, Chen, Farach-Colton 2002).
 * Unlike a hash, it tells how far apart two gradients are, and so rounding from a real difference. */
#pragma once

#include "elastic/step/means.h"

enum {
    SKETCH_WORDS = FINGERPRINT_WORDS - 3,
    NO_FINGERPRINT = FINGERPRINTS
};

struct fingerprint {
    double one;    /* 1; in a mean, the micro-batch's fraction of the step's weight */
    double arrays; /* gradients that were not NULL */
    double loss;   /* 0 if the micro-batch has no loss */
    double sketch[SKETCH_WORDS];

    /* These counts do not travel. */
    unsigned n_nonzero; /* of the sampled elements */
    unsigned n_short;   /* of those: the last 8 bits of their float32 are zero */
};

/* The micro-batch that leaves a fingerprint. number: below FINGERPRINTS and below `microbatches`. */
uint32_t fingerprint_microbatch(uint64_t step, uint32_t microbatches, unsigned number);

/* The number of the micro-batch's fingerprint, or NO_FINGERPRINT. */
unsigned fingerprint_number(uint64_t step, uint32_t microbatches, uint32_t index);

/* Adds the samples of one slice to a fingerprint that began as zeros. Slices must come in their order. */
void fingerprint_add_slice(const struct layout *layout, const struct slice *slice, const void *data,
                           struct fingerprint *to);

/* Completes a fingerprint that is zeros, or has got slices. arrays: see elastic/step/local_sum.h. Returns
 * false if the fingerprint is not finite. */
bool fingerprint_take(const struct layout *layout, const void *const *arrays,
                      struct fingerprint *to);

/* Returns false if the step has no such fingerprint, as after a skipped micro-batch. Also sets the weight of the micro-batch. */
bool fingerprint_of_job(const struct means *means, unsigned number, struct fingerprint *to,
                        uint32_t *weight);

/* A backward pass in 16 bits, as under autocast, leaves most elements without their last bits. */
static inline bool fingerprint_has_16_bits(const struct fingerprint *fingerprint)
{
    return 4 * fingerprint->n_short > fingerprint->n_nonzero;
}

/* A size or a distance, of a loss and of a weighted gradient. */
struct extent {
    double loss;
    double gradient;
};

struct extent fingerprint_distance(const struct fingerprint *a, uint32_t a_weight,
                                   const struct fingerprint *b, uint32_t b_weight);
struct extent fingerprint_size(const struct fingerprint *fingerprint, uint32_t weight);

/* The larger value of each field. The second extent is multiplied by `factor`. */
struct extent extent_max(struct extent a, double factor, struct extent b);

struct gradient_difference {
    double distance; /* relative to the norm, or to the loss if that is more; 0: they are equal */
    bool has_same_loss; /* there is a loss, and it is equal */
};

struct gradient_difference fingerprint_difference(const struct fingerprint *a,
                                                  const struct fingerprint *b);

/* Returns true if a different order of additions in the kernels can explain the difference. */
bool difference_is_rounding(const struct layout *layout, struct gradient_difference difference);
