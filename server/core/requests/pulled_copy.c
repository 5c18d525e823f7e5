#include "core/requests/pulled_copy.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/checked.h"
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
        if (part->tape.nodes[id].rows == 0)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "node %" PRIu32 " '%.80s' is no table. Create it with `rows`, in a "
                             "job with initial weights",
                             id, part->tape.nodes[id].name);
        n_ids += rows->bytes / sizeof(int64_t);
        if (n_ids > LIMIT_PULLED_IDS)
            return error_set(error, CODE_RESOURCE_EXHAUSTED, "a pull has at most %d ids",
                             LIMIT_PULLED_IDS);
        if (table_check_ids(&part->tape, id, rows->ids, rows->bytes / sizeof(int64_t), error) !=
            CODE_OK)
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
static uint64_t bytes_of_rows(const struct node *table, uint64_t n)
{
    uint64_t bytes;
    const bool fits = checked_mul(n, table_width(table) * dtype_size(table->dtype), &bytes);
    return fits ? least(bytes, MEMORY_BYTES_MAX) : MEMORY_BYTES_MAX;
}

/* Returns a copy without data, whose ids are still those of the request. NULL: no memory. */
static struct pulled_copy *list_nodes(const struct part *part, const struct pull_offer *ask)
{
    struct pulled_copy *copy = malloc(sizeof *copy + ask->n_nodes * sizeof *copy->nodes +
                                      ask->n_rows * LIMIT_DIMENSIONS * sizeof(uint64_t));
    if (copy == NULL)
        return NULL;
    *copy = (struct pulled_copy){.n_nodes = ask->n_nodes};
    for (size_t i = 0; i < ask->n_nodes; i++)
        copy->nodes[i] = (struct copied_node){.node = part->tape.nodes[ask->nodes[i]],
                                              .id = (uint32_t)ask->nodes[i]};
    uint64_t *shape = (void *)(copy->nodes + ask->n_nodes);
    for (size_t k = 0; k < ask->n_rows; k++, shape += LIMIT_DIMENSIONS) {
        struct node *node = &copy->nodes[ask->rows[k].index].node;
        const struct node *table = &part->tape.nodes[ask->nodes[ask->rows[k].index]];
        memcpy(shape, table->shape, table->ndim * sizeof *shape);
        shape[0] = ask->rows[k].bytes / sizeof(int64_t);
        node->bytes = bytes_of_rows(table, shape[0]);
        node->elements = node->bytes / dtype_size(table->dtype);
        node->shape = shape;
        copy->bytes += ask->rows[k].bytes;
    }
    for (size_t i = 0; i < ask->n_nodes; i++) {
        copy->nodes[i].node.offset = copy->bytes;
        copy->bytes = least(copy->bytes + copy->nodes[i].node.bytes, MEMORY_BYTES_MAX);
    }
    return copy;
}

static bool take_memory(struct core *core, struct part *part, struct pulled_copy *copy)
{
    if (!results_make_room(core, part, copy->bytes) && !memory_can_lend(&core->memory, copy->bytes))
        return false;
    memory_use(&core->memory, part, USE_SUMS, copy->bytes);
    copy->data = memory_take_block(&core->memory, copy->bytes);
    if (copy->data == NULL)
        memory_end_use(&core->memory, part, USE_SUMS, copy->bytes);
    return copy->data != NULL;
}

static void keep_ids(struct pulled_copy *copy, const struct pull_offer *ask)
{
    unsigned char *ids = copy->data;
    for (size_t k = 0; k < ask->n_rows; k++) {
        const struct row_ids *rows = &ask->rows[k];
        copy->nodes[rows->index].ids = ids;
        if (rows->bytes > 0)
            memcpy(ids, rows->ids, rows->bytes);
        ids += rows->bytes;
    }
}

/* UNAVAILABLE makes the client try again, which helps if other replies of the part hold memory. */
static enum code refuse_for_memory(const struct core *core, const struct part *part, uint64_t bytes,
                                   struct error *error)
{
    const uint64_t room =
        left_of(part->reservation.sums, part->grads_bytes) + memory_unreserved(&core->memory);
    return error_set(error, bytes <= room ? CODE_UNAVAILABLE : CODE_RESOURCE_EXHAUSTED,
                     "the server has no memory for %" PRIu64 " bytes of rows. Pull fewer rows at "
                     "once, or raise GRADFOLDD_MEMORY",
                     bytes);
}

enum code pulled_copy_new(struct core *core, struct part *part, const struct pull_offer *ask,
                          struct pulled_copy **copy, struct error *error)
{
    if (check_rows(part, ask, error) != CODE_OK)
        return error->code;
    if (ask->n_rows == 0 && !(part->rules.holds_weights && is_small(part, ask)))
        return CODE_OK;
    struct pulled_copy *made = list_nodes(part, ask);
    if (made == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    if (ask->n_rows > 0 && !take_memory(core, part, made)) {
        refuse_for_memory(core, part, made->bytes, error);
        free(made);
        return error->code;
    }
    keep_ids(made, ask);
    *copy = made;
    return CODE_OK;
}

bool pulled_copy_fill(struct core *core, struct part *part, struct pulled_copy *copy)
{
    if (copy->data == NULL && !take_memory(core, part, copy))
        return false;
    for (const struct copied_node *to = copy->nodes; to < copy->nodes + copy->n_nodes; to++) {
        const struct node *from = &part->tape.nodes[to->id];
        if (to->ids != NULL) {
            const struct table table = table_in(part->weights, from);
            rows_gather(&table, to->ids, to->node.shape[0], copy->data + to->node.offset);
        } else {
            memcpy(copy->data + to->node.offset, part->weights->data + from->offset, from->bytes);
        }
    }
    return true;
}

void pulled_copy_free(struct core *core, struct part *part, struct pulled_copy *copy)
{
    if (copy != nullptr && copy->is_piece) {
        list_remove(&copy->of_peer);
        free(copy->data);
    } else if (copy != nullptr && copy->data != nullptr) {
        pool_give(&core->memory.pool, copy->data, copy->bytes);
        memory_end_use(&core->memory, part, USE_SUMS, copy->bytes);
    }
    free(copy);
}
