/* The key-value store of a part. docs/reference/protocol.md has the rules under "Keys".
 *
 * A put:
 * 1. If it is a repeated one, it gets the answer that its writer got last.
 * 2. If its condition is not met, nothing is recorded. A restarted server decides such a put anew,
 *    which is right because the put has changed nothing.
 * 3. Everything that can fail comes next: limits, room in the store, memory.
 * 4. The table changes and gets a new version. Reads that wait for these keys are answered.
 * 5. The change is recorded with its answer. When the records have grown to twice the size of the
 *    table, the whole table is recorded instead, so that the store can drop them.
 *
 * A deleted key leaves no trace but table.deleted_version. So a read cannot tell whether an earlier
 * deletion was one of its keys, and is answered at once. */
#include "core/requests/kv.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "core/requests/reply.h"
#include "core/rounds/admission.h"
#include "core/rounds/jobs.h"
#include "core/rounds/key_table.h"
#include "core/rounds/recording.h"
#include "core/state.h"

enum {
    SPARE_RECORD_BYTES = 16 << 10 /* a small table is not recorded as a whole again and again */
};

struct waiting_read {
    struct list link;      /* key_table.reads, or kv_state.answered */
    struct list peer_link; /* peer.reads */
    struct heap_node deadline;
    struct action action;
    struct reply reply;
    char prefix[];
};

static struct part *part_of_table(struct key_table *table)
{
    return list_entry(table, struct part, key_table);
}

static uint64_t within_limit_ms(uint64_t ms)
{
    return ms < LIMIT_TIME_MS ? ms : LIMIT_TIME_MS;
}

static enum code check_key_length(const char *key, struct error *error)
{
    const size_t n = strlen(key);
    return n <= LIMIT_KEY
               ? CODE_OK
               : error_set(error, CODE_INVALID_ARGUMENT,
                           "a key has at most %d bytes, and this one has %zu", LIMIT_KEY, n);
}

/* -- Reads -- */

static void stop_waiting(struct core *core, struct waiting_read *read)
{
    heap_remove(&core->kv_state.read_deadlines, &read->deadline);
    list_remove(&read->link);
    list_remove(&read->peer_link);
    read->reply.peer->n_reads--;
}

static void answer_waiting_read(struct core *core, struct update *update, struct waiting_read *read)
{
    stop_waiting(core, read);
    list_append(&core->kv_state.answered, &read->link);
    reply_send(core, update, &read->action, &read->reply);
}

/* Answers the reads that have chosen a key in the range. */
static void wake_reads(struct core *core, struct update *update, struct key_table *table,
                       struct key_range changed)
{
    list_each (link, &table->reads) {
        struct waiting_read *read = list_entry(link, struct waiting_read, link);
        const struct key_range own = key_table_find(table, read->reply.chosen);
        if ((own.begin > changed.begin ? own.begin : changed.begin) <
            (own.end < changed.end ? own.end : changed.end))
            answer_waiting_read(core, update, read);
    }
}

/* A version above that of the table is from a part that was deleted since. */
static bool may_have_changed(const struct key_table *table, const struct read_offer *offer)
{
    if (offer->after_version > table->version || offer->after_version < table->deleted_version)
        return true;
    const struct key_range range = key_table_find(table, offer->chosen);
    for (size_t i = range.begin; i < range.end; i++)
        if (table->values[i]->version > offer->after_version)
            return true;
    return false;
}

static enum code begin_waiting(struct core *core, const struct event *event, struct reply *reply)
{
    const struct read_offer *offer = event->read;
    const size_t prefix_bytes = strlen(offer->chosen.prefix) + 1;
    if (event->peer->n_reads >= LIMIT_WAITING_READS)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED,
                         "%d reads of this connection wait already", LIMIT_WAITING_READS);
    struct waiting_read *read = calloc(1, sizeof *read + prefix_bytes);
    if (read == NULL)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    read->reply = *reply;
    read->reply.chosen.prefix = memcpy(read->prefix, offer->chosen.prefix, prefix_bytes);
    list_append(&reply->part->key_table.reads, &read->link);
    list_append(&event->peer->reads, &read->peer_link);
    event->peer->n_reads++;
    heap_insert(&core->kv_state.read_deadlines, &read->deadline,
                event->now_ms + within_limit_ms(offer->wait_ms));
    return CODE_OK;
}

void kv_read(struct core *core, const struct event *event, struct update *update)
{
    const struct read_offer *offer = event->read;
    struct reply *reply = reply_to(update, event);
    reply->chosen = offer->chosen;
    reply->without_values = offer->without_values;
    const struct part *part = parts_need(core, offer->job, offer->part, reply);
    if (part != NULL)
        job_use(core, event->peer, part->job);
    if (part != NULL && check_key_length(offer->chosen.prefix, &reply->error) == CODE_OK &&
        offer->wait_ms > 0 && !may_have_changed(&part->key_table, offer) &&
        begin_waiting(core, event, reply) == CODE_OK)
        return;
    if (reply->error.code != CODE_OK)
        error_prefix(&reply->error, "cannot read keys: ");
    reply_send(core, update, &update->action, reply);
}

void kv_refuse_reads(struct core *core, struct update *update, struct part *part, enum code code,
                     const char *why)
{
    list_each (link, &part->key_table.reads) {
        struct waiting_read *read = list_entry(link, struct waiting_read, link);
        error_set(&read->reply.error, code, "cannot read keys: %s", why);
        answer_waiting_read(core, update, read);
    }
}

void kv_forget_reads(struct core *core, struct peer *peer)
{
    list_each (link, &peer->reads) {
        struct waiting_read *read = list_entry(link, struct waiting_read, peer_link);
        stop_waiting(core, read);
        free(read);
    }
}

void kv_free_answered(struct core *core)
{
    list_each (link, &core->kv_state.answered)
        free(list_entry(link, struct waiting_read, link));
    list_init(&core->kv_state.answered);
}

/* -- Changes -- */

/* The first version of a table counts as a deletion: an earlier part may have had its name. */
static void next_version(struct core *core, struct key_table *table, bool deletes)
{
    const bool is_first = table->version == 0;
    table->version = ++core->kv_state.version;
    if (deletes || is_first)
        table->deleted_version = table->version;
}

static uint64_t change_bytes(const struct key_change *change)
{
    uint64_t bytes = RECORD_OWN_BYTES + change->n_answers * sizeof *change->answers;
    for (size_t i = 0; i < change->n_values; i++)
        bytes += key_value_cost(change->values[i]);
    return bytes + (change->deleted.prefix == NULL ? 0 : strlen(change->deleted.prefix));
}

/* Records a change that the table has already. */
static void record_change(struct core *core, struct key_table *table, struct key_change change)
{
    table->recorded_bytes += change_bytes(&change);
    if (table->recorded_bytes > 2 * key_table_bytes(table) + SPARE_RECORD_BYTES) {
        change = (struct key_change){.values = table->values,
                                     .n_values = table->n_values,
                                     .answers = table->answers,
                                     .n_answers = table->n_answers};
        table->generation++;
        table->recorded_bytes = change_bytes(&change);
    }
    change.version = table->version;
    record_add(core, part_of_table(table), &core->kv_state.record,
               (struct record){.kind = RECORD_KEYS, .round = table->generation, .keys = change});
}

static void delete_keys(struct core *core, struct update *update, struct key_table *table,
                        struct key_choice chosen)
{
    const struct key_range range = key_table_find(table, chosen);
    next_version(core, table, range.begin < range.end);
    wake_reads(core, update, table, range);
    key_table_erase(table, range);
}

/* -- Puts -- */

static enum code check_put(const struct put_offer *offer, struct error *error)
{
    if (offer->writer == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "the put names no writer");
    if (offer->has_value && offer->key[0] == '\0')
        return error_set(error, CODE_INVALID_ARGUMENT, "a key needs at least one byte");
    if (offer->bytes > LIMIT_VALUE_BYTES)
        return error_set(error, CODE_TOO_LARGE,
                         "a value has at most %d bytes, and this one has %" PRIu64,
                         LIMIT_VALUE_BYTES, offer->bytes);
    return check_key_length(offer->key, error);
}

/* Reserves memory for values of so many bytes, and for the answer to one more writer. The array of
 * answers is at most half empty. */
static enum code reserve_for_keys(struct core *core, uint64_t value_bytes, struct reply *reply)
{
    const size_t answers = reply->part->key_table.n_answers + 1;
    const struct reservation reservation = admission_reservation_for_keys(
        reply->part, value_bytes + 2 * answers * sizeof(struct put_answer));
    return admission_grow(core, reply->part, &reservation, reply);
}

/* Checks the limits, and stores the value. range: the old value of the key, or its place. */
static enum code put_value(struct core *core, struct update *update, struct key_value value,
                           struct key_range range, struct reply *reply)
{
    struct key_table *table = &reply->part->key_table;
    const bool is_new = range.begin == range.end;
    const uint64_t bytes = table->value_bytes + key_value_cost(&value) -
                           (is_new ? 0 : key_value_cost(table->values[range.begin]));
    if (table->n_values + is_new > LIMIT_KEYS || bytes > LIMIT_KEY_TABLE_BYTES)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED,
                         "a part has at most %d keys, with %" PRIu64 " bytes together; delete some",
                         LIMIT_KEYS, LIMIT_KEY_TABLE_BYTES);
    if (reserve_for_keys(core, bytes, reply) != CODE_OK)
        return reply->error.code;
    struct key_value *kept = key_table_prepare(table, &value);
    if (kept == NULL)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    next_version(core, table, false);
    kept->version = table->version;
    key_table_erase(table, range);
    key_table_insert(table, range.begin, kept);
    wake_reads(core, update, table, (struct key_range){range.begin, range.begin + 1});
    return CODE_OK;
}

/* Applies and records a new put, if its condition is met. Sets reply->version. */
static enum code decide_put(struct core *core, const struct event *event, struct update *update,
                            struct reply *reply)
{
    const struct put_offer *offer = event->put;
    struct key_table *table = &reply->part->key_table;
    const struct key_value value = {.key = offer->key, .data = offer->data, .bytes = offer->bytes};
    const struct key_range range = key_table_find(table, (struct key_choice){offer->key, true});
    struct key_value *old = range.begin < range.end ? table->values[range.begin] : NULL;
    if (offer->has_if_version && offer->if_version != (old ? old->version : 0)) {
        key_table_remember(table,
                           (struct put_answer){offer->writer, offer->sequence, reply->version});
        return CODE_OK;
    }
    if (record_check_room(core, reply->part, &reply->error) != CODE_OK)
        return reply->error.code;
    struct key_change change = {.n_answers = 1};
    if (!offer->has_value) {
        change.deleted = (struct key_choice){offer->key, offer->exact};
        delete_keys(core, update, table, change.deleted);
    } else if (put_value(core, update, value, range, reply) == CODE_OK) {
        change.values = &table->values[range.begin];
        change.n_values = 1;
    } else {
        return reply->error.code;
    }
    reply->version = table->version;
    key_table_remember(table, (struct put_answer){offer->writer, offer->sequence, reply->version});
    change.answers = &table->answers[table->n_answers - 1];
    record_change(core, table, change);
    return CODE_OK;
}

static enum code take_put(struct core *core, const struct event *event, struct update *update,
                          struct reply *reply)
{
    const struct put_offer *offer = event->put;
    struct part *part = parts_need(core, offer->job, offer->part, reply);
    if (part == NULL || check_put(offer, &reply->error) != CODE_OK)
        return reply->error.code;
    struct key_table *table = &part->key_table;
    job_use(core, event->peer, part->job);
    const struct put_answer *last = key_table_answer(table, offer->writer);
    if (last != NULL && last->sequence > offer->sequence)
        return error_set(&reply->error, CODE_CONFLICT,
                         "the same client has already sent a later put");
    if (last != NULL && last->sequence == offer->sequence) {
        reply->version = last->version;
        return CODE_OK;
    }
    if (last == NULL && reserve_for_keys(core, table->value_bytes, reply) != CODE_OK)
        return reply->error.code;
    if (!key_table_prepare_answer(table))
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    return decide_put(core, event, update, reply);
}

void kv_put(struct core *core, const struct event *event, struct update *update,
            struct reply *reply)
{
    if (take_put(core, event, update, reply) != CODE_OK)
        error_prefix(&reply->error, "cannot put key '%.80s': ", event->put->key);
}

/* -- Time -- */

uint64_t kv_wake_ms(const struct core *core)
{
    const struct heap_node *read = heap_first(&core->kv_state.read_deadlines);
    return read != NULL ? read->key : NO_WAKE;
}

void kv_tick(struct core *core, struct update *update, uint64_t now_ms)
{
    struct kv_state *state = &core->kv_state;
    struct heap_node *first;
    while ((first = heap_first(&state->read_deadlines)) != NULL && first->key <= now_ms)
        answer_waiting_read(core, update, list_entry(first, struct waiting_read, deadline));
}

/* -- Records -- */

const struct part *kv_room_needed(const struct core *core, const struct event *event,
                                  uint64_t *bytes)
{
    const struct part *part = parts_find(core, event->put->job, event->put->part);
    if (part != NULL)
        *bytes = 2 * RECORD_OWN_BYTES + key_table_bytes(&part->key_table) + KEY_OWN_BYTES +
                 LIMIT_KEY + event->put->bytes;
    return part;
}

bool key_restore(struct core *core, struct part *part, const struct record *record)
{
    const struct key_change *change = &record->keys;
    struct key_table *table = &part->key_table;
    if (change->deleted.prefix != NULL)
        key_table_erase(table, key_table_find(table, change->deleted));
    for (size_t i = 0; i < change->n_values; i++) {
        struct key_value *kept = key_table_prepare(table, change->values[i]);
        if (kept == NULL)
            return false;
        const struct key_choice chosen = {kept->key, true};
        const struct key_range old = key_table_find(table, chosen);
        key_table_erase(table, old);
        key_table_insert(table, old.begin, kept);
    }
    for (size_t i = 0; i < change->n_answers; i++) {
        if (!key_table_prepare_answer(table))
            return false;
        key_table_remember(table, change->answers[i]);
    }
    table->version = table->deleted_version = change->version;
    table->generation = record->round;
    table->recorded_bytes += change_bytes(change);
    if (core->kv_state.version < change->version)
        core->kv_state.version = change->version;
    return true;
}
