#include "core/rounds/snapshots.h"

#include <inttypes.h>
#include <stdlib.h>

#include "core/rounds/pins.h"
#include "core/rounds/recording.h"

constexpr uint64_t LOGGED_MODELS_MAX = 4;
constexpr uint64_t LARGE_LIMIT_BYTES = 1 << 30;
/* A store keeps its records in memory. They may take this share of LOGGED_MODELS_MAX models. */
constexpr uint64_t RECORD_SHARE = 64;
constexpr uint64_t ROUND_RECORD_BYTES = 1024; /* of a push without terms, and of its round */
constexpr uint64_t SLOT_SPARE_SHARE = 16;     /* a slot grows by 1/16 and 1 MiB beyond its need */
constexpr uint64_t SLOT_SPARE_BYTES = 1 << 20;
constexpr uint64_t RETRY_SNAPSHOT_MS = 1000;
constexpr uint64_t LOG_ROOM_BYTES = 4 << 20; /* for a store's log to grow, and to be compacted */

/* A part keeps this between its snapshots, because a record lives until the next step. */
struct snapshot {
    struct sums_copy copy;
    struct record record;
    uint64_t replaced_bytes; /* part.logged_bytes at the pinned version */
    bool had_overflowed;     /* at that version */
    uint64_t retry_at_ms;
    struct node_sum nodes[]; /* of the record */
};

/* -- Sizes -- */

static bool has_snapshots(const struct core *core, const struct part *part)
{
    return part->rules.holds_weights && is_recorded(core, part);
}

static uint64_t quorum_bytes(const struct part *part)
{
    return part->planned_bytes / part->rules.world_size * part->rules.quorum;
}

/* Each part needs room for a whole round. Otherwise unfinished rounds of several parts could fill
 * the store, and wait for each other for ever. */
static uint64_t unpromised_room(const struct core *core)
{
    uint64_t room = left_of(core->store_room, LOG_ROOM_BYTES);
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        if (!has_snapshots(core, part) || part->is_damaged)
            continue;
        const uint64_t stored = part->logged_bytes + round_open(part)->bytes;
        room = left_of(room, left_of(quorum_bytes(part), stored));
    }
    return room;
}

enum code snapshots_admit(const struct core *core, const struct part *part, struct error *error)
{
    if (!has_snapshots(core, part))
        return CODE_OK;
    const uint64_t needed = 2 * part->model_bytes + quorum_bytes(part);
    const uint64_t room = unpromised_room(core);
    if (needed <= room)
        return CODE_OK;
    return error_set(error, CODE_RESOURCE_EXHAUSTED,
                     "the job needs %" PRIu64 " bytes (%" PRIu64 " MiB) of disk for two copies of "
                     "its weights and the pushes of a round, and %" PRIu64
                     " are free in the server's state directory (--state-dir), besides what its "
                     "log and other jobs need",
                     needed, (needed + (1 << 20) - 1) >> 20, room);
}

enum code snapshots_admit_growth(struct core *core, struct part *part, struct error *error)
{
    if (!has_snapshots(core, part) || part->model_bytes <= part->slot_bytes)
        return CODE_OK;
    const uint64_t room = left_of(unpromised_room(core), core->store_room_in_doubt);
    const uint64_t needed = 2 * (part->model_bytes - part->slot_bytes);
    const bool may_get_room = core->store_room_in_doubt > 0 || needed <= room + part->logged_bytes;
    if (needed > room)
        return error_set(error, may_get_room ? CODE_UNAVAILABLE : CODE_RESOURCE_EXHAUSTED,
                         "the job needs another %" PRIu64 " bytes of disk, and %" PRIu64
                         " are free in the server's state directory (--state-dir)",
                         needed, room);
    const uint64_t spare = part->model_bytes / SLOT_SPARE_SHARE + SLOT_SPARE_BYTES;
    part->slot_bytes = part->model_bytes + least(spare, (room - needed) / 4);
    record_reservation(core, part);
    return CODE_OK;
}

void snapshots_restore_room(struct core *core)
{
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (!has_snapshots(core, part) || part->is_damaged || part->model_bytes <= part->slot_bytes)
            continue;
        part->slot_bytes = part->model_bytes;
        record_reservation(core, part);
    }
}

uint64_t snapshots_log_bytes(const struct part *part)
{
    const bool has_log = part->rules.holds_weights && part->rules.durability == DURABILITY_SERVER;
    return has_log ? part->model_bytes / RECORD_SHARE * LOGGED_MODELS_MAX : 0;
}

static uint64_t limit_of(const struct core *core, const struct part *part)
{
    const uint64_t bytes = part->model_bytes;
    return most(least(LOGGED_MODELS_MAX * bytes, most(bytes, LARGE_LIMIT_BYTES)),
                core->config.logged_bytes_min);
}

static uint64_t bound_of(const struct core *core, const struct part *part)
{
    const uint64_t limit = limit_of(core, part);
    return limit + most(part->model_bytes, limit / LOGGED_MODELS_MAX) / 2;
}

/* The bytes of the pushes, or what their records count as, if that is more. */
static uint64_t cost_of(const struct core *core, const struct round *round)
{
    const uint64_t records =
        most(round->pushes, 1) * ROUND_RECORD_BYTES + round->terms * RECORD_TERM_BYTES;
    const uint64_t factor = RECORD_SHARE / LOGGED_MODELS_MAX * limit_of(core, round->part) /
                            most(round->part->model_bytes, 1);
    return most(round->bytes, least(factor, RECORD_SHARE) * records);
}

/* -- Rounds -- */

bool snapshot_holds_up(const struct core *core, const struct round *round)
{
    const struct part *part = round->part;
    const struct pin *pin = part->pins[PIN_OF_SNAPSHOT];
    if (pin == nullptr)
        return false;
    const uint64_t replaced = part->snapshot->replaced_bytes;
    const uint64_t room = left_of(bound_of(core, part), replaced);
    return part->logged_bytes - replaced + cost_of(core, round) >
               grown_allowance(room, pin->read, pin->bytes) ||
           !pin_has_room(pin, round);
}

bool snapshot_must_close(const struct core *core, const struct round *round)
{
    const struct part *part = round->part;
    /* A refused push can lower the bound during a fold, and snapshots must end in their order. */
    return part->pins[PIN_OF_SNAPSHOT] == nullptr &&
           part->logged_bytes + cost_of(core, round) > bound_of(core, part);
}

void snapshots_count_round(const struct core *core, const struct round *round, bool has_snapshot)
{
    struct part *part = round->part;
    part->logged_bytes = has_snapshot ? 0 : part->logged_bytes + cost_of(core, round);
    if (round->copy.failed) /* the next attempt should not come at once */
        part->logged_bytes /= 2;
}

/* -- A snapshot that reads a pin -- */

static void begin(struct core *core, struct update *update, const struct round *closed)
{
    struct part *part = closed->part;
    if (part->snapshot == nullptr)
        part->snapshot =
            calloc(1, sizeof *part->snapshot + part->tape.size * sizeof(struct node_sum));
    struct snapshot *snapshot = part->snapshot;
    if (snapshot == nullptr || core->now_ms < snapshot->retry_at_ms)
        return;
    struct pin *pin = part->pins[PIN_OF_SNAPSHOT] = pin_new(part, closed->number);
    if (pin == nullptr)
        return;
    snapshot->replaced_bytes = part->logged_bytes;
    snapshot->had_overflowed = part->overflowed != nullptr;
    snapshot->copy = (struct sums_copy){.action = {.kind = ACTION_STORE, .copy = &snapshot->copy},
                                        .pin = pin,
                                        .snapshot_of = part->id,
                                        .bytes = pin->bytes,
                                        .ready = pin->bytes};
    core->stats.folds_running++;
    list_append(&update->actions, &snapshot->copy.action.link);
}

static bool can_begin(const struct core *core, const struct part *part)
{
    return is_recorded(core, part) && part->weights != nullptr && part->model_bytes > 0 &&
           part->logged_bytes > 0 && part->pins[PIN_OF_SNAPSHOT] == nullptr && !core->stopping &&
           !part->is_damaged;
}

void snapshot_begin_if_due(struct core *core, struct update *update, const struct round *closed)
{
    const struct part *part = closed->part;
    const bool is_due =
        part->logged_bytes > limit_of(core, part) || core->store_room < part->logged_bytes / 2;
    if (is_due && can_begin(core, part) && update != &core->restoring)
        begin(core, update, closed);
}

void snapshots_make_room(struct core *core, struct update *update)
{
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (part->pins[PIN_OF_SNAPSHOT] != nullptr)
            pin_note_wait(core, part->pins[PIN_OF_SNAPSHOT]);
        if (!can_begin(core, part))
            continue;
        const struct round *closed = round_newest_closed(part);
        const struct round *next = list_entry(closed->link.next, struct round, link);
        if (next->results == nullptr) /* no fold changes the weights */
            begin(core, update, closed);
    }
}

static void add_record(struct core *core, struct part *part, uint64_t version)
{
    struct snapshot *snapshot = part->snapshot;
    if (snapshot->had_overflowed)
        snapshot->nodes[part->overflowed - part->tape.nodes].out_of_range = true;
    record_add(core, part, &snapshot->record,
               (struct record){.kind = RECORD_SNAPSHOT,
                               .round = version,
                               .sums = {.bytes = snapshot->copy.bytes,
                                        .nodes = snapshot->nodes,
                                        .n_nodes = part->tape.size,
                                        .is_snapshot = true,
                                        .stored = snapshot->copy.stored.sums}});
}

void snapshot_on_stored(struct core *core, struct sums_copy *copy)
{
    struct pin *pin = copy->pin;
    struct part *part = pin->weights->part;
    core->stats.folds_running--;
    part->pins[PIN_OF_SNAPSHOT] = nullptr;
    if (copy->failed) {
        part->logged_bytes /= 2;
        part->snapshot->retry_at_ms = core->now_ms + RETRY_SNAPSHOT_MS;
    } else if (!part->deleted) {
        part->logged_bytes -= part->snapshot->replaced_bytes;
        add_record(core, part, pin->version);
    }
    pin_unref(core, pin);
}
