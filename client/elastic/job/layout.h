/* How the arrays of a micro-batch become the nodes and the chunks of a job.
 *
 * A large array is cut into *slices*, and each slice is a node. A *chunk* is a run of slices that
 * travels as one push. The layout follows from the gradients alone, so all workers have the same. */
#pragma once

#include "elastic/job/loop_job.h"
#include "elastic/job/packed_state.h"
#include "fold/rounding.h"

enum {
    FINGERPRINTS = 3, /* micro-batches of a step that leave one: see elastic/step/fingerprints.h */
    FINGERPRINT_WORDS = 35,
    METRICS_WORDS = 1024 /* see elastic/step/metrics.h */
};

struct slice {
    size_t array;
    uint64_t offset; /* bytes of the array before the slice */
    uint64_t elements;
    uint64_t bytes;
    enum rounding rounding;
};

struct layout {
    gf_array *arrays; /* the gradients, and then those of the functions below; without data */
    size_t n_gradients;
    size_t n_checked; /* the first gradients: see gf_loop_args.n_unchecked */
    size_t n_arrays;
    /* Where each array begins in memory that has them all, and then the size of that memory. */
    uint64_t *offsets;
    struct slice *slices; /* an empty array has none */
    size_t n_slices;
    uint32_t *chunk_begins; /* the first slice of each chunk, and then n_slices */
    uint32_t n_chunks;
    enum rounding rounding;    /* the job's setting */
    bool rounds_a_slice;       /* false also with that setting, if no gradient may be rounded */
    uint64_t hash;             /* of the names, dtypes and shapes of the gradients */
    struct packed_state names; /* owns the names and shapes */
};

/* gradients: valid arrays with dtypes; they are copied. Call layout_free() in any case. */
bool layout_init(struct loop_job *job, struct layout *layout, const gf_array *gradients, size_t n,
                 uint32_t metric_rows);
void layout_free(struct layout *layout);

/* Marks the slices that are rounded, and adds them to the hash. */
bool layout_set_rounding(struct loop_job *job, struct layout *layout, const gf_loop_args *args);

static inline uint64_t layout_gradient_bytes(const struct layout *layout)
{
    return layout->offsets[layout->n_gradients];
}

static inline size_t layout_loss(const struct layout *layout)
{
    return layout->n_gradients;
}

/* Each micro-batch gives 1 for this array. So it tells whether any had a weight above 0. */
static inline size_t layout_presence(const struct layout *layout)
{
    return layout->n_gradients + 1;
}

static inline size_t layout_fingerprint(const struct layout *layout, unsigned number)
{
    return layout->n_gradients + 2 + number;
}

/* There is one such array for each micro-batch, or none. */
static inline size_t layout_metrics(const struct layout *layout, uint32_t microbatch)
{
    return layout_fingerprint(layout, FINGERPRINTS) + microbatch;
}

/* The first slice of this array or of a later one; n_slices: there is none. */
size_t layout_first_slice(const struct layout *layout, size_t array);

/* The node of a slice, as a tensor without data. */
gf_tensor layout_tensor(const struct layout *layout, size_t slice);
