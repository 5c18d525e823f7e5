#include "core/requests/new_rows.h"

#include <inttypes.h>
#include <stdlib.h>

#include "core/rounds/admission.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/snapshots.h"
#include "core/rounds/weights.h"
#include "core/state.h"

constexpr uint64_t SPARE_SHARE = 16; /* a table reserves 1/16 more rows than it needs, if it can */

/* nullptr: the term has no raw ids. */
static struct id_table *table_of(const struct term *term)
{
    return term->push->part->held[term->node].table;
}

static enum code refuse_claim(const struct part *part, const struct id_table *table,
                              struct error *error)
{
    const char *enlarge = "To enlarge the table and keep its rows, call create_job() with the same "
                          "name and a larger `capacity`";
    if (table->index.count <= id_table_capacity(part, table))
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    if (part_is_share(part) && id_table_capacity(part, table) < ID_INDEX_ROWS_MAX)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "node %" PRIu32 ": the new ids would exceed the capacity of the table "
                         "'%.60s', which is %" PRIu64 ". %s",
                         table->node, part->tape.nodes[table->node].name,
                         (uint64_t)part->held[table->node].capacity, enlarge);
    return error_set(error, CODE_RESOURCE_EXHAUSTED,
                     "node %" PRIu32 ": the table '%.60s' has %" PRIu64 " rows, and the new ids "
                     "would exceed its capacity of %" PRIu64 ". %s",
                     table->node, part->tape.nodes[table->node].name, table->claimed,
                     id_table_capacity(part, table),
                     id_table_capacity(part, table) < ID_INDEX_ROWS_MAX
                         ? enlarge
                         : "Divide the ids among several tables");
}

/* Sets push.row_numbers. The new ids stay in the indexes, also after an error. */
static enum code find_rows(struct push *push, bool is_accepted, struct error *error)
{
    uint64_t *numbers = malloc((push->n_terms + push->n_rows + 1) * sizeof *numbers);
    if (numbers == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    push->row_numbers = numbers;
    uint64_t first = push->n_terms;
    for (uint32_t i = 0; i < push->n_terms; i++) {
        const struct term *term = &push->terms[i];
        struct id_table *table = table_of(term);
        if (table == nullptr)
            continue;
        numbers[i] = first;
        const uint64_t most =
            is_accepted ? ID_INDEX_ROWS_MAX : id_table_capacity(push->part, table);
        if (!id_table_claim(table, term_ids(term, push->body), term->length, most, numbers + first))
            return refuse_claim(push->part, table, error);
        id_table_fit_capacity(push->part, table);
        first += term->length;
    }
    return CODE_OK;
}

static void keep_claims(struct round *round, const struct push *push)
{
    for (const struct term *t = push->terms; t < push->terms + push->n_terms; t++)
        if (table_of(t) != nullptr)
            round->changes[t->node].claimed_rows = table_of(t)->claimed = table_of(t)->index.count;
}

static bool lacks_reservation(const struct push *push)
{
    for (const struct term *t = push->terms; t < push->terms + push->n_terms; t++)
        if (table_of(t) != nullptr && table_of(t)->index.count > table_of(t)->reserved)
            return true;
    return false;
}

/* Plans for the rows in the indexes. */
static void plan_rows(struct part *part, bool has_spare)
{
    part->list_bytes -= admission_bytes_of_size(part);
    for (struct id_table *t = part->id_tables; t < part->id_tables + part->n_id_tables; t++) {
        const uint64_t rows = t->index.count;
        const uint64_t roomy = least(rows + rows / SPARE_SHARE, id_table_capacity(part, t));
        if (rows > t->claimed && (rows > t->reserved || !has_spare))
            arrays_reserve_rows(part, t, has_spare ? roomy : rows);
    }
    part->list_bytes += admission_bytes_of_size(part);
}

static void forget_claims(struct part *part)
{
    part->list_bytes -= admission_bytes_of_size(part);
    for (struct id_table *t = part->id_tables; t < part->id_tables + part->n_id_tables; t++) {
        if (t->index.count == t->claimed)
            continue;
        id_table_forget_claims(t);
        arrays_reserve_rows(part, t, t->claimed);
    }
    part->list_bytes += admission_bytes_of_size(part);
}

static enum code admit_rows(struct core *core, struct part *part, bool has_spare,
                            struct reply *reply)
{
    error_clear(&reply->error);
    plan_rows(part, has_spare);
    if (admission_check(core, part->job, part, &part->reservation, reply) != CODE_OK)
        return reply->error.code;
    return snapshots_admit_growth(core, part, &reply->error);
}

enum code new_rows_claim(struct core *core, struct update *update, struct round *round,
                         struct push *push, struct reply *reply)
{
    struct part *part = push->part;
    if (part->n_id_tables == 0)
        return CODE_OK;
    const uint64_t list_bytes = part->list_bytes;
    enum code code = find_rows(push, false, &reply->error);
    if (code == CODE_OK && lacks_reservation(push) &&
        admit_rows(core, part, true, reply) != CODE_OK &&
        (code = admit_rows(core, part, false, reply)) != CODE_OK)
        error_prefix(&reply->error, "there is no room for the new rows: ");
    if (code == CODE_OK)
        keep_claims(round, push);
    else
        forget_claims(part);
    if (part->list_bytes != list_bytes) {
        memory_reserve(&core->memory, part, &part->reservation);
        admission_collect(core, part);
    }
    if (code == CODE_UNAVAILABLE)
        snapshots_make_room(core, update);
    return code;
}

bool new_rows_restore(struct core *core, struct round *round, struct push *push)
{
    struct part *part = push->part;
    struct error error;
    if (part->n_id_tables == 0 || weights_are_loading(part))
        return true;
    if (find_rows(push, true, &error) != CODE_OK)
        return false;
    if (lacks_reservation(push)) {
        plan_rows(part, true);
        memory_reserve(&core->memory, part, &part->reservation);
    }
    keep_claims(round, push);
    return true;
}

static bool restore_list(struct core *core, struct round *round, struct list *pushes)
{
    list_each (link, pushes)
        if (!new_rows_restore(core, round, list_entry(link, struct push, link)))
            return false;
    return true;
}

bool new_rows_restore_all(struct core *core, struct part *part)
{
    list_each (link, &part->rounds) {
        struct round *round = list_entry(link, struct round, link);
        if (!restore_list(core, round, &round->staged))
            return false;
        for (uint32_t w = 0; round->held != nullptr && w < part->rules.world_size; w++)
            if (round->held[w].next != nullptr && !restore_list(core, round, &round->held[w]))
                return false;
    }
    return true;
}

void new_rows_end_restore(struct core *core, struct part *part)
{
    part->list_bytes -= admission_bytes_of_size(part);
    for (struct id_table *t = part->id_tables; t < part->id_tables + part->n_id_tables; t++)
        arrays_reserve_rows(part, t, t->claimed);
    part->list_bytes += admission_bytes_of_size(part);
    memory_reserve(&core->memory, part, &part->reservation);
}
