#include "elastic/local_sum.h"

#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>

#include "fold/packed.h"
#include "lib/float_mode.h"

static void choose_kernels(void)
{
    fold_kernels_choose(NULL);
}

static enum dtype dtype_of(const struct layout *layout, const struct slice *slice)
{
    return (enum dtype)layout->arrays[slice->array].dtype;
}

/* -- Memory -- */

static bool pairs_allocate(struct pair_memory *pairs)
{
    if (pairs->data == NULL) {
        void *data = mmap(NULL, 2 * pairs->half * sizeof(float), PROT_READ | PROT_WRITE,
                          MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        pairs->data = data != MAP_FAILED ? data : NULL;
    }
    return pairs->data != NULL;
}

static void pairs_free(struct pair_memory *pairs)
{
    if (pairs->data != NULL)
        munmap(pairs->data, 2 * pairs->half * sizeof(float));
    pairs->data = NULL;
}

static void pairs_move(struct pair_memory *to, struct pair_memory *from)
{
    *to = *from;
    from->data = NULL;
}

void component_memory_free(struct component_memory *memory)
{
    pairs_free(&memory->pairs);
    free(memory->data);
    *memory = (struct component_memory){0};
}

void local_sum_recycle(struct local_sum *sum, uint32_t chunk, struct component_memory *memory)
{
    if (sum->pairs[chunk].data == NULL && memory->pairs.data != NULL)
        pairs_move(&sum->pairs[chunk], &memory->pairs);
    component_memory_free(memory);
}

bool local_sum_init(struct local_sum *sum, const struct layout *layout)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, choose_kernels);
    *sum = (struct local_sum){.layout = layout,
                              .pairs = calloc(layout->n_chunks, sizeof *sum->pairs),
                              .slices = calloc(layout->n_slices, sizeof *sum->slices)};
    budget_init(&sum->budget, UINT64_MAX / 2);
    if (sum->pairs == NULL || sum->slices == NULL)
        return false;
    uint64_t largest = 1;
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++)
        for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++) {
            largest = MAX(largest, layout->slices[i].elements);
            sum->slices[i].pair_offset = sum->pairs[chunk].half;
            if (pair_sum_supports(dtype_of(layout, &layout->slices[i])))
                sum->pairs[chunk].half += layout->slices[i].elements;
        }
    sum->scratch = malloc(2 * largest * sizeof(float));
    return sum->scratch != NULL;
}

void local_sum_trim(struct local_sum *sum)
{
    for (struct slice_sum *own = sum->slices; own < sum->slices + sum->layout->n_slices; own++) {
        accumulator_free(own->accumulator);
        own->accumulator = NULL;
    }
    local_sum_clear(sum);
    for (uint32_t chunk = 0; chunk < sum->layout->n_chunks; chunk++)
        pairs_free(&sum->pairs[chunk]);
}

void local_sum_free(struct local_sum *sum)
{
    if (sum->pairs != NULL && sum->slices != NULL)
        local_sum_trim(sum);
    free(sum->pairs);
    free(sum->slices);
    free(sum->components);
    free(sum->places);
    free(sum->scratch);
}

/* -- Adding -- */

static bool accumulate(struct local_sum *sum, size_t index, struct tensor tensor)
{
    const struct slice *slice = &sum->layout->slices[index];
    struct slice_sum *own = &sum->slices[index];
    const struct fold_rule rule = {.dtype = dtype_of(sum->layout, slice),
                                   .accumulation = ACCUMULATION_EXACT,
                                   .reduction = REDUCTION_MEAN};
    const struct terms terms = {.tensors = &tensor, .count = 1, .first = own->contributions++};
    sum->has_non_finite |=
        fold_find_non_finite(tensor.dtype, tensor.data, slice->elements) != FOLD_ALL_FINITE;
    if (own->accumulator == NULL)
        own->accumulator = accumulator_new(&rule, slice->elements, &sum->budget);
    if (own->accumulator == NULL)
        return false;
    return accumulator_add(own->accumulator, &terms, 0, fold_blocks(slice->elements));
}

static bool add_slice(struct local_sum *sum, struct pair_memory *pairs, size_t index,
                      const uint8_t *array, uint32_t weight)
{
    const struct slice *slice = &sum->layout->slices[index];
    struct slice_sum *own = &sum->slices[index];
    struct tensor tensor = {
        .data = array + slice->offset, .dtype = dtype_of(sum->layout, slice), .weight = weight};
    if (slice->rounding != ROUNDING_OFF) {
        const uint32_t key = rounding_key(sum->step, sum->microbatch, (uint32_t)slice->array);
        const uint32_t position = (uint32_t)(slice->offset / dtype_size(tensor.dtype));
        round_gradient(slice->rounding, &tensor, slice->elements, key + position, sum->scratch);
        tensor = (struct tensor){.data = sum->scratch, .dtype = DTYPE_F32, .weight = 1};
    }
    if (!pair_sum_supports(tensor.dtype) || pair_sum_is_full(&own->pair))
        return accumulate(sum, index, tensor);
    if (!pairs_allocate(pairs))
        return false;
    own->pair.high = pairs->data + own->pair_offset;
    own->pair.low = own->pair.high + pairs->half;
    own->pair.elements = slice->elements;
    void *rejected;
    bool has_memory = pair_sum_add(&own->pair, &tensor, &rejected);
    tensor.data = rejected;
    if (has_memory && rejected != NULL) /* the elements that two floats cannot add exactly */
        has_memory = accumulate(sum, index, tensor);
    free(rejected);
    return has_memory;
}

bool local_sum_add(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                   uint32_t weight)
{
    const struct layout *layout = sum->layout;
    const float_mode mode = float_mode_reset();
    bool has_memory = true;
    for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++)
        if (has_memory && arrays[layout->slices[i].array] != NULL)
            has_memory =
                add_slice(sum, &sum->pairs[chunk], i, arrays[layout->slices[i].array], weight);
    float_mode_set(mode);
    return has_memory;
}

static void clear_slices(struct local_sum *sum, size_t begin, size_t end)
{
    for (struct slice_sum *own = sum->slices + begin; own < sum->slices + end; own++) {
        if (own->pair.contributions > 0) { /* such a slice seldom needs its accumulator again */
            accumulator_free(own->accumulator);
            own->accumulator = NULL;
        }
        pair_sum_clear(&own->pair);
        if (own->contributions > 0 && own->accumulator != NULL)
            accumulator_clear(own->accumulator);
        own->contributions = 0;
    }
}

void local_sum_clear(struct local_sum *sum)
{
    clear_slices(sum, 0, sum->layout->n_slices);
    sum->has_non_finite = false;
}

/* -- Components -- */

static bool reserve_component(struct local_sum *sum)
{
    if (sum->n_components < sum->capacity)
        return true;
    const size_t capacity = 2 * sum->capacity + 16;
    gf_tensor *components = realloc(sum->components, capacity * sizeof *components);
    if (components == NULL)
        return false;
    sum->components = components;
    struct component_place *places = realloc(sum->places, capacity * sizeof *places);
    if (places == NULL)
        return false;
    sum->places = places;
    sum->capacity = capacity;
    return true;
}

/* data: NULL if end_components() sets it */
static bool list_component(struct local_sum *sum, size_t index, enum dtype dtype, const void *data)
{
    if (!reserve_component(sum))
        return false;
    sum->places[sum->n_components] = (struct component_place){0};
    gf_tensor *component = &sum->components[sum->n_components++];
    *component = layout_tensor(sum->layout, index);
    component->dtype = (gf_dtype)dtype;
    component->data = data;
    sum->bytes += sum->layout->slices[index].elements * dtype_size(dtype);
    return true;
}

/* Returns the memory for a further component of the slice, valid until the next call.
 * Returns NULL if the allocation fails. */
static void *append_component(struct local_sum *sum, size_t index, enum dtype dtype,
                              struct component_memory *memory)
{
    const uint64_t offset = roundup(memory->used, dtype_size(dtype));
    const uint64_t end = offset + sum->layout->slices[index].elements * dtype_size(dtype);
    if (end > memory->room) {
        uint8_t *data = realloc(memory->data, end + end / 4);
        if (data == NULL)
            return NULL;
        memory->data = data;
        memory->room = end + end / 4;
    }
    if (!list_component(sum, index, dtype, NULL))
        return NULL;
    sum->places[sum->n_components - 1].offset = offset;
    memory->used = end;
    return memory->data + offset;
}

static void begin_components(struct local_sum *sum)
{
    sum->n_components = sum->n_high_components = sum->bytes = 0;
}

static void end_components(struct local_sum *sum, uint32_t chunk, struct component_memory *memory)
{
    pairs_move(&memory->pairs, &sum->pairs[chunk]);
    for (size_t i = 0; i < sum->n_components; i++) {
        gf_tensor *component = &sum->components[i];
        if (component->data == NULL)
            component->data = memory->data + sum->places[i].offset;
        if (sum->places[i].packed_words > 0)
            *component = (gf_tensor){component->node, GF_I32, &sum->places[i].packed_words, 1,
                                     component->data};
    }
}

/* Returns the bytes that are saved. */
static uint64_t pack_last_component(struct local_sum *sum, float *data, uint64_t elements)
{
    const uint32_t words = packed_encode(data, elements, sum->scratch);
    const uint64_t saved = words > 0 ? (elements - words) * sizeof *data : 0;
    sum->places[sum->n_components - 1].packed_words = words;
    sum->bytes -= saved;
    return saved;
}

/* Takes the component at this position from the slice's pair sum, if it has one.
 * rank: 0 is the high part, 1 is the low part, and the spills follow. */
static bool take_from_pair(struct local_sum *sum, size_t index, unsigned rank,
                           struct component_memory *memory)
{
    struct pair_sum *pair = &sum->slices[index].pair;
    if (rank == 0 && pair->contributions > 0)
        return list_component(sum, index, DTYPE_F32, pair->high);
    if (rank == 1 && pair->contributions > 0 && pair_sum_normalize(pair)) {
        if (!list_component(sum, index, DTYPE_F32, pair->low))
            return false;
        pack_last_component(sum, pair->low, pair->elements);
        return true;
    }
    if (pair->n_spills == 0)
        return true;
    float *component = append_component(sum, index, DTYPE_F32, memory);
    if (component == NULL)
        return false;
    pair_sum_take_spills(pair, component);
    memory->used -= pack_last_component(sum, component, pair->elements);
    return true;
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
    size_t before = SIZE_MAX;
    for (unsigned rank = 0; before != sum->n_components; rank++) {
        before = sum->n_components;
        for (size_t i = begin; i < end; i++) {
            if (!take_from_pair(sum, i, rank, memory))
                return false;
            if (!sum->slices[i].has_rest)
                continue;
            if (!take_component(sum, i, false, memory))
                return false;
        }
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
    end_components(sum, chunk, memory);
    clear_slices(sum, begin, end);
    return has_memory;
}

/* Like append_component(), in the slice's own dtype. Uses the idle memory of its pair sum. */
static void *append_copy(struct local_sum *sum, struct pair_memory *pairs, size_t index,
                         struct component_memory *memory)
{
    const enum dtype dtype = dtype_of(sum->layout, &sum->layout->slices[index]);
    if (!pair_sum_supports(dtype))
        return append_component(sum, index, dtype, memory);
    if (!pairs_allocate(pairs))
        return NULL;
    float *component = pairs->data + sum->slices[index].pair_offset;
    if (!list_component(sum, index, dtype, component))
        return NULL;
    return component;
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
        void *component = append_copy(sum, &sum->pairs[chunk], i, memory);
        if (component == NULL)
            return false;
        memcpy(component, (const uint8_t *)arrays[slice->array] + slice->offset, slice->bytes);
    }
    end_components(sum, chunk, memory);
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
