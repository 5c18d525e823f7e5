#include "core/rounds/weights.h"

#include <inttypes.h>

#include "core/rounds/memory.h"
#include "core/rounds/pins.h"
#include "core/rounds/snapshots.h"
#include "core/state.h"

#define ROUND_BYTES_MAX (UINT64_C(16) << 30) /* less than 2^31 ids */

/* -- Tables -- */

struct table table_in(const struct results *weights, uint32_t id)
{
    const struct node *node = &weights->part->tape.nodes[id];
    return (struct table){.data = array_data(weights, id, ARRAY_WEIGHTS),
                          .dtype = node->dtype,
                          .width = node->width,
                          .states = {array_data(weights, id, ARRAY_FIRST_STATE),
                                     array_data(weights, id, ARRAY_SECOND_STATE)},
                          .state_width =
                              weights->part->held[id].optimizer.rowwise ? 1 : node->width};
}

enum code table_check_ids(const struct part *part, uint32_t node, const unsigned char *ids,
                          uint64_t n, struct error *error)
{
    const struct node *table = &part->tape.nodes[node];
    int64_t bad;
    if (part->held[node].table != nullptr || !rows_find_bad_id(ids, n, table->shape[0], &bad))
        return CODE_OK;
    return error_set(error, CODE_INVALID_ARGUMENT,
                     "node %" PRIu32 ": there is no row %" PRId64 ", because the table '%.80s' has "
                     "%" PRIu64 " rows",
                     node, bad, table->name, table->shape[0]);
}

enum code tables_check_push(const struct round *round, const struct push *push, struct error *error)
{
    if (!round->part->has_tables)
        return CODE_OK;
    if (round->bytes + push->body_bytes >= ROUND_BYTES_MAX)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the pushes of a round with tables must have less than 16 GiB in all");
    for (const struct term *t = push->terms; t < push->terms + push->n_terms; t++)
        if (t->length > 0 && table_check_ids(round->part, t->node, term_ids(t, push->body),
                                             t->length, error) != CODE_OK)
            return error->code;
    return CODE_OK;
}

/* -- Versions -- */

static bool is_read(const struct results *weights)
{
    unsigned refs = weights->refs;
    for (size_t kind = 0; kind < PIN_KINDS; kind++)
        refs -= pin_needs_rows(weights->part->pins[kind], weights);
    return refs > 1 || weights->view_lost ||
           (weights->segment != NULL && weights->segment->is_exposed);
}

struct results *weights_next(struct core *core, struct part *part)
{
    struct results *weights = part->weights;
    weights->retired = is_read(weights); /* so its readers are overdue while the fold waits */
    /* A restart reads the weights to private memory, which local clients cannot map. */
    const bool lacks_segment = weights->segment == NULL && results_are_shared(core, part);
    struct results *other = weights->retired || lacks_segment ? results_new(core, part) : NULL;
    if (other != NULL || weights->retired)
        return other;
    results_ref(weights);
    return weights;
}

static void note_overflow(struct part *part, struct results *weights)
{
    for (uint32_t id = 0; id < part->tape.size && part->overflowed == NULL; id++)
        if (weights->nodes[id].out_of_range)
            part->overflowed = &part->tape.nodes[id];
    if (part->overflowed != NULL) /* a snapshot has these marks */
        weights->nodes[part->overflowed - part->tape.nodes].out_of_range = true;
}

void weights_advance(struct core *core, struct round *round, bool has_snapshot)
{
    struct part *part = round->part;
    snapshots_count_round(core, round, has_snapshot);
    if (round->results == NULL)
        return;
    note_overflow(part, round->results);
    if (round->results != part->weights && part->weights != NULL)
        part->weights->retired = true;
    results_unref(core, part->weights);
    part->weights = round->results;
    round->results = NULL;
}
