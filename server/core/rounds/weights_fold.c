#include "core/rounds/weights_fold.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/memory.h"
#include "core/rounds/pins.h"
#include "core/rounds/saved_rows.h"
#include "core/rounds/weights.h"
#include "fold/seeds.h"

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
    item->rows = row_fold_new(item->terms.count, n, seed);
    if (item->rows == NULL)
        return false;
    for (const struct term *t = first; t != NULL; t = t->next)
        row_fold_add(item->rows, (struct rows){term_ids(t, t->push->body), *values++, t->length});
    batch->bytes += n * table_width(node) * dtype_size(node->dtype);
    return true;
}

bool weights_fold_prepare(struct batch *batch, uint64_t seed)
{
    for (struct fold_item *item = batch->items; item < batch->items + batch->n_items; item++) {
        const struct node *node = first_node(batch, item);
        struct tensor *tensors = batch->tensors + (item->terms.tensors - batch->tensors);
        item->old = batch->before->data + node->offset;
        if (item->old != item->out)
            batch->bytes += node->bytes;
        if (node->rows == 0 && item->contributions > 0)
            item->n_seeds = seeds_write(&item->rule, item->old, item->terms.weight,
                                        tensors + item->terms.count);
        if (node->rows == 0 || list_rows(batch, item, seed))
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

void weights_fold_save(const struct batch *batch, const struct pin *pin)
{
    for (const struct fold_item *item = batch->items; item < batch->items + batch->n_items;
         item++) {
        const struct node *node = first_node(batch, item);
        if (node->rows == 0) {
            saved_rows_keep_dense(pin->saved, node->offset,
                                  item->elements * dtype_size(node->dtype));
            continue;
        }
        for (const struct term *t = batch->round->slots[item->node_id].first; t != nullptr;
             t = t->next)
            saved_rows_keep(pin->saved, node, term_ids(t, t->push->body), t->length);
    }
}

static void fold_table(const struct batch *batch, struct fold_item *item)
{
    const struct node *node = first_node(batch, item);
    const struct table table = table_in(batch->round->results, node);
    if (item->out != item->old)
        memcpy(item->out, item->old, node->bytes);
    if (!row_fold_run(item->rows, &item->rule, item->terms.weight, &table))
        atomic_store(&item->nodes[0].failed, true);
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
    if (item->rows != NULL)
        fold_table(batch, item);
    else if (item->contributions == 0) /* only for a second buffer */
        memcpy((unsigned char *)item->out + first * size, item->old + first * size, n * size);
    else if (!fold_read_finite(&item->rule, item->sum, &terms, item->contributions + item->n_seeds,
                               item->elements, item->out, block, blocks))
        saturate(batch, item, first, n);
}
