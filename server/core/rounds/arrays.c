#include "core/rounds/arrays.h"

#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "core/rounds/id_tables.h"
#include "core/rounds/results.h"

static size_t count_id_tables(const struct part_spec *spec)
{
    size_t n = 0;
    for (size_t i = 0; i < spec->n_nodes; i++)
        n += spec->nodes[i].capacity > 0;
    return n;
}

uint64_t arrays_weights_offset(const struct part_spec *spec)
{
    uint64_t end = count_id_tables(spec) * sizeof(uint64_t);
    return image_place(&end, 1);
}

void arrays_reserve_rows(struct part *part, struct id_table *table, uint64_t rows)
{
    const uint64_t more = rows - table->reserved; /* modulo 2^64 */
    for (size_t k = 0; k < N_ROW_ARRAYS; k++)
        part->model_bytes += more * array_of(part, table->node, ROW_ARRAYS[k]).row_bytes;
    part->reserved_rows += more;
    table->reserved = rows;
}

static void hold_node(struct part *part, uint32_t id, const struct node_spec *spec)
{
    struct held_node *held = &part->held[id];
    held->optimizer = *part_spec_optimizer(spec, &part->optimizer);
    held->has_own_optimizer = spec->optimizer != nullptr;
    held->has_init = spec->init != nullptr;
    held->rows = spec->rows;
    held->capacity = spec->capacity;
    held->offsets[ARRAY_WEIGHTS] = part->tape.nodes[id].offset;
    part->optimizer_kinds |= 1u << held->optimizer.kind;
    if (held->has_init) {
        held->init = *spec->init;
        held->name_key = XXH3_64bits_withSeed(spec->name, strlen(spec->name), spec->init->seed);
    }
    if (spec->capacity == 0)
        return;
    held->offsets[ARRAY_COUNT] = part->n_id_tables * sizeof(uint64_t);
    held->table = &part->id_tables[part->n_id_tables++];
    held->table->node = id;
    arrays_reserve_rows(part, held->table, spec->stored_rows);
}

static void place_arrays(struct part *part, uint32_t id)
{
    for (enum array_kind kind = 0; kind < ARRAY_KINDS; kind++) {
        const struct array array = array_of(part, id, kind);
        if (!array.exists || array.grows)
            continue;
        part->dense_bytes += array.row_bytes == 0 ? array.bytes : 0;
        part->n_arrays++;
        if (kind != ARRAY_WEIGHTS && kind != ARRAY_COUNT)
            part->held[id].offsets[kind] = image_place(&part->version_bytes, array.bytes);
    }
}

bool arrays_build(struct part *part, const struct part_spec *spec)
{
    const size_t n_tables = count_id_tables(spec);
    part->optimizer =
        spec->optimizer != nullptr ? *spec->optimizer : (struct optimizer){.kind = OPTIMIZER_ADD};
    part->held = calloc(spec->n_nodes, sizeof *part->held);
    part->id_tables = calloc(n_tables + 1, sizeof *part->id_tables);
    if (part->held == nullptr || part->id_tables == nullptr)
        return false;
    part->list_bytes += spec->n_nodes * sizeof *part->held + n_tables * sizeof *part->id_tables;
    for (uint32_t id = 0; id < spec->n_nodes; id++) {
        hold_node(part, id, &spec->nodes[id]);
        place_arrays(part, id);
    }
    part->model_bytes += part->version_bytes + n_tables * N_ROW_ARRAYS * IMAGE_ALIGNMENT;
    return true;
}

struct array array_of(const struct part *part, uint32_t id, enum array_kind kind)
{
    const struct node *node = &part->tape.nodes[id];
    const struct held_node *held = &part->held[id];
    const bool has_raw_ids = held->table != nullptr;
    const bool exists = kind >= ARRAY_IDS
                            ? has_raw_ids
                            : kind == ARRAY_WEIGHTS || optimizer_state_name(&held->optimizer, kind);
    if (!exists)
        return (struct array){};
    if (kind == ARRAY_STEPS || kind == ARRAY_COUNT)
        return (struct array){.exists = true, .dtype = DTYPE_I64, .bytes = sizeof(uint64_t)};
    const enum dtype dtype = kind == ARRAY_IDS ? DTYPE_I64 : node->dtype;
    const bool is_narrow = kind == ARRAY_IDS || (kind != ARRAY_WEIGHTS && held->optimizer.rowwise);
    const uint64_t row_bytes = (is_narrow ? 1 : node->width) * dtype_size(dtype);
    return (struct array){.exists = true,
                          .grows = has_raw_ids,
                          .dtype = dtype,
                          .row_bytes = row_bytes,
                          .bytes = is_narrow ? node->shape[0] * row_bytes : node->bytes};
}

struct array array_by_id(const struct part *part, uint64_t id)
{
    const uint64_t kind = id >> ARRAY_KIND_SHIFT;
    const bool is_valid =
        part->held != nullptr && kind < ARRAY_KINDS && array_node(id) < part->tape.size;
    return is_valid ? array_of(part, array_node(id), (enum array_kind)kind) : (struct array){};
}

unsigned char *array_data(const struct results *weights, uint32_t node, enum array_kind kind)
{
    const struct held_node *held = &weights->part->held[node];
    const struct array array = array_of(weights->part, node, kind);
    if (array.grows)
        return held->table->arrays[kind];
    return array.exists ? weights->data + held->offsets[kind] : nullptr;
}

void arrays_first_row(const struct part *part, uint32_t id, uint64_t row_id, unsigned char *row)
{
    const struct node *node = &part->tape.nodes[id];
    const struct held_node *held = &part->held[id];
    const struct uniform uniform = {held->init.low, held->init.high, held->name_key};
    if (held->has_init)
        uniform_fill(&uniform, row_id, node->dtype, row, node->width);
    else
        memset(row, 0, node->width * dtype_size(node->dtype));
}
