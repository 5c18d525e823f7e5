#include "core/rounds/weights_fold.h"

#include <stdlib.h>
#include <string.h>

#include "base/row_shares.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/memory.h"
#include "core/rounds/pins.h"
#include "core/rounds/saved_rows.h"
#include "core/rounds/weights.h"
#include "fold/seeds.h"

constexpr uint64_t GRADIENT_BLOCKS = 2; /* of a dense node, which stay in the first cache */

static const struct held_node *held_of(const struct batch *batch, const struct fold_item *item)
{
    return &batch->round->part->held[item->node_id];
}

static const struct node *first_node(const struct batch *batch, const struct fold_item *item)
{
    return &batch->round->part->tape.nodes[item->node_id];
}

/* The item's tensors are the slot's terms, with weights that may be reduced. */
static bool list_rows(struct batch *batch, struct fold_item *item, uint64_t seed)
{
    const struct node *node = first_node(batch, item);
    const struct term *first = batch->round->slots[item->node_id].first;
    const struct tensor *values = item->terms.tensors;
    uint64_t n = 0;
    for (const struct term *t = first; t != NULL; t = t->next)
        n += t->length;
    item->rows = row_fold_new(item->terms.count, n, node->width, seed);
    if (item->rows == NULL)
        return false;
    for (const struct term *t = first; t != NULL; t = t->next)
        row_fold_add(item->rows, (struct rows){term_rows(t), *values++, t->length});
    batch->bytes += n * node->width * dtype_size(node->dtype);
    return true;
}

static struct saved_rows *saved_by_snapshot(const struct part *part)
{
    return part->pins[PIN_OF_SNAPSHOT] == nullptr ? nullptr : part->pins[PIN_OF_SNAPSHOT]->saved;
}

/* Only a snapshot reads the arrays of a table outside the core's steps. */
static bool list_new_rows(const struct round *round, struct id_table *table)
{
    const uint64_t end = round->changes[table->node].claimed_rows;
    if (end > table->room) {
        saved_rows_lock(saved_by_snapshot(round->part));
        const bool has_room = id_table_make_room(round->part, table);
        saved_rows_unlock(saved_by_snapshot(round->part));
        if (!has_room)
            return false;
    }
    id_table_list(table, end);
    return true;
}

static void prepare_update(const struct batch *batch, struct fold_item *item)
{
    const unsigned char *steps = array_data(batch->before, item->node_id, ARRAY_STEPS);
    item->lr = rate_sum_mean(&batch->round->changes[item->node_id].rates);
    item->steps = steps == nullptr ? 1 : id_at(steps, 0) + (item->contributions > 0);
}

static bool prepare_item(struct batch *batch, struct fold_item *item, uint64_t seed)
{
    const struct node *node = first_node(batch, item);
    const struct held_node *held = held_of(batch, item);
    struct tensor *tensors = batch->tensors + (item->terms.tensors - batch->tensors);
    if (batch->before != batch->round->results)
        batch->bytes += node->bytes;
    if (batch->before == nullptr)
        return true;
    item->old = batch->before->data + node->offset;
    if (optimizer_takes_gradients(held->optimizer.kind))
        prepare_update(batch, item);
    if (node->rows == 0 && item->contributions > 0 && held->optimizer.kind == OPTIMIZER_ADD)
        item->n_seeds =
            seeds_write(&item->rule, item->old, item->terms.weight, tensors + item->terms.count);
    return (held->table == nullptr || list_new_rows(batch->round, held->table)) &&
           (node->rows == 0 || list_rows(batch, item, seed));
}

bool weights_fold_prepare(struct batch *batch, uint64_t seed)
{
    for (struct fold_item *item = batch->items; item < batch->items + batch->n_items; item++) {
        if (prepare_item(batch, item, seed))
            continue;
        while (item-- > batch->items)
            free(item->rows);
        return false;
    }
    return true;
}

bool weights_fold_take_pins(struct batch *batch)
{
    bool has_pin = false;
    for (size_t kind = 0; kind < PIN_KINDS; kind++) {
        struct pin *pin = batch->round->part->pins[kind];
        if (!pin_needs_rows(pin, batch->round->results))
            continue;
        pin->refs++;
        batch->pins[kind] = pin;
        has_pin = true;
    }
    return has_pin;
}

void weights_fold_begin(const struct batch *batch)
{
    const struct round *round = batch->round;
    const struct fold_item *end = batch->items + batch->n_items;
    for (size_t kind = 0; kind < PIN_KINDS; kind++)
        for (const struct fold_item *item = batch->items; batch->pins[kind] && item < end; item++)
            for (uint32_t k = 0; k < item->n_nodes; k++)
                pin_save_node(batch->pins[kind], round, item->node_id + k);
    for (const struct fold_item *item = batch->items; round->changes && item < end; item++) {
        unsigned char *steps = array_data(round->results, item->node_id, ARRAY_STEPS);
        if (steps != nullptr && batch->before != nullptr)
            memcpy(steps, &item->steps, sizeof item->steps);
    }
}

/* Brings a range of the weights and of each state to the second buffer, if the fold has one. */
static void copy_old(const struct batch *batch, const struct fold_item *item, uint64_t offset,
                     uint64_t bytes)
{
    const struct results *next = batch->round->results;
    for (enum array_kind kind = 0; kind <= ARRAY_SECOND_STATE && next != batch->before; kind++) {
        const struct array array = array_of(next->part, item->node_id, kind);
        if (array.exists)
            memcpy(array_data(next, item->node_id, kind) + offset,
                   array_data(batch->before, item->node_id, kind) + offset,
                   array.row_bytes > 0 ? array.bytes : bytes);
    }
}

static struct formula formula_of_item(const struct batch *batch, const struct fold_item *item)
{
    return formula_of(&held_of(batch, item)->optimizer, item->rule.dtype, item->lr,
                      most(item->steps, 1));
}

static void fill_table(const struct batch *batch, const struct fold_item *item)
{
    const struct node *node = first_node(batch, item);
    const uint64_t bytes = node->width * dtype_size(node->dtype);
    const struct part *part = batch->round->part;
    for (uint64_t row = 0; row < node->shape[0] && bytes > 0; row++) {
        const uint64_t id =
            part_is_share(part) ? row_of_share(row, part->number, part->spread.servers) : row;
        arrays_first_row(part, item->node_id, id, (unsigned char *)item->out + row * bytes);
    }
}

static void fold_table(const struct batch *batch, struct fold_item *item)
{
    const struct table table = table_in(batch->round->results, item->node_id);
    const struct formula formula = formula_of_item(batch, item);
    copy_old(batch, item, 0, 0);
    if (held_of(batch, item)->table != nullptr)
        id_table_store(batch->round->results, held_of(batch, item)->table);
    if (!row_fold_run(item->rows, &item->rule, item->terms.weight, &formula, &table))
        atomic_store(&item->nodes[0].failed, true);
}

static void apply_gradient(const struct batch *batch, struct fold_item *item,
                           const struct terms *terms, uint64_t block, uint64_t end)
{
    const struct table node = table_in(batch->round->results, item->node_id);
    const struct formula formula = formula_of_item(batch, item);
    const size_t size = dtype_size(node.dtype);
    for (; block < end; block += GRADIENT_BLOCKS) {
        alignas(64) double gradient[GRADIENT_BLOCKS * FOLD_BLOCK];
        const uint64_t blocks = least(GRADIENT_BLOCKS, end - block);
        const uint64_t first = block * FOLD_BLOCK, offset = first * size;
        struct updated to = {.weights = node.data + offset,
                             .n = least(blocks * FOLD_BLOCK, item->elements - first)};
        for (size_t k = 0; k < 2 && node.states[k] != nullptr; k++)
            to.states[k] = node.states[k] + offset;
        /* fold_read() takes the address of a whole node, but writes only these blocks. */
        must(fold_read(&item->rule, item->sum, terms, item->contributions, item->elements,
                       (void *)((uintptr_t)gradient - offset), block, blocks));
        copy_old(batch, item, offset, to.n * size);
        if (!formula_apply(&formula, gradient, &to))
            atomic_store(&item->nodes[0].failed, true);
    }
}

/* The elements from `first` on, of each node of the item. A run of several nodes is one block. */
static void saturate(const struct batch *batch, struct fold_item *item, uint64_t first, uint64_t n)
{
    const struct node *nodes = first_node(batch, item);
    for (uint32_t k = 0; k < item->n_nodes; k++) {
        unsigned char *weights = batch->round->results->data + nodes[k].offset;
        if (seeds_saturate(item->rule.dtype, weights + first * dtype_size(item->rule.dtype),
                           least(n, nodes[k].elements)))
            atomic_store(&item->nodes[k].failed, true);
    }
}

void weights_fold_blocks(const struct batch *batch, struct fold_item *item, uint64_t block,
                         uint64_t blocks)
{
    const size_t size = dtype_size(item->rule.dtype);
    const uint64_t first = block * FOLD_BLOCK;
    const uint64_t n = least(blocks * FOLD_BLOCK, item->elements - first);
    struct terms terms = item->terms;
    terms.count += item->n_seeds;
    terms.are_partial_sums = true;
    if (batch->before == nullptr)
        fill_table(batch, item);
    else if (item->rows != NULL)
        fold_table(batch, item);
    else if (item->contributions == 0) /* only for a second buffer */
        copy_old(batch, item, first * size, n * size);
    else if (optimizer_takes_gradients(held_of(batch, item)->optimizer.kind))
        apply_gradient(batch, item, &terms, block, block + blocks);
    else if (!fold_read_finite(&item->rule, item->sum, &terms, item->contributions + item->n_seeds,
                               item->elements, item->out, block, blocks))
        saturate(batch, item, first, n);
}
