#include "elastic/local_sum.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "lib/float_mode.h"

static void choose_kernels(void)
{
    fold_kernels_choose(NULL);
}

bool local_sum_init(struct local_sum *sum, const struct layout *layout)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, choose_kernels);
    *sum = (struct local_sum){.layout = layout,
                              .slices = calloc(layout->n_slices, sizeof *sum->slices)};
    budget_init(&sum->budget, UINT64_MAX / 2);
    return sum->slices != NULL;
}

void local_sum_free(struct local_sum *sum)
{
    for (size_t i = 0; sum->slices != NULL && i < sum->layout->n_slices; i++)
        accumulator_free(sum->slices[i].accumulator);
    free(sum->slices);
    free(sum->components);
    free(sum->offsets);
}

static enum dtype dtype_of(const struct layout *layout, const struct slice *slice)
{
    return (enum dtype)layout->arrays[slice->array].dtype;
}

/* -- Adding -- */

static bool add_slice(struct local_sum *sum, size_t index, const uint8_t *array, uint32_t weight)
{
    const struct slice *slice = &sum->layout->slices[index];
    struct slice_sum *own = &sum->slices[index];
    const struct fold_rule rule = {.dtype = dtype_of(sum->layout, slice),
                                   .accumulation = ACCUMULATION_EXACT,
                                   .reduction = REDUCTION_MEAN};
    const struct tensor tensor = {array + slice->offset, rule.dtype, weight};
    const struct terms terms = {.tensors = &tensor, .count = 1, .first = own->contributions++};
    if (own->accumulator == NULL)
        own->accumulator = accumulator_new(&rule, slice->elements, &sum->budget);
    return own->accumulator != NULL &&
           accumulator_add(own->accumulator, &terms, 0, fold_blocks(slice->elements));
}

bool local_sum_add(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                   uint32_t weight)
{
    const struct layout *layout = sum->layout;
    const float_mode mode = float_mode_reset();
    bool has_memory = true;
    for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++)
        if (has_memory && arrays[layout->slices[i].array] != NULL)
            has_memory = add_slice(sum, i, arrays[layout->slices[i].array], weight);
    float_mode_set(mode);
    return has_memory;
}

static void clear_slices(struct local_sum *sum, size_t begin, size_t end)
{
    for (struct slice_sum *own = sum->slices + begin; own < sum->slices + end; own++) {
        if (own->contributions > 0 && own->accumulator != NULL)
            accumulator_clear(own->accumulator);
        own->contributions = 0;
    }
}

void local_sum_clear(struct local_sum *sum)
{
    clear_slices(sum, 0, sum->layout->n_slices);
}

/* -- Components -- */

static bool reserve_component(struct local_sum *sum)
{
    if (sum->n_components < sum->capacity)
        return true;
    const size_t capacity = 2 * sum->capacity + 16;
    gf_tensor *components = realloc(sum->components, capacity * sizeof *components);
    sum->components = components != NULL ? components : sum->components;
    uint64_t *offsets = realloc(sum->offsets, capacity * sizeof *offsets);
    sum->offsets = offsets != NULL ? offsets : sum->offsets;
    if (components != NULL && offsets != NULL)
        sum->capacity = capacity;
    return components != NULL && offsets != NULL;
}

/* Returns the memory for a further component of the slice, until the next call. NULL: there is none. */
static void *append_component(struct local_sum *sum, size_t index, enum dtype dtype,
                              struct component_memory *memory)
{
    const uint64_t offset = roundup(sum->bytes, dtype_size(dtype));
    const uint64_t end = offset + sum->layout->slices[index].elements * dtype_size(dtype);
    if (end > memory->room) {
        uint8_t *data = realloc(memory->data, end + end / 4);
        if (data == NULL)
            return NULL;
        *memory = (struct component_memory){data, end + end / 4};
    }
    if (!reserve_component(sum))
        return NULL;
    sum->components[sum->n_components] = layout_tensor(sum->layout, index);
    sum->components[sum->n_components].dtype = (gf_dtype)dtype;
    sum->offsets[sum->n_components++] = offset;
    sum->bytes = end;
    return memory->data + offset;
}

static void begin_components(struct local_sum *sum)
{
    sum->n_components = sum->n_high_components = sum->bytes = 0;
}

static void end_components(struct local_sum *sum, const struct component_memory *memory)
{
    for (size_t i = 0; i < sum->n_components; i++)
        sum->components[i].data = memory->data + sum->offsets[i];
}

static bool take_component(struct local_sum *sum, size_t index, bool is_high,
                           struct component_memory *memory)
{
    const enum dtype dtype = fold_term_dtype(dtype_of(sum->layout, &sum->layout->slices[index]));
    void *component = append_component(sum, index, dtype, memory);
    if (component != NULL)
        sum->slices[index].has_rest =
            accumulator_take(sum->slices[index].accumulator, is_high, component);
    return component != NULL;
}

/* The first components of all slices come before the second ones, which compress in another way. */
static bool take_components(struct local_sum *sum, size_t begin, size_t end,
                            struct component_memory *memory)
{
    for (size_t i = begin; i < end; i++) {
        struct slice_sum *own = &sum->slices[i];
        while (own->contributions > 0 && accumulator_is_large(own->accumulator))
            if (!take_component(sum, i, true, memory))
                return false;
        own->has_rest = own->contributions > 0;
    }
    sum->n_high_components = sum->n_components;
    for (size_t before = SIZE_MAX; before != sum->n_components;) {
        before = sum->n_components;
        for (size_t i = begin; i < end; i++)
            if (sum->slices[i].has_rest && !take_component(sum, i, false, memory))
                return false;
    }
    return true;
}

bool local_sum_take(struct local_sum *sum, uint32_t chunk, struct component_memory *memory)
{
    const size_t begin = sum->layout->chunk_begins[chunk],
                 end = sum->layout->chunk_begins[chunk + 1];
    const float_mode mode = float_mode_reset();
    begin_components(sum);
    const bool has_memory = take_components(sum, begin, end, memory);
    float_mode_set(mode);
    end_components(sum, memory);
    clear_slices(sum, begin, end);
    return has_memory;
}

bool local_sum_copy(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    struct component_memory *memory)
{
    const struct layout *layout = sum->layout;
    begin_components(sum);
    for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++) {
        const struct slice *slice = &layout->slices[i];
        if (arrays[slice->array] == NULL)
            continue;
        void *component = append_component(sum, i, dtype_of(layout, slice), memory);
        if (component == NULL)
            return false;
        memcpy(component, (const uint8_t *)arrays[slice->array] + slice->offset, slice->bytes);
    }
    end_components(sum, memory);
    return true;
}

size_t find_non_finite(const struct layout *layout, const void *const *arrays, uint64_t *element)
{
    for (const struct slice *s = layout->slices; s < layout->slices + layout->n_slices; s++) {
        const enum dtype dtype = dtype_of(layout, s);
        const uint8_t *array = arrays[s->array];
        const int64_t found = array == NULL
                                  ? FOLD_ALL_FINITE
                                  : fold_find_non_finite(dtype, array + s->offset, s->elements);
        if (found != FOLD_ALL_FINITE) {
            *element = s->offset / dtype_size(dtype) + (uint64_t)found;
            return s->array;
        }
    }
    return layout->n_arrays;
}
