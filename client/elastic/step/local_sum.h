/* The exact sum of the micro-batches of an assignment, and its components: see "Partial sums" in fold/fold.h.
 *
 * The arrays of a micro-batch are one pointer for each array of the layout. NULL adds nothing. */
#pragma once

#include "elastic/job/layout.h"
#include "fold/pair_sum.h"

/* What an assignment's micro-batches weigh. */
struct assignment_weights {
    uint64_t all;
    uint64_t with_loss;
    uint32_t skipped;    /* micro-batches with the weight 0 */
    uint32_t loss_terms; /* see gf_loop_args; 0: unknown */
};

enum {
    SHARED_BLOCKS_MAX = 8
};

/* Memory of a server for the sums of one chunk: see elastic/step/shared_sums.h. A block has the pair sums,
 * and then room for the other components. The masks have a bit for each block. */
struct shared_blocks {
    uint8_t *data; /* NULL: the chunk has none */
    unsigned n;
    uint64_t block_bytes;
    unsigned in_use; /* mask: a sum or an upload has the block */
    unsigned lent;   /* mask: the block was pushed, and the server may still fold it */
};

/* The pair sums of a chunk: all high halves, and then all low ones. Unless it is a shared block, it is
 * a mapping of its own, so that freeing it returns the memory to the system. */
struct pair_memory {
    float *data;                  /* NULL: not allocated */
    uint64_t half;                /* elements */
    struct shared_blocks *blocks; /* of which `data` is one; NULL: the memory is not shared */
    unsigned block_bit;           /* in their masks */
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
    struct pair_memory *pairs;    /* for each chunk */
    struct shared_blocks *shared; /* for each chunk */
    struct slice_sum {
        struct pair_sum pair;
        uint64_t pair_offset; /* elements before the slice in each half of the pair memory */
        struct accumulator *accumulator; /* for what `pair` does not take; may be NULL */
        uint64_t contributions;          /* to the accumulator */
        bool is_copy;                    /* the pair memory has the slice of one micro-batch */
        /* While the components are taken. */
        bool has_low;       /* the pair sum has a second component */
        uint32_t low_words; /* the size of that component if it is packed; else 0 */
        bool has_rest;      /* the accumulator has a further component */
    } * slices;
    void *scratch;       /* for packed_encode() or the rounding of the largest slice */
    bool is_single;      /* the worker has memory for one sum only */
    bool may_lend;       /* the next push may lend its block; else the server copies it */
    bool has_non_finite; /* a NaN or an infinity was added since local_sum_clear() */
    bool
        is_out_of_range; /* since then, local_sum_read() has met a sum that its integers cannot hold */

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
    bool is_lent;             /* their memory is a shared block, which stays unchanged */
    size_t capacity;
    uint64_t bytes;
};

/* All functions return false without memory. Call local_sum_free() in any case. */
bool local_sum_init(struct local_sum *sum, const struct layout *layout);
void local_sum_free(struct local_sum *sum);

/* Adds the slices of one chunk. weight: 1 to FOLD_WEIGHT_MAX. */
bool local_sum_add(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                   uint32_t weight);

/* Adds one slice of the chunk. data: of the slice, not of its array */
bool local_sum_add_slice(struct local_sum *sum, uint32_t chunk, size_t slice, const void *data,
                         uint32_t weight);

/* Adds the last micro-batch, and sets `components` to those of the chunk, whose sum is then empty.
 * `memory` must be empty, and becomes their owner. */
bool local_sum_take(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    uint32_t weight, struct component_memory *memory);

/* Where the means of a whole step go, and how they are made. */
struct mean_target {
    gf_gradient *slices; /* gets the data, the contributions and the weight of each slice */
    enum reduction reduction;
    struct assignment_weights weights;
};

/* Adds the last micro-batch of a whole step, and writes the means of the chunk, with the bits that a
 * server would give. The chunk's sum is then empty. */
bool local_sum_read(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    uint32_t weight, const struct mean_target *target);

/* Copies a slice ahead of local_sum_copy(). */
bool local_sum_copy_slice(struct local_sum *sum, uint32_t chunk, size_t slice, const void *data);

/* Sets `components` to a copy of the chunk of one micro-batch, which is an assignment by itself. */
bool local_sum_copy(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    struct component_memory *memory);

/* Empties the memory of a push that has ended. Keeps its pairs if the chunk has none. */
void local_sum_recycle(struct local_sum *sum, uint32_t chunk, struct component_memory *memory);

void local_sum_clear(struct local_sum *sum);

/* Lets an empty chunk use n blocks of its `block_bytes` at `data`. NULL: no longer. No upload may
 * have a block of the chunk. */
void local_sum_share(struct local_sum *sum, uint32_t chunk, uint8_t *data, unsigned n);

/* Clears the sum, and frees its memory until the next addition. */
void local_sum_trim(struct local_sum *sum);
