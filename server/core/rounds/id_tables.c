#include "core/rounds/id_tables.h"

#include <stdlib.h>
#include <string.h>

#include "base/row_shares.h"
#include "core/rounds/memory.h"
#include "core/rounds/results.h"

constexpr uint64_t GATHERED_IDS = 1024;
constexpr uint64_t RESTORED_BYTES = 16 << 20; /* of an image, which then gives their memory back */

static uint64_t row_bytes(const struct part *part, const struct id_table *table,
                          enum array_kind kind)
{
    return array_of(part, table->node, kind).row_bytes;
}

uint64_t id_table_capacity(const struct part *part, const struct id_table *table)
{
    const uint64_t whole = part->held[table->node].capacity;
    return least(part_is_share(part) ? capacity_of_share(whole, part->spread.servers) : whole,
                 ID_INDEX_ROWS_MAX);
}

void id_table_fit_capacity(struct part *part, const struct id_table *table)
{
    if (table->index.count > part->held[table->node].capacity)
        part->held[table->node].capacity = table->index.count;
}

/* -- Claiming -- */

static bool make_room_for_id(struct id_table *table)
{
    if (table->index.count - table->listed == table->unlisted_room) {
        const uint64_t room = 2 * table->unlisted_room + 256;
        uint64_t *unlisted = realloc(table->unlisted, room * sizeof *unlisted);
        if (unlisted == nullptr)
            return false;
        table->unlisted = unlisted;
        table->unlisted_room = room;
    }
    return id_index_fit(&table->index, table->index.count + 1);
}

static void trim_unlisted(struct id_table *table)
{
    if (table->listed < table->index.count)
        return;
    free(table->unlisted);
    table->unlisted = nullptr;
    table->unlisted_room = 0;
}

bool id_table_claim(struct id_table *table, const unsigned char *ids, uint64_t n, uint64_t most,
                    uint64_t *rows)
{
    id_index_find(&table->index, ids, n, rows);
    for (uint64_t i = 0; i < n; i++) {
        if (rows[i] != NO_ROW)
            continue;
        if (!make_room_for_id(table))
            return false;
        rows[i] = id_index_add(&table->index, id_at(ids, i));
        table->unlisted[rows[i] - table->listed] = id_at(ids, i);
        if (table->index.count > most)
            return false;
    }
    return true;
}

void id_table_forget_claims(struct id_table *table)
{
    struct id_index *index = &table->index;
    while (index->count > table->claimed)
        id_index_remove_last(index, table->unlisted[index->count - 1 - table->listed]);
    id_index_fit(index, index->count);
    trim_unlisted(table);
}

/* -- Storing -- */

bool id_table_make_room(const struct part *part, struct id_table *table)
{
    unsigned char *blocks[N_ROW_ARRAYS] = {};
    uint64_t sizes[N_ROW_ARRAYS];
    bool has_all = true;
    for (size_t k = 0; k < N_ROW_ARRAYS; k++) {
        const struct array array = array_of(part, table->node, ROW_ARRAYS[k]);
        sizes[k] = array.row_bytes;
        blocks[k] = array.exists ? pool_new_zeros(table->reserved * sizes[k]) : nullptr;
        has_all &= !array.exists || blocks[k] != nullptr;
    }
    for (size_t k = 0; k < N_ROW_ARRAYS; k++) {
        unsigned char **array = &table->arrays[ROW_ARRAYS[k]];
        if (!has_all) {
            pool_free_block(blocks[k], table->reserved * sizes[k]);
            continue;
        }
        if (*array != nullptr)
            pool_move_block(blocks[k], table->reserved * sizes[k], *array, table->room * sizes[k]);
        *array = blocks[k];
    }
    if (has_all)
        table->room = table->reserved;
    return has_all;
}

void id_table_list(struct id_table *table, uint64_t end)
{
    if (end <= table->listed)
        return;
    const uint64_t n = end - table->listed;
    memcpy(table->arrays[ARRAY_IDS] + table->listed * sizeof(uint64_t), table->unlisted,
           n * sizeof(uint64_t));
    memmove(table->unlisted, table->unlisted + n, (table->index.count - end) * sizeof(uint64_t));
    table->listed = end;
    trim_unlisted(table);
}

static void set_stored(struct id_table *table, unsigned char *buffer, const struct part *part)
{
    memcpy(buffer + part->held[table->node].offsets[ARRAY_COUNT], &table->listed,
           sizeof table->listed);
    table->stored = table->listed;
}

/* The states of new rows are zeros already. */
void id_table_store(const struct results *weights, struct id_table *table)
{
    const struct part *part = weights->part;
    const uint64_t bytes = row_bytes(part, table, ARRAY_WEIGHTS);
    for (uint64_t row = table->stored; row < table->listed; row++)
        arrays_first_row(part, table->node, id_at(table->arrays[ARRAY_IDS], row),
                         table->arrays[ARRAY_WEIGHTS] + row * bytes);
    set_stored(table, weights->data, part);
}

void id_table_end_loading(struct id_table *table, unsigned char *buffer, const struct part *part)
{
    table->claimed = table->listed = table->index.count;
    set_stored(table, buffer, part);
}

/* -- Reading -- */

void id_table_gather(const struct part *part, const struct id_table *table,
                     const unsigned char *ids, uint64_t n, unsigned char *to)
{
    const struct node *node = &part->tape.nodes[table->node];
    const struct table stored = {
        .data = table->arrays[ARRAY_WEIGHTS], .dtype = node->dtype, .width = node->width};
    const uint64_t bytes = row_bytes(part, table, ARRAY_WEIGHTS), n_stored = table->stored;
    for (uint64_t first = 0; first < n; first += GATHERED_IDS) {
        uint64_t rows[GATHERED_IDS];
        const uint64_t count = least(GATHERED_IDS, n - first);
        id_index_find(&table->index, ids + first * sizeof *rows, count, rows);
        for (uint64_t i = 0; i < count; i++) {
            if (rows[i] < n_stored)
                continue;
            rows[i] = NO_ROW;
            arrays_first_row(part, table->node, id_at(ids, first + i), to + (first + i) * bytes);
        }
        rows_gather(&stored, (const unsigned char *)rows, count, to + first * bytes);
    }
}

struct rows_in_use id_tables_count(const struct part *part)
{
    struct rows_in_use rows = {};
    for (uint32_t i = 0; i < part->n_id_tables; i++) {
        const struct id_table *table = &part->id_tables[i];
        const uint64_t stored = table->stored, capacity = id_table_capacity(part, table);
        rows.weights_bytes += stored * row_bytes(part, table, ARRAY_WEIGHTS);
        if (part->tape.nodes[table->node].auxiliary) /* such as a library's own counters */
            continue;
        rows.stored += stored;
        rows.capacity += least(part->held[table->node].capacity,
                               ID_INDEX_ROWS_MAX * most(part->spread.servers, 1));
        rows.fullest_percent = most(rows.fullest_percent, stored * 100 / capacity);
    }
    return rows;
}

/* -- Restoring -- */

/* Moves the table's arrays out of the image, where they follow *end. False: it is too short. */
static bool take_arrays(const struct part *part, struct id_table *table, unsigned char *image,
                        uint64_t image_bytes, uint64_t *end)
{
    for (size_t k = 0; k < N_ROW_ARRAYS; k++) {
        const uint64_t bytes = table->room * row_bytes(part, table, ROW_ARRAYS[k]);
        const uint64_t offset = image_place(end, bytes);
        if (*end > image_bytes)
            return false;
        for (uint64_t at = 0; at < bytes; at += RESTORED_BYTES) {
            const uint64_t n = least(RESTORED_BYTES, bytes - at);
            memcpy(table->arrays[ROW_ARRAYS[k]] + at, image + offset + at, n);
            pool_drop_pages(image + offset + at, n);
        }
    }
    return true;
}

static enum code refuse_image(struct error *error)
{
    return error_set(error, CODE_INTERNAL, "the rows of a snapshot do not fit their table");
}

enum code id_tables_restore(struct part *part, unsigned char **image, uint64_t bytes,
                            struct error *error)
{
    uint64_t end = part->version_bytes;
    if (bytes < end || part->weights != nullptr)
        return refuse_image(error);
    for (struct id_table *t = part->id_tables; t < part->id_tables + part->n_id_tables; t++) {
        const uint64_t rows = id_at(*image + part->held[t->node].offsets[ARRAY_COUNT], 0);
        if (rows > least(ID_INDEX_ROWS_MAX, bytes / sizeof(uint64_t)))
            return refuse_image(error);
        arrays_reserve_rows(part, t, rows);
        if (!id_table_make_room(part, t) || !id_index_fit(&t->index, rows))
            return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
        if (!take_arrays(part, t, *image, bytes, &end) ||
            !id_index_add_new(&t->index, t->arrays[ARRAY_IDS], rows))
            return refuse_image(error);
        id_table_end_loading(t, *image, part);
        id_table_fit_capacity(part, t);
    }
    if (end != bytes)
        return refuse_image(error);
    unsigned char *buffer = pool_new_zeros(part->version_bytes);
    if (buffer == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    pool_move_block(buffer, part->version_bytes, *image, bytes);
    *image = buffer;
    return CODE_OK;
}

void id_tables_free(struct part *part)
{
    for (uint32_t i = 0; i < part->n_id_tables; i++) {
        struct id_table *table = &part->id_tables[i];
        for (size_t k = 0; k < N_ROW_ARRAYS; k++)
            pool_free_block(table->arrays[ROW_ARRAYS[k]],
                            table->room * row_bytes(part, table, ROW_ARRAYS[k]));
        id_index_free(&table->index);
        free(table->unlisted);
    }
    free(part->id_tables);
}
