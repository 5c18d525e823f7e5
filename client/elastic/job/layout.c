#include "elastic/job/layout.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "base/settings.h"
#include "fold/fold.h"
#include "lib/cut.h"

enum {
    NODES_MAX = 1 << 16,
    CUTS_MAX = 1 << 14, /* more slices would make the lists of a step long */
    SLICE_ELEMENTS_MIN = 4 * FOLD_BLOCK,
    SLICE_ELEMENTS = 16 * FOLD_BLOCK,
    /* With so many chunks, the last sums come down soon after the last push has gone up. */
    USUAL_CHUNKS = 32,
    CHUNKS_MAX = 500,
    CHUNK_BYTES_MIN = 32 << 10, /* smaller pushes cost more than their overlap saves */
    CHUNK_BYTES = 2 << 20       /* a slow sender holds one chunk of the server's memory */
};

static uint64_t bytes_of(const gf_array *array)
{
    uint64_t bytes = 0;
    array_bytes(array, &bytes);
    return bytes;
}

static uint64_t elements_of(const gf_array *array)
{
    return bytes_of(array) / dtype_size((enum dtype)array->dtype);
}

/* An empty typestr packs no data. */
static bool keep_arrays(struct loop_job *job, struct layout *layout, const gf_array *gradients)
{
    static const uint64_t fingerprint_shape[] = {FINGERPRINT_WORDS},
                          metrics_shape[] = {METRICS_WORDS};
    gf_array *arrays = layout->arrays;
    gf_error error;
    for (size_t i = 0; i < layout->n_gradients; i++) {
        const gf_array *given = &gradients[i];
        arrays[i] = (gf_array){
            .name = given->name, .shape = given->shape, .ndim = given->ndim, .typestr = ""};
    }
    if (packed_state_copy(&layout->names, &(gf_state){arrays, layout->n_gradients, NULL}, &error) !=
        GF_OK)
        return loop_fail_with(job, &error);
    layout->hash = layout->names.hash;
    for (size_t i = 0; i < layout->n_gradients; i++) {
        arrays[i] = layout->names.state.arrays[i];
        arrays[i].dtype = gradients[i].dtype;
        layout->hash = xxh3(&layout->hash, sizeof layout->hash, (uint64_t)arrays[i].dtype);
    }
    arrays[layout_loss(layout)] = (gf_array){.name = "loss", .dtype = GF_F64};
    arrays[layout_presence(layout)] = (gf_array){.name = "presence", .dtype = GF_F64};
    for (unsigned i = 0; i < FINGERPRINTS; i++)
        arrays[layout_fingerprint(layout, i)] = (gf_array){
            .name = "fingerprint", .dtype = GF_F64, .shape = fingerprint_shape, .ndim = 1};
    for (size_t i = layout_metrics(layout, 0); i < layout->n_arrays; i++)
        arrays[i] =
            (gf_array){.name = "metrics", .dtype = GF_F64, .shape = metrics_shape, .ndim = 1};
    for (size_t i = 0; i < layout->n_arrays; i++)
        layout->offsets[i + 1] = layout->offsets[i] + roundup(bytes_of(&arrays[i]), sizeof(double));
    return true;
}

static uint64_t slice_elements(const struct layout *layout)
{
    const uint64_t cuts = MIN(NODES_MAX - layout->n_arrays + 1, CUTS_MAX);
    uint64_t total = 0;
    for (size_t i = 0; i < layout->n_arrays; i++)
        total += elements_of(&layout->arrays[i]);
    const uint64_t usual = MIN(MAX(total / USUAL_CHUNKS, SLICE_ELEMENTS_MIN), SLICE_ELEMENTS);
    return roundup(MAX(usual, total / cuts + 1), (uint64_t)FOLD_BLOCK);
}

static bool cut_slices(struct layout *layout)
{
    const uint64_t most = slice_elements(layout);
    size_t n = 0;
    for (size_t i = 0; i < layout->n_arrays; i++)
        n += howmany(elements_of(&layout->arrays[i]), most);
    layout->slices = calloc(n + 1, sizeof *layout->slices);
    if (layout->slices == NULL)
        return false;
    for (struct cut rest = {0}; rest.array < layout->n_arrays;) {
        const gf_array *array = &layout->arrays[rest.array];
        const uint64_t size = dtype_size((enum dtype)array->dtype);
        const struct cut cut = cut_next(&rest, elements_of(array), most);
        if (cut.elements > 0)
            layout->slices[layout->n_slices++] = (struct slice){
                cut.array, cut.first * size, cut.elements, cut.elements * size, ROUNDING_OFF};
    }
    return true;
}

/* The loss, the fingerprints and the metrics are appended to the last chunk. */
static bool cut_chunks(struct layout *layout)
{
    const uint64_t total = layout->offsets[layout->n_arrays];
    const uint64_t full =
        MAX(MAX(MIN(total / USUAL_CHUNKS, CHUNK_BYTES), CHUNK_BYTES_MIN), total / CHUNKS_MAX + 1);
    uint64_t bytes = 0;
    layout->chunk_begins = calloc(CHUNKS_MAX + 2, sizeof *layout->chunk_begins);
    if (layout->chunk_begins == NULL)
        return false;
    for (uint32_t i = 0; i < layout->n_slices; i++) {
        if (bytes >= full && layout->slices[i].array < layout->n_gradients) {
            layout->chunk_begins[++layout->n_chunks] = i;
            bytes = 0;
        }
        bytes += layout->slices[i].bytes;
    }
    layout->chunk_begins[++layout->n_chunks] = (uint32_t)layout->n_slices;
    return true;
}

bool layout_init(struct loop_job *job, struct layout *layout, const gf_array *gradients, size_t n,
                 uint32_t metric_rows)
{
    *layout = (struct layout){.n_gradients = n, .n_arrays = n + 2 + FINGERPRINTS + metric_rows};
    if (layout->n_arrays > NODES_MAX)
        return loop_fail(job, GF_RESOURCE_EXHAUSTED,
                         "cannot begin an elastic loop with %zu gradients: the limit is %zu", n,
                         NODES_MAX - (layout->n_arrays - n));
    layout->arrays = calloc(layout->n_arrays, sizeof *layout->arrays);
    layout->offsets = calloc(layout->n_arrays + 1, sizeof *layout->offsets);
    if (layout->arrays == NULL || layout->offsets == NULL)
        return loop_fail_for_memory(job);
    if (!keep_arrays(job, layout, gradients))
        return false;
    if (!cut_slices(layout))
        return loop_fail_for_memory(job);
    if (!cut_chunks(layout))
        return loop_fail_for_memory(job);
    return true;
}

static bool choose_rounding(struct loop_job *job, gf_rounding given, enum rounding *chosen)
{
    *chosen = given == GF_ROUNDING_OFF ? ROUNDING_OFF : (enum rounding)given;
    if (given == 0)
        *chosen = (enum rounding)setting_number(SETTING_ROUNDING, ROUNDING_OFF);
    if (*chosen <= ROUNDING_FINE)
        return true;
    return loop_fail(job, GF_INVALID_ARGUMENT,
                     "cannot begin an elastic loop: rounding must be off, coarse or fine");
}

bool layout_set_rounding(struct loop_job *job, struct layout *layout, const gf_loop_args *args)
{
    uint64_t rounded_bytes = 0, all_bytes = 0;
    _Static_assert(FOLD_BLOCK % ROUNDING_BLOCK == 0, "no block of the rounding is cut");
    if (!choose_rounding(job, args->rounding, &layout->rounding))
        return false;
    if (layout->rounding == ROUNDING_OFF)
        return true;
    for (struct slice *slice = layout->slices; slice->array < layout->n_gradients; slice++) {
        const gf_array *array = &layout->arrays[slice->array];
        all_bytes += slice->bytes;
        /* Vectors are a small part of the bytes, and are often statistics that must be exact. */
        const bool may_round =
            args->may_round != NULL ? args->may_round[slice->array] : array->ndim >= 2;
        if (may_round && (array->dtype == GF_F32 || array->dtype == GF_BF16)) {
            slice->rounding = layout->rounding;
            layout->rounds_a_slice = true;
            layout->hash = xxh3(&layout->hash, sizeof layout->hash, slice->array);
            rounded_bytes += slice->bytes;
        } else if (!dtype_is_float((enum dtype)array->dtype)) {
            rounded_bytes += slice->bytes; /* the program has rounded them, as local steps do */
        }
    }
    if (2 * rounded_bytes < all_bytes)
        loop_log(job, true,
                 "rounding applies to less than half of the gradients' bytes. It needs float32 or "
                 "bfloat16, and by default two or more dimensions");
    return true;
}

void layout_free(struct layout *layout)
{
    free(layout->arrays);
    free(layout->offsets);
    free(layout->slices);
    free(layout->chunk_begins);
    packed_state_free(&layout->names);
}

size_t layout_first_slice(const struct layout *layout, size_t array)
{
    size_t low = 0, high = layout->n_slices;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (layout->slices[middle].array < array)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

gf_tensor layout_tensor(const struct layout *layout, size_t index)
{
    const struct slice *slice = &layout->slices[index];
    const gf_array *array = &layout->arrays[slice->array];
    if (slice->bytes == bytes_of(array))
        return (gf_tensor){index, array->dtype, array->shape, array->ndim, NULL};
    return (gf_tensor){index, array->dtype, &slice->elements, 1, NULL};
}
