#include "core/requests/pulled_copy.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/checked.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/memory.h"
#include "core/rounds/weights.h"
#include "core/state.h"

enum {
    SMALL_SHARE = 4 /* a pull of less than a quarter of the weights is small */
};

static enum code check_rows(const struct part *part, const struct pull_offer *ask,
                            struct error *error)
{
    uint64_t n_ids = 0;
    for (size_t k = 0; k < ask->n_rows; k++) {
        const struct row_ids *rows = &ask->rows[k];
        const bool is_ascending = k == 0 || rows[-1].index < rows->index;
        if (rows->index >= ask->n_nodes || !is_ascending || rows->bytes % sizeof(int64_t) != 0)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "rows need ascending indices of `nodes`, and ids of 8 bytes");
        const uint32_t id = (uint32_t)ask->nodes[rows->index];
        if (id >= part->tape.size)
            return error_set(error, CODE_INVALID_ARGUMENT, "the ids of a table have no rows");
        if (part->tape.nodes[id].rows == 0)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "node %" PRIu32 " '%.80s' is not a table. Create it with `rows`, in a "
                             "job that holds weights",
                             id, part->tape.nodes[id].name);
        n_ids += rows->bytes / sizeof(int64_t);
        if (n_ids > LIMIT_PULLED_IDS)
            return error_set(error, CODE_RESOURCE_EXHAUSTED, "a pull has at most %d ids",
                             LIMIT_PULLED_IDS);
        if (table_check_ids(part, id, rows->ids, rows->bytes / sizeof(int64_t), error) != CODE_OK)
            return error->code;
    }
    return CODE_OK;
}

static bool is_small(const struct part *part, const struct pull_offer *ask)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < ask->n_nodes && bytes < part->grads_bytes; i++)
        bytes += part->tape.nodes[ask->nodes[i]].bytes;
    return ask->n_nodes > 0 && bytes < part->grads_bytes / SMALL_SHARE;
}

/* No server has MEMORY_BYTES_MAX, so larger sizes need not be exact. */
static void set_rows(struct node *node, uint64_t n)
{
    must(node->shape != nullptr);
    uint64_t bytes;
    const bool fits = checked_mul(n, node->width * dtype_size(node->dtype), &bytes);
    node->bytes = fits ? least(bytes, MEMORY_BYTES_MAX) : MEMORY_BYTES_MAX;
    node->elements = node->bytes / dtype_size(node->dtype);
    *(uint64_t *)(uintptr_t)node->shape = n;
}

static struct id_table *id_table_of(const struct part *part, const struct copied_node *node)
{
    return part->held[array_node(node->id)].table;
}

/* Returns a copy without data and sizes, in which each table has a shape of its own.
 * NULL: no memory. */
static struct pulled_copy *list_nodes(const struct part *part, const struct pull_offer *ask)
{
    size_t n_dimensions = 0;
    for (size_t i = 0; i < ask->n_nodes; i++) {
        const struct node *node = &part->tape.nodes[array_node(ask->nodes[i])];
        n_dimensions += node->rows > 0 ? node->ndim : 0;
    }
    struct pulled_copy *copy =
        malloc(sizeof *copy + ask->n_nodes * sizeof *copy->nodes + n_dimensions * sizeof(uint64_t));
    if (copy == NULL)
        return NULL;
    *copy = (struct pulled_copy){.n_nodes = ask->n_nodes};
    uint64_t *shape = (void *)(copy->nodes + ask->n_nodes);
    for (size_t i = 0; i < ask->n_nodes; i++) {
        const uint32_t id = (uint32_t)ask->nodes[i];
        struct node node = part->tape.nodes[array_node(id)];
        if (node.rows > 0) {
            node.shape = memcpy(shape, node.shape, node.ndim * sizeof *shape);
            shape += node.ndim;
        }
        if (id >> ARRAY_KIND_SHIFT == ARRAY_IDS)
            node = (struct node){.dtype = DTYPE_I64, .shape = node.shape, .ndim = 1, .width = 1};
        copy->nodes[i] = (struct copied_node){.node = node, .id = id};
    }
    for (const struct row_ids *rows = ask->rows; rows < ask->rows + ask->n_rows; rows++) {
        struct copied_node *table = &copy->nodes[rows->index];
        table->has_ids = true;
        table->from = copy->ids_bytes;
        set_rows(&table->node, rows->bytes / sizeof(int64_t));
        copy->ids_bytes += rows->bytes;
    }
    return copy;
}

/* Returns the size of the data. has_rows: a whole table with raw ids counts with its stored rows,
 * and otherwise as empty. */
static uint64_t place_nodes(const struct part *part, struct pulled_copy *copy, bool has_rows)
{
    uint64_t bytes = copy->ids_bytes;
    for (struct copied_node *to = copy->nodes; to < copy->nodes + copy->n_nodes; to++) {
        if (has_rows && !to->has_ids && id_table_of(part, to) != nullptr)
            set_rows(&to->node, id_table_of(part, to)->stored);
        to->node.offset = bytes;
        bytes = least(bytes + to->node.bytes, MEMORY_BYTES_MAX);
    }
    return bytes;
}

static void free_data(struct core *core, struct part *part, const struct pulled_copy *copy)
{
    pool_give(&core->memory.pool, copy->data, copy->bytes);
    memory_end_use(&core->memory, part, USE_SUMS, copy->bytes);
}

/* Gives the copy a larger block, and keeps its ids. */
static bool take_memory(struct core *core, struct part *part, struct pulled_copy *copy,
                        uint64_t bytes)
{
    if (!results_make_room(core, part, bytes) && !memory_can_lend(&core->memory, bytes))
        return false;
    memory_use(&core->memory, part, USE_SUMS, bytes);
    unsigned char *data = memory_take_block(&core->memory, bytes);
    if (data == NULL) {
        memory_end_use(&core->memory, part, USE_SUMS, bytes);
        return false;
    }
    if (copy->data != NULL) {
        memcpy(data, copy->data, copy->ids_bytes);
        free_data(core, part, copy);
    }
    copy->data = data;
    copy->bytes = bytes;
    return true;
}

static void keep_ids(struct pulled_copy *copy, const struct pull_offer *ask)
{
    for (const struct row_ids *rows = ask->rows; rows < ask->rows + ask->n_rows; rows++)
        if (rows->bytes > 0)
            memcpy(copy->data + copy->nodes[rows->index].from, rows->ids, rows->bytes);
}

/* UNAVAILABLE makes the client try again, which helps if other replies of the part hold memory. */
static enum code refuse_for_memory(const struct core *core, const struct part *part, uint64_t bytes,
                                   struct error *error)
{
    const uint64_t room =
        left_of(part->reservation.sums, part->version_bytes) + memory_unreserved(&core->memory);
    return error_set(error, bytes <= room ? CODE_UNAVAILABLE : CODE_RESOURCE_EXHAUSTED,
                     "the server has no memory for %" PRIu64 " bytes of rows. Pull fewer rows at "
                     "once, export the job, or raise GRADFOLDD_MEMORY",
                     bytes);
}

enum code pulled_copy_new(struct core *core, struct part *part, const struct pull_offer *ask,
                          struct pulled_copy **copy, struct error *error)
{
    if (check_rows(part, ask, error) != CODE_OK)
        return error->code;
    if (ask->n_rows == 0 && part->n_id_tables == 0 &&
        !(part->rules.holds_weights && is_small(part, ask)))
        return CODE_OK;
    struct pulled_copy *made = list_nodes(part, ask);
    if (made == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    const uint64_t bytes = place_nodes(part, made, false);
    if (ask->n_rows > 0 && !take_memory(core, part, made, bytes)) {
        free(made);
        return refuse_for_memory(core, part, bytes, error);
    }
    keep_ids(made, ask);
    *copy = made;
    return CODE_OK;
}

static void fill_node(const struct part *part, const struct copied_node *node, unsigned char *data)
{
    unsigned char *to = data + node->node.offset;
    if (!node->has_ids) {
        memcpy(to, array_data(part->weights, array_node(node->id), node->id >> ARRAY_KIND_SHIFT),
               node->node.bytes);
    } else if (id_table_of(part, node) != nullptr) {
        id_table_gather(part, id_table_of(part, node), data + node->from, node->node.shape[0], to);
    } else {
        const struct table table = table_in(part->weights, node->id);
        rows_gather(&table, data + node->from, node->node.shape[0], to);
    }
}

bool pulled_copy_fill(struct core *core, struct part *part, struct pulled_copy *copy,
                      struct error *error)
{
    const uint64_t bytes = place_nodes(part, copy, true);
    if ((copy->data == NULL || bytes > copy->bytes) && !take_memory(core, part, copy, bytes)) {
        if (part->n_id_tables == 0)
            return false;
        refuse_for_memory(core, part, bytes, error);
        return true;
    }
    for (const struct copied_node *to = copy->nodes; to < copy->nodes + copy->n_nodes; to++)
        if (to->node.bytes > 0)
            fill_node(part, to, copy->data);
    return true;
}

void pulled_copy_free(struct core *core, struct part *part, struct pulled_copy *copy)
{
    if (copy != nullptr && copy->is_piece) {
        list_remove(&copy->of_peer);
        free(copy->data);
    } else if (copy != nullptr && copy->data != nullptr) {
        free_data(core, part, copy);
    }
    free(copy);
}
