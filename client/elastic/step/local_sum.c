#include "elastic/step/local_sum.h"

#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>

#include "fold/packed.h"
#include "lib/float_mode.h"

enum {
    PAGE_BYTES = 4096,
    /* A shared block has so much room for spills, of the bytes of its pair sums. With more spills,
     * the push uses the socket. */
    SPILL_ROOM_DIVISOR = 8
};

static void choose_kernels(void)
{
    fold_kernels_choose(NULL);
}

static enum dtype dtype_of(const struct layout *layout, const struct slice *slice)
{
    return (enum dtype)layout->arrays[slice->array].dtype;
}

/* -- Memory -- */

static uint64_t pairs_bytes(const struct pair_memory *pairs)
{
    return 2 * pairs->half * sizeof(float);
}

static void pairs_take_shared_block(struct pair_memory *pairs, struct shared_blocks *blocks)
{
    for (unsigned i = 0; i < blocks->n && pairs->data == NULL; i++) {
        if (((blocks->in_use | blocks->lent) >> i & 1) != 0)
            continue;
        pairs->data = (void *)(blocks->data + i * blocks->block_bytes);
        pairs->blocks = blocks;
        pairs->block_bit = 1U << i;
        blocks->in_use |= pairs->block_bit;
    }
}

static bool pairs_allocate(struct local_sum *sum, uint32_t chunk)
{
    struct pair_memory *pairs = &sum->pairs[chunk];
    pairs_take_shared_block(pairs, &sum->shared[chunk]);
    if (pairs->data == NULL) {
        void *data = mmap(NULL, pairs_bytes(pairs), PROT_READ | PROT_WRITE,
                          MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        pairs->data = data != MAP_FAILED ? data : NULL;
    }
    return pairs->data != NULL;
}

static void pairs_free(struct pair_memory *pairs)
{
    if (pairs->blocks != NULL)
        pairs->blocks->in_use &= ~pairs->block_bit;
    else if (pairs->data != NULL)
        munmap(pairs->data, pairs_bytes(pairs));
    *pairs = (struct pair_memory){.half = pairs->half};
}

static void pairs_move(struct pair_memory *to, struct pair_memory *from)
{
    *to = *from;
    *from = (struct pair_memory){.half = from->half};
}

void component_memory_free(struct component_memory *memory)
{
    pairs_free(&memory->pairs);
    free(memory->data);
    *memory = (struct component_memory){0};
}

void local_sum_recycle(struct local_sum *sum, uint32_t chunk, struct component_memory *memory)
{
    const bool chunk_needs_pairs = sum->pairs[chunk].data == NULL && sum->shared[chunk].n == 0;
    if (chunk_needs_pairs && memory->pairs.data != NULL)
        pairs_move(&sum->pairs[chunk], &memory->pairs);
    component_memory_free(memory);
}

void local_sum_share(struct local_sum *sum, uint32_t chunk, uint8_t *data, unsigned n)
{
    struct shared_blocks *blocks = &sum->shared[chunk];
    if (data != NULL || sum->pairs[chunk].blocks != NULL)
        pairs_free(&sum->pairs[chunk]);
    *blocks = (struct shared_blocks){
        .data = data, .n = data != NULL ? n : 0, .block_bytes = blocks->block_bytes};
}

/* Places the slices in the chunk's memory. Those without a pair sum usually have two components.
 * Their place in the pair memory is touched only by the copy of a single micro-batch. */
static void plan_chunk(struct local_sum *sum, uint32_t chunk)
{
    const struct layout *layout = sum->layout;
    struct pair_memory *pairs = &sum->pairs[chunk];
    uint64_t other_bytes = 0;
    for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++) {
        const enum dtype dtype = dtype_of(layout, &layout->slices[i]);
        if (pair_sum_supports(dtype)) {
            sum->slices[i].pair_offset = pairs->half;
            pairs->half += layout->slices[i].elements;
            continue;
        }
        pairs->half = roundup(pairs->half, UINT64_C(2)); /* a value may have 8 bytes */
        sum->slices[i].pair_offset = pairs->half;
        pairs->half += howmany(layout->slices[i].bytes, sizeof(float));
        other_bytes += 2 * layout->slices[i].elements * dtype_size(fold_term_dtype(dtype));
    }
    const uint64_t bytes =
        pairs_bytes(pairs) + pairs_bytes(pairs) / SPILL_ROOM_DIVISOR + other_bytes;
    sum->shared[chunk].block_bytes = roundup(bytes + 1, (uint64_t)PAGE_BYTES);
}

bool local_sum_init(struct local_sum *sum, const struct layout *layout)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, choose_kernels);
    *sum = (struct local_sum){.layout = layout,
                              .pairs = calloc(layout->n_chunks, sizeof *sum->pairs),
                              .shared = calloc(layout->n_chunks, sizeof *sum->shared),
                              .slices = calloc(layout->n_slices, sizeof *sum->slices)};
    budget_init(&sum->budget, UINT64_MAX / 2);
    if (sum->pairs == NULL || sum->shared == NULL || sum->slices == NULL)
        return false;
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++)
        plan_chunk(sum, chunk);
    uint64_t largest = 1;
    for (size_t i = 0; i < layout->n_slices; i++)
        largest = MAX(largest, layout->slices[i].elements);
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
    free(sum->shared);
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

/* The floating-point mode must be the default. */
static bool add_slice(struct local_sum *sum, uint32_t chunk, size_t index, const void *data,
                      uint32_t weight)
{
    const struct pair_memory *pairs = &sum->pairs[chunk];
    const struct slice *slice = &sum->layout->slices[index];
    struct slice_sum *own = &sum->slices[index];
    struct tensor tensor = {.data = data, .dtype = dtype_of(sum->layout, slice), .weight = weight};
    if (slice->rounding != ROUNDING_OFF) {
        const uint32_t key = rounding_key(sum->step, sum->microbatch, (uint32_t)slice->array);
        const uint32_t position = (uint32_t)(slice->offset / dtype_size(tensor.dtype));
        round_gradient(slice->rounding, &tensor, slice->elements, key + position, sum->scratch);
        tensor = (struct tensor){.data = sum->scratch, .dtype = DTYPE_F32, .weight = 1};
    }
    if (!pair_sum_supports(tensor.dtype) || pair_sum_is_full(&own->pair))
        return accumulate(sum, index, tensor);
    if (!pairs_allocate(sum, chunk))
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

static bool add_slice_of_arrays(struct local_sum *sum, uint32_t chunk, size_t index,
                                const void *const *arrays, uint32_t weight)
{
    const struct slice *slice = &sum->layout->slices[index];
    const uint8_t *array = arrays[slice->array];
    if (array == NULL)
        return true;
    return add_slice(sum, chunk, index, array + slice->offset, weight);
}

bool local_sum_add_slice(struct local_sum *sum, uint32_t chunk, size_t slice, const void *data,
                         uint32_t weight)
{
    const float_mode mode = float_mode_reset();
    const bool has_memory = add_slice(sum, chunk, slice, data, weight);
    float_mode_set(mode);
    return has_memory;
}

bool local_sum_add(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                   uint32_t weight)
{
    const struct layout *layout = sum->layout;
    const float_mode mode = float_mode_reset();
    bool has_memory = true;
    for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++)
        if (has_memory)
            has_memory = add_slice_of_arrays(sum, chunk, i, arrays, weight);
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
        own->is_copy = own->has_low = false;
    }
}

void local_sum_clear(struct local_sum *sum)
{
    clear_slices(sum, 0, sum->layout->n_slices);
    sum->has_non_finite = sum->is_out_of_range = false;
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

/* A push uses shared memory only if all its components lie there. Returns where those are that are
 * no pair sums. */
static const uint8_t *move_others_to_block(struct component_memory *memory)
{
    const struct pair_memory *pairs = &memory->pairs;
    if (pairs->blocks == NULL)
        return memory->data;
    if (memory->used == 0 || memory->used > pairs->blocks->block_bytes - pairs_bytes(pairs))
        return memory->data;
    return memcpy((uint8_t *)pairs->data + pairs_bytes(pairs), memory->data, memory->used);
}

static void end_components(struct local_sum *sum, uint32_t chunk, struct component_memory *memory)
{
    pairs_take_shared_block(&sum->pairs[chunk], &sum->shared[chunk]); /* if it has no pair sum */
    pairs_move(&memory->pairs, &sum->pairs[chunk]);
    const uint8_t *others = move_others_to_block(memory);
    sum->is_lent = memory->pairs.blocks != NULL && sum->may_lend;
    if (sum->is_lent)
        memory->pairs.blocks->lent |= memory->pairs.block_bit;
    for (size_t i = 0; i < sum->n_components; i++) {
        gf_tensor *component = &sum->components[i];
        if (component->data == NULL)
            component->data = others + sum->places[i].offset;
        if (sum->places[i].packed_words > 0)
            *component = (gf_tensor){component->node, GF_I32, &sum->places[i].packed_words, 1,
                                     component->data};
    }
}

/* Returns the bytes that are saved. */
static uint64_t note_last_component_packed(struct local_sum *sum, uint32_t words, uint64_t elements)
{
    const uint64_t saved = words > 0 ? (elements - words) * sizeof(float) : 0;
    sum->places[sum->n_components - 1].packed_words = words;
    sum->bytes -= saved;
    return saved;
}

/* Call it before the slice's components are taken, and while the slice is in the cache. */
static void pack_pair(struct local_sum *sum, size_t index)
{
    struct slice_sum *own = &sum->slices[index];
    if (own->pair.contributions > 0)
        own->has_low = pair_sum_pack(&own->pair, sum->scratch, &own->low_words);
}

/* Takes the component at this position from the slice's pair sum, if it has one.
 * rank: 0 is the high part, 1 is the low part, and the spills follow. */
static bool take_from_pair(struct local_sum *sum, size_t index, unsigned rank,
                           struct component_memory *memory)
{
    struct pair_sum *pair = &sum->slices[index].pair;
    if (rank == 0 && pair->contributions > 0)
        return list_component(sum, index, DTYPE_F32, pair->high);
    if (rank == 1 && sum->slices[index].has_low) {
        if (!list_component(sum, index, DTYPE_F32, pair->low))
            return false;
        note_last_component_packed(sum, sum->slices[index].low_words, pair->elements);
        return true;
    }
    if (pair->n_spills == 0)
        return true;
    float *component = append_component(sum, index, DTYPE_F32, memory);
    if (component == NULL)
        return false;
    pair_sum_take_spills(pair, component);
    const uint32_t words = packed_encode(component, pair->elements, sum->scratch);
    memory->used -= note_last_component_packed(sum, words, pair->elements);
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

bool local_sum_take(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    uint32_t weight, struct component_memory *memory)
{
    const size_t begin = sum->layout->chunk_begins[chunk],
                 end = sum->layout->chunk_begins[chunk + 1];
    const float_mode mode = float_mode_reset();
    bool has_memory = true;
    for (size_t i = begin; i < end && has_memory; i++) {
        has_memory = add_slice_of_arrays(sum, chunk, i, arrays, weight);
        if (has_memory)
            pack_pair(sum, i);
    }
    begin_components(sum);
    if (has_memory)
        has_memory = take_components(sum, begin, end, memory);
    float_mode_set(mode);
    end_components(sum, chunk, memory);
    clear_slices(sum, begin, end);
    return has_memory;
}

/* -- The mean of a whole step -- */

/* Lists tensors whose exact sum is that of the slice. `memory` gets those that are no pair sums. */
static bool list_terms(struct local_sum *sum, size_t index, struct component_memory *memory,
                       struct tensor tensors[static FOLD_TERMS_MAX], size_t *n)
{
    const struct slice_sum *own = &sum->slices[index];
    if (own->pair.contributions > 0 && own->pair.n_spills == 0 && own->contributions == 0) {
        tensors[0] = (struct tensor){.data = own->pair.high, .dtype = DTYPE_F32};
        tensors[1] = (struct tensor){.data = own->pair.low, .dtype = DTYPE_F32};
        *n = 2;
        return true;
    }
    memory->used = 0;
    pack_pair(sum, index);
    begin_components(sum);
    if (!take_components(sum, index, index + 1, memory))
        return false;
    *n = sum->n_components;
    must(*n <= FOLD_TERMS_MAX);
    for (size_t i = 0; i < *n; i++) {
        const gf_tensor *component = &sum->components[i];
        tensors[i] = (struct tensor){.data = component->data,
                                     .dtype = (enum dtype)component->dtype,
                                     .packed_words = (uint32_t)sum->places[i].packed_words,
                                     .weight = i < sum->n_high_components ? FOLD_HIGH_FACTOR : 1};
        if (component->data == NULL)
            tensors[i].data = memory->data + sum->places[i].offset;
    }
    return true;
}

/* Follows the server's rules: the loss has its own weight, and the arrays behind it are means also
 * in a job with sums. */
static bool read_slice(struct local_sum *sum, size_t index, const struct mean_target *target,
                       struct component_memory *memory)
{
    const struct slice *slice = &sum->layout->slices[index];
    const size_t loss = layout_loss(sum->layout);
    gf_gradient *mean = &target->slices[index];
    struct tensor tensors[FOLD_TERMS_MAX];
    struct terms terms = {.tensors = tensors, .are_partial_sums = true};
    if (!list_terms(sum, index, memory, tensors, &terms.count))
        return false;
    terms.weight = slice->array == loss ? target->weights.with_loss : target->weights.all;
    mean->contributions = (uint32_t)terms.count;
    mean->weight = (uint32_t)terms.weight;
    if (terms.count == 0) {
        memset(mean->data, 0, slice->bytes);
        return true;
    }
    const struct fold_rule rule = {.dtype = dtype_of(sum->layout, slice),
                                   .accumulation = ACCUMULATION_EXACT,
                                   .reduction =
                                       slice->array > loss ? REDUCTION_MEAN : target->reduction,
                                   .rounding = slice->rounding};
    sum->is_out_of_range |= !fold_read(&rule, NULL, &terms, terms.count, slice->elements,
                                       mean->data, 0, fold_blocks(slice->elements));
    return true;
}

bool local_sum_read(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    uint32_t weight, const struct mean_target *target)
{
    const size_t begin = sum->layout->chunk_begins[chunk],
                 end = sum->layout->chunk_begins[chunk + 1];
    const float_mode mode = float_mode_reset();
    struct component_memory memory = {0};
    bool has_memory = true;
    for (size_t i = begin; i < end && has_memory; i++) {
        has_memory = add_slice_of_arrays(sum, chunk, i, arrays, weight);
        if (has_memory)
            has_memory = read_slice(sum, i, target, &memory);
    }
    float_mode_set(mode);
    component_memory_free(&memory);
    clear_slices(sum, begin, end);
    return has_memory;
}

/* -- An assignment of one micro-batch -- */

/* Uses the idle memory of the slice's pair sum. */
bool local_sum_copy_slice(struct local_sum *sum, uint32_t chunk, size_t slice, const void *data)
{
    struct slice_sum *own = &sum->slices[slice];
    if (!pairs_allocate(sum, chunk))
        return false;
    memcpy(sum->pairs[chunk].data + own->pair_offset, data, sum->layout->slices[slice].bytes);
    own->is_copy = true;
    return true;
}

/* Lists the slice as a component in its own dtype. array: NULL if it is copied already, or absent */
static bool list_copy(struct local_sum *sum, uint32_t chunk, size_t index, const uint8_t *array)
{
    const struct slice *slice = &sum->layout->slices[index];
    const enum dtype dtype = dtype_of(sum->layout, slice);
    if (array != NULL) {
        if (!local_sum_copy_slice(sum, chunk, index, array + slice->offset))
            return false;
    }
    if (!sum->slices[index].is_copy)
        return true;
    sum->slices[index].is_copy = false;
    return list_component(sum, index, dtype,
                          sum->pairs[chunk].data + sum->slices[index].pair_offset);
}

bool local_sum_copy(struct local_sum *sum, uint32_t chunk, const void *const *arrays,
                    struct component_memory *memory)
{
    const struct layout *layout = sum->layout;
    begin_components(sum);
    for (size_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++)
        if (!list_copy(sum, chunk, i, arrays[layout->slices[i].array]))
            return false;
    end_components(sum, chunk, memory);
    return true;
}
