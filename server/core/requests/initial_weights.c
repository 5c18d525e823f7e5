/* The values of exactly one creator count:
 *
 * 1. The connection whose CreateJob makes the part is its *loader*.
 * 2. The loader sends the values in short pushes with `initial`. Each is copied to the results of
 *    the first round. It has no key and no record.
 * 3. Its final push closes that round, whose fold fills tables with `init`. The store writes a
 *    snapshot, and the results become the weights. Until then, pulls wait, other pushes get
 *    UNAVAILABLE, and other creators ask again.
 *
 * What can go wrong:
 *   2     the loader is lost, gives up, or is   the part is deleted, and the next CreateJob makes
 *         silent while another creator asks     a new one
 *   2, 3  the server is lost                    the same, at its next start */
#include "core/requests/initial_weights.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "core/requests/delete_job.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/recording.h"
#include "core/rounds/weights.h"
#include "core/state.h"

static const char loader_is_lost[] = "its creator was lost before it had sent the initial weights";

void initial_begin(struct core *core, struct part *part, struct peer *peer)
{
    part->loader = peer;
    part->loader_heard_ms = core->now_ms;
    peer->has_loaded_weights = true;
    for (struct held_node *held = part->held; held < part->held + part->tape.size; held++)
        held->awaits_init = held->has_init && held->table == nullptr;
}

/* first: the element of the array at which the tensor begins. */
static enum code check_piece(const struct part *part, const struct contribution *c, uint64_t first,
                             struct error *error)
{
    const struct array array = array_by_id(part, c->node);
    if (!array.exists || c->node >> ARRAY_KIND_SHIFT == ARRAY_COUNT)
        return error_set(error, CODE_UNKNOWN_NODE, "node %" PRIu64 ": the job has only %zu nodes",
                         c->node, part->tape.size);
    const uint32_t node = array_node(c->node);
    if (c->dtype != (int)array.dtype)
        return error_set(error, CODE_DTYPE_MISMATCH,
                         "node %" PRIu32 ": initial weights of %s, expected %s", node,
                         dtype_name(c->dtype), dtype_name((int)array.dtype));
    const uint64_t bytes =
        array.grows ? part->held[node].table->reserved * array.row_bytes : array.bytes;
    const uint64_t elements = bytes / dtype_size(array.dtype);
    if (c->ndim != 1 || first > elements || c->shape[0] > elements - first)
        return error_set(error, CODE_SHAPE_MISMATCH,
                         "node %" PRIu32 ": initial weights are a vector within its %" PRIu64
                         " elements",
                         node, elements);
    return CODE_OK;
}

enum code initial_check_offer(struct core *core, struct update *update, const struct event *event,
                              struct push *probe, struct error *error)
{
    const struct push_offer *offer = event->offer;
    struct part *part = probe->part;
    if (part->loader != event->peer) {
        const uint64_t client = event->peer->client_id;
        if (part->loader != NULL && client != 0 && part->loader->client_id == client)
            remove_part_in_use(core, update, part, loader_is_lost);
        return error_set(error, CODE_STALE_ROUND,
                         "initial weights must come on the connection that has created the job");
    }
    part->loader_heard_ms = core->now_ms;
    if (probe->digest.body_bytes > LIMIT_INITIAL_BYTES)
        return error_set(error, CODE_TOO_LARGE, "a push has at most %d bytes of initial weights",
                         LIMIT_INITIAL_BYTES);
    for (size_t i = 0; i < offer->n_contributions; i++)
        if (check_piece(part, &offer->contributions[i], i == 0 ? offer->first_element : 0, error) !=
            CODE_OK)
            return error->code;
    probe->n_terms = (uint32_t)offer->n_contributions;
    probe->first_element = offer->first_element;
    return CODE_OK;
}

static bool make_room(struct core *core, struct round *round)
{
    struct part *part = round->part;
    for (struct id_table *t = part->id_tables; t < part->id_tables + part->n_id_tables; t++)
        if (t->room < t->reserved &&
            !(id_index_fit(&t->index, t->reserved) && id_table_make_room(part, t)))
            return false;
    if (round->results == NULL)
        round->results = results_new_zeros(core, part);
    return round->results != NULL;
}

static enum code refuse_ids(const struct part *part, uint32_t node, const char *why,
                            struct error *error)
{
    return error_set(error, CODE_INVALID_ARGUMENT, "node %" PRIu32 " '%.80s': the initial ids %s",
                     node, part->tape.nodes[node].name, why);
}

static enum code take_term(const struct round *round, const struct term *term, uint64_t first,
                           struct error *error)
{
    struct part *part = round->part;
    const uint32_t node = array_node(term->node);
    const enum array_kind kind = term->node >> ARRAY_KIND_SHIFT;
    const unsigned char *values = term->push->body + term->offset;
    const size_t size = dtype_size(term->dtype);
    if (term->length == 0)
        return CODE_OK;
    struct id_index *index = kind == ARRAY_IDS ? &part->held[node].table->index : nullptr;
    if (index != nullptr && first != index->count)
        return refuse_ids(part, node, "must come in their order", error);
    /* First, because the index keeps the ids before one that it refuses. */
    memcpy(array_data(round->results, node, kind) + first * size, values, term->length * size);
    if (index != nullptr && !id_index_add_new(index, values, term->length)) {
        char why[64];
        snprintf(why, sizeof why, "have %" PRId64 " twice",
                 (int64_t)id_at(values, index->count - first));
        return refuse_ids(part, node, why, error);
    }
    part->held[node].awaits_init &= kind != ARRAY_WEIGHTS;
    part->loaded_bytes += term->length * size;
    return CODE_OK;
}

enum code initial_take_push(struct core *core, struct push *push, struct error *error)
{
    struct part *part = push->part;
    struct round *round = round_open(part);
    part->loader_heard_ms = core->now_ms;
    if (push->final && record_check_room(core, part, error) != CODE_OK) /* ids can come only once */
        return error->code;
    if (!make_room(core, round))
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "there is no memory for the weights");
    for (uint32_t i = 0; i < push->n_terms; i++)
        if (take_term(round, &push->terms[i], i == 0 ? push->first_element : 0, error) != CODE_OK)
            return error->code;
    if (!push->final)
        return CODE_OK;
    for (struct id_table *t = part->id_tables; t < part->id_tables + part->n_id_tables; t++) {
        if (t->index.count < t->reserved)
            return refuse_ids(part, t->node, "are not complete", error);
        id_table_end_loading(t, round->results->data, part);
    }
    if (round_new(core, part, round->number + 1, core->now_ms) == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    part->loader = NULL;
    round_start_closing(core, round, core->now_ms);
    return CODE_OK;
}

void initial_forget_peer(struct core *core, struct update *update, const struct peer *peer)
{
    if (!peer->has_loaded_weights)
        return;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (part->loader == peer)
            remove_part_in_use(core, update, part, loader_is_lost);
    }
}

void initial_expire(struct core *core, struct update *update, struct part *part)
{
    if (part == NULL || part->loader == NULL || !list_empty(&part->intakes))
        return;
    if (core->config.idle_ms > 0 && core->now_ms - part->loader_heard_ms > core->config.idle_ms)
        remove_part_in_use(core, update, part, loader_is_lost);
}
