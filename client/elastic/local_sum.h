/* The exact sum of the micro-batches of an assignment, and its components: see "Partial sums" in fold/fold.h.
 *
 * The arrays of a micro-batch are one pointer for each array of the layout. NULL adds nothing. */
#pragma once

#include "elastic/layout.h"
#include "fold/pair_sum.h"

/* What an assignment's micro-batches weigh. */
struct assignment_weights {
    uint64_t all;
    uint64_t with_loss;
    uint32_t skipped; /* micro-batches with the weight 0 */
};

/* The pair sums of a chunk: all high halves, and then all low ones. It is a mapping of its own, so
 * that freeing it returns the memory to the system. */
struct pair_memory {
    float *data;   /* NULL: not allocated */
    uint64_t half; /* elements */
};

/* Memory that a push borrows. */
struct component_memory {
    struct pair_memory pairs;
    uint8_t *data; /* all other components */
    uint64_t used;
    uint64_t room;
};

void component_memory_free(struct component_memory *memory);

struct local_sum {
    const struct layout *layout;
    struct budget budget;
    struct pair_memory *pairs; /* for each chunk */
    struct slice_sum {
        struct pair_sum pair;
        uint64_t pair_offset; /* elements before the slice in each half of the pair memory */
        struct accumulator *accumulator; /* for what `pair` does not take; may be NULL */
        uint64_t contributions;          /* to the accumulator */
        bool has_rest;                   /* while the components are taken */
    } * slices;
    void *scratch;       /* for packed_encode() or the rounding of the largest slice */
    bool has_non_finite; /* a NaN or an infinity was added since local_sum_clear() */

    /* Which micro-batch is added next, for the random bits of the rounding. */
    uint64_t step;
    uint32_t microbatch;

    /* The components of one chunk. */
    gf_tensor *components;
    struct component_place {
        uint64_t offset;       /* in component_memory.data, if the component lies there */
        uint64_t packed_words; /* the shape of a packed component; else 0 */
    } * places;
    size_t n_components;
    size_t n_high_components; /* they come first */
    size_t capacity;
    uint64_t bytes;
};

/* All functions return false without memory. Call local_sum_free() in any case. */
bool local_sum_init(struct local_sum *sum, const struct layout *layout);
void local_sum_free(struct local_sum *sum);

/* Adds the slices of one chunk. weight: 1 to FOLD_WEIGHT_MAX. */
bool local_sum_add(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                   uint32_t weight);

/* Sets `components` to those of the chunk, whose sum is then empty. `memory` must be empty, and
 * becomes their owner. */
bool local_sum_take(struct local_sum *sum, uint32_t chunk, struct component_memory *memory);

/* Sets `components` to a copy of the chunk of one micro-batch, which is an assignment by itself. */
bool local_sum_copy(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    struct component_memory *memory);

/* Empties the memory of a push that has ended. Keeps its pairs if the chunk has none. */
void local_sum_recycle(struct local_sum *sum, uint32_t chunk, struct component_memory *memory);

void local_sum_clear(struct local_sum *sum);

/* Clears the sum, and frees its memory until the next addition. */
void local_sum_trim(struct local_sum *sum);

/* Returns the first array with a NaN or an infinity, and sets its element. n_arrays: there is none. */
size_t find_non_finite(const struct layout *layout, const void *const *arrays, uint64_t *element);
