/* What the owner of held weights watches, as JSON: the version, the learning rate, the tables, the
 * disk and the last export. */
#include <inttypes.h>
#include <stdio.h>

#include "admin/admin_internal.h"
#include "core/rounds/damage.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/weights.h"

constexpr uint32_t TABLES_SHOWN = 256;
constexpr unsigned FULL_TABLES_SHOWN = 6;
constexpr unsigned FULL_PERCENT = 90; /* a table or disk that is so full needs attention */

static bool is_nearly_full(double used, double size)
{
    return size > 0 && 100 * used >= FULL_PERCENT * size;
}

static void write_optimizers(struct text *out, const struct part *part)
{
    text_key(out, "optimizers");
    text_add(out, "[");
    for (unsigned kinds = part->optimizer_kinds; kinds != 0; kinds &= kinds - 1)
        text_format(out, "\"%s\"%s", optimizer_name((enum optimizer_kind)__builtin_ctz(kinds)),
                    (kinds & (kinds - 1)) != 0 ? "," : "");
    text_add(out, "]");
    if (!part->last_rates.exists)
        return;
    text_key(out, "lr");
    text_real(out, part->last_rates.highest);
    text_key(out, "lowest_lr");
    text_real(out, part->last_rates.lowest);
}

/* A share has about as many rows as each other one. */
static void write_full_tables(struct text *out, const struct part *part)
{
    const double shares = part_is_share(part) ? part->spread.servers : 1;
    unsigned n = 0;
    for (uint32_t i = 0; i < part->n_id_tables && n < FULL_TABLES_SHOWN; i++) {
        const struct id_table *table = &part->id_tables[i];
        const double stored = (double)table->stored;
        if (!is_nearly_full(stored * shares, (double)part->held[table->node].capacity) &&
            !is_nearly_full(stored, (double)id_table_capacity(part, table)))
            continue;
        char sentence[256];
        const char *name = part->tape.nodes[table->node].name;
        snprintf(sentence, sizeof sentence,
                 "the table '%.160s' is at least %u%% full. To enlarge it, call create_job() with "
                 "a larger capacity",
                 name, FULL_PERCENT);
        text_add(out, n++ == 0 ? ",\"full_tables\":[" : ",");
        text_json(out, sentence);
    }
    text_add(out, n > 0 ? "]" : "");
}

/* A list, to which a client adds the disks of the other shares. */
static void write_disk(struct text *out, const struct admin_numbers *numbers, bool may_grow)
{
    const uint64_t size = numbers->state_size_bytes;
    const uint64_t used = size > numbers->state_free_bytes ? size - numbers->state_free_bytes : 0;
    text_format(out, ",\"disks\":[{\"used_bytes\":%" PRIu64, used);
    text_number(out, "size_bytes", size);
    text_bool(out, "is_nearly_full", may_grow && is_nearly_full((double)used, (double)size));
    text_add(out, "}]");
}

void held_write_summary(struct text *out, const struct part *part,
                        const struct admin_numbers *numbers)
{
    const struct rows_in_use rows = id_tables_count(part);
    const bool may_grow = part->job->ended_ms == 0;
    struct error damage;
    text_number(out, "weights_bytes", part->grads_bytes + rows.weights_bytes);
    write_optimizers(out, part);
    if (rows.capacity > 0) {
        text_number(out, "stored_rows", rows.stored);
        text_number(out, "capacity", rows.capacity);
    }
    if (may_grow)
        write_full_tables(out, part);
    if (numbers->state_size_bytes > 0 && part->rules.durability == DURABILITY_SERVER)
        write_disk(out, numbers, may_grow);
    if (part->last_export_ms != 0)
        text_number(out, "export_age_ms", age_at(numbers->now_ms, part->last_export_ms));
    if (part->weights != nullptr)
        text_number(out, "version", weights_version(part));
    if (damage_check(part, &damage) != CODE_OK)
        text_string(out, "damage", damage.message);
    if (part->overflowed != nullptr)
        text_number(out, "overflowed_node", (uint64_t)(part->overflowed - part->tape.nodes));
}

/* The later nodes of a share have the shapes of the whole model, behind a 0. */
static uint64_t fixed_rows(const struct part *part, size_t id)
{
    const size_t whole = part->spread.model_nodes + id;
    if (part_is_share(part) && whole < part->tape.size && part->tape.nodes[whole].ndim > 1)
        return part->tape.nodes[whole].shape[1];
    return part->tape.nodes[id].shape[0];
}

void held_write_tables(struct text *out, const struct part *part)
{
    uint32_t n = 0;
    for (size_t id = 0; id < part->tape.size && n < TABLES_SHOWN; id++) {
        const struct node *node = &part->tape.nodes[id];
        const struct held_node *held = &part->held[id];
        if (node->rows == 0 || node->auxiliary)
            continue;
        text_format(out, "%s{\"id\":%zu", n++ == 0 ? ",\"tables\":[" : ",", id);
        text_string(out, "name", node->name);
        text_number(out, "rows",
                    held->table != nullptr ? held->table->stored : fixed_rows(part, id));
        if (held->table != nullptr)
            text_number(out, "capacity", held->capacity);
        text_add(out, "}");
    }
    text_add(out, n > 0 ? "]" : "");
}
