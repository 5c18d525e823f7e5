#include "core/rounds/pins.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/id_tables.h"
#include "core/rounds/weights.h"
#include "core/state.h"

static struct saved_sizes sizes_of(const struct part *part, uint64_t image_bytes)
{
    return (struct saved_sizes){image_bytes, part->dense_bytes,
                                part->n_arrays + N_ROW_ARRAYS * part->n_id_tables};
}

static uint64_t own_bytes(const struct part *part)
{
    return sizeof(struct pin) + part->n_id_tables * sizeof(struct pinned_table);
}

uint64_t pins_bytes(const struct part *part)
{
    if (!part->rules.holds_weights)
        return 0;
    const uint64_t readers = part->rules.durability == DURABILITY_SERVER ? 2 : 1;
    const uint64_t piece = least(part->model_bytes, LIMIT_PIECE_BYTES);
    const uint64_t saved = saved_rows_bytes(sizes_of(part, part->model_bytes));
    return readers * (piece + (part->has_tables ? saved : 0));
}

/* -- The image -- */

/* The k-th growing array of the i-th table with raw ids. */
static struct image_span span_of(const struct pin *pin, uint32_t i, size_t k)
{
    const struct part *part = pin->weights->part;
    const struct id_table *table = &part->id_tables[i];
    struct image_span span = {.data = &table->arrays[ROW_ARRAYS[k]]};
    uint64_t end = pin->tables[i].begin;
    for (size_t before = 0; before <= k; before++) {
        span.bytes =
            pin->tables[i].rows * array_of(part, table->node, ROW_ARRAYS[before]).row_bytes;
        span.offset = image_place(&end, span.bytes);
    }
    return span;
}

static struct image_span buffer_of(const struct pin *pin)
{
    return (struct image_span){.data = &pin->weights->data, .bytes = pin->weights->bytes};
}

struct image_span pin_array(const struct pin *pin, uint32_t node, enum array_kind kind)
{
    const struct part *part = pin->weights->part;
    const struct array array = array_of(part, node, kind);
    if (!array.grows)
        return (struct image_span){.offset = part->held[node].offsets[kind], .bytes = array.bytes};
    size_t k = 0;
    while (ROW_ARRAYS[k] != kind)
        k++;
    return span_of(pin, (uint32_t)(part->held[node].table - part->id_tables), k);
}

static void show_version(struct pin *pin, struct results *weights, uint64_t version)
{
    const struct part *part = weights->part;
    *pin = (struct pin){.weights = weights, .version = version, .refs = 1, .bytes = weights->bytes};
    for (uint32_t i = 0; i < part->n_id_tables; i++) {
        pin->tables[i] = (struct pinned_table){part->id_tables[i].stored, pin->bytes};
        const struct image_span last = span_of(pin, i, N_ROW_ARRAYS - 1);
        pin->bytes = last.offset + last.bytes;
    }
}

/* -- Making and freeing -- */

struct pin *pin_new(struct part *part, uint64_t version)
{
    struct pin *pin = malloc(own_bytes(part));
    if (pin == nullptr)
        return nullptr;
    show_version(pin, part->weights, version);
    if (part->has_tables && (pin->saved = saved_rows_new(sizes_of(part, pin->bytes))) == nullptr) {
        free(pin);
        return nullptr;
    }
    results_ref(pin->weights);
    part_ref(part);
    return pin;
}

bool pin_prepare_closing(struct part *part)
{
    return part->n_id_tables == 0 || (part->closing_pin = malloc(own_bytes(part))) != nullptr;
}

struct pin *pin_of_closing(const struct round *round)
{
    show_version(round->part->closing_pin, round->results, round->number);
    return round->part->closing_pin;
}

void pin_unref(struct core *core, struct pin *pin)
{
    if (pin == nullptr || --pin->refs > 0)
        return;
    struct part *part = pin->weights->part;
    saved_rows_free(pin->saved);
    results_unref(core, pin->weights);
    part_unref(part);
    free(pin);
}

/* -- Reading -- */

/* Copies the image up to `end`, or up to the end of the span. Zeros fill the gap before the span. */
static void read_span(struct pin *pin, const struct image_span *span, uint64_t end,
                      unsigned char **to)
{
    const uint64_t begin = least(most(pin->read, span->offset), end);
    const uint64_t bytes = left_of(least(end, span->offset + span->bytes), begin);
    memset(*to, 0, begin - pin->read);
    *to += begin - pin->read;
    if (bytes > 0 && pin->saved != nullptr)
        saved_rows_read(pin->saved, span, begin, bytes, *to);
    else if (bytes > 0)
        memcpy(*to, *span->data + (begin - span->offset), bytes);
    *to += bytes;
    pin->read = begin + bytes;
}

void pin_read(struct pin *pin, uint64_t offset, uint64_t bytes, unsigned char *to)
{
    const uint32_t n_tables = pin->weights->part->n_id_tables;
    const uint64_t end = offset + bytes;
    must(offset >= pin->read && end <= pin->bytes);
    pin->read = offset;
    const struct image_span buffer = buffer_of(pin);
    read_span(pin, &buffer, end, &to);
    for (uint32_t i = 0; i < n_tables && pin->read < end; i++) {
        if (i + 1 < n_tables && pin->tables[i + 1].begin <= offset)
            continue;
        for (size_t k = 0; k < N_ROW_ARRAYS; k++) {
            const struct image_span span = span_of(pin, i, k);
            read_span(pin, &span, end, &to);
        }
    }
}

void pin_note_wait(const struct core *core, struct pin *pin)
{
    const uint64_t read = pin->read;
    if (read != pin->seen)
        pin->weights->part->job->advanced_ms = core->now_ms;
    pin->seen = read;
}

/* -- Saving -- */

/* The arrays that a fold can change. */
constexpr enum array_kind CHANGED[] = {ARRAY_WEIGHTS, ARRAY_FIRST_STATE, ARRAY_SECOND_STATE,
                                       ARRAY_STEPS, ARRAY_COUNT};
constexpr size_t N_CHANGED = sizeof CHANGED / sizeof *CHANGED;

bool pin_has_room(const struct pin *pin, const struct round *round)
{
    const struct part *part = round->part;
    uint64_t cost = 0;
    if (!pin_needs_rows(pin, part->weights))
        return true;
    for (uint32_t id = 0; id < part->tape.size; id++) {
        uint64_t rows = 0;
        for (const struct term *t = round->slots[id].first; t != nullptr; t = t->next)
            rows += t->length;
        for (size_t k = 0; k < N_CHANGED && rows > 0; k++)
            cost += saved_rows_cost(array_of(part, id, CHANGED[k]).row_bytes, rows);
    }
    return cost == 0 || saved_rows_fit(pin->saved, cost);
}

void pin_save_node(const struct pin *pin, const struct round *round, uint32_t node)
{
    const struct image_span buffer = buffer_of(pin);
    for (size_t k = 0; k < N_CHANGED; k++) {
        const struct array array = array_of(round->part, node, CHANGED[k]);
        if (!array.exists)
            continue;
        const struct image_span own = pin_array(pin, node, CHANGED[k]);
        if (array.row_bytes == 0) {
            saved_rows_keep_dense(pin->saved, &buffer, own.offset, own.bytes);
            continue;
        }
        for (const struct term *t = round->slots[node].first; t != nullptr; t = t->next)
            saved_rows_keep(pin->saved, array.grows ? &own : &buffer,
                            &(struct changed_rows){array.grows ? 0 : own.offset, array.row_bytes,
                                                   term_rows(t), t->length});
    }
}
