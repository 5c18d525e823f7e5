/* The exact sum of the micro-batches of an assignment, and its components: see "Partial sums" in fold/fold.h.
 *
 * The arrays of a micro-batch are one pointer for each array of the layout. NULL adds nothing. */
#pragma once

#include "elastic/layout.h"
#include "fold/fold.h"

/* What an assignment's micro-batches weigh. */
struct assignment_weights {
    uint64_t all;
    uint64_t with_loss;
    uint32_t skipped; /* micro-batches with the weight 0 */
};

/* Memory that a push borrows. It is kept for later pushes. */
struct component_memory {
    uint8_t *data;
    uint64_t room;
};

struct local_sum {
    const struct layout *layout;
    struct budget budget;
    struct slice_sum {
        struct accumulator *accumulator; /* NULL: the slice has never needed one */
        uint64_t contributions;
        bool has_rest; /* while the components are taken */
    } * slices;

    /* The components of one chunk. */
    gf_tensor *components;
    uint64_t *offsets; /* where each component lies in its memory */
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

/* Sets `components` to those of the chunk, whose sum is then empty. */
bool local_sum_take(struct local_sum *sum, uint32_t chunk, struct component_memory *memory);

/* Sets `components` to a copy of the chunk of one micro-batch, which is an assignment by itself. */
bool local_sum_copy(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    struct component_memory *memory);

void local_sum_clear(struct local_sum *sum);

/* Returns the first array with a NaN or an infinity, and sets its element. n_arrays: there is none. */
size_t find_non_finite(const struct layout *layout, const void *const *arrays, uint64_t *element);
