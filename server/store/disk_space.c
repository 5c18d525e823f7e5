/* The space of the file `tensors`: which bodies and slots have it, and when it is taken from the file
 * system or goes back. Step 5 in disk_store.c has the rules. */
#include <stdlib.h>
#include <sys/param.h>

#include "store/disk_store_internal.h"

void space_place(struct disk_store *w, struct disk_body *body)
{
    ranges_place(&w->ranges, &body->range);
    body->stored.offset = body->range.offset;
}

static void end_extension(struct disk_store *w, struct disk_body *slot)
{
    if (slot->extension != nullptr)
        space_release_body(w, slot->extension, true);
    slot->extension = nullptr;
}

static void end_slot(struct disk_store *w, struct disk_body *body)
{
    if (!list_empty(&body->of_unallocated))
        w->unallocated_bytes -= body->range.bytes - body->allocated;
    end_extension(w, body);
    list_remove(&body->of_unallocated);
    list_remove(&body->of_slots);
    body->owner = 0;
}

void space_free_body(struct disk_store *w, struct disk_body *body)
{
    end_slot(w, body);
    ranges_remove(&w->ranges, &body->range);
    list_remove(&body->list);
    free(body->piece);
    free(body);
}

bool space_is_short(struct disk_store *w)
{
    w->free_bytes = disk_free_bytes(w->disk);
    return w->free_bytes < disk_bytes(w->disk, DISK_TENSORS);
}

void space_release_body(struct disk_store *w, struct disk_body *body, bool sweeps)
{
    if (sweeps) {
        ranges_sweep(&w->ranges, body->range.offset, body->range.bytes);
        w->unswept_bytes += body->range.bytes;
    }
    space_free_body(w, body);
}

static void sweep_file(struct disk_store *w)
{
    ranges_sweep(&w->ranges, 0, disk_bytes(w->disk, DISK_TENSORS));
}

uint64_t disk_store_room(struct store *store, bool measures)
{
    struct disk_store *w = on_disk(store);
    if (measures)
        w->free_bytes = disk_free_bytes(w->disk);
    if (w->free_bytes == UINT64_MAX)
        return 0;
    const uint64_t bytes = w->free_bytes + w->over_bytes + w->unswept_bytes;
    return bytes > w->unallocated_bytes ? bytes - w->unallocated_bytes : 1;
}

uint64_t disk_store_room_in_doubt(struct store *store)
{
    const struct disk_store *w = on_disk(store);
    return w->changes_space || space_has_task(w)
               ? w->unswept_bytes + LONG_TASK_PIECES * w->sizes.piece
               : 0;
}

struct disk_body *space_new_body(const struct disk_store *w, uint64_t length)
{
    struct disk_body *body = calloc(1, sizeof *body);
    if (body == NULL)
        return NULL;
    list_init(&body->range.place);
    list_init(&body->of_slots);
    list_init(&body->of_unallocated);
    list_init(&body->list);
    body->length = length;
    body->is_small = length < w->sizes.body_min;
    body->range.bytes = roundup(length, w->sizes.block);
    return body;
}

/* -- Slots -- */

static bool disk_has_space(struct disk_store *w, uint64_t bytes)
{
    const uint64_t room = disk_store_room(&w->store, true);
    return room == 0 || room >= bytes;
}

void space_begin_slot(struct disk_store *w, struct disk_body *body, uint64_t owner)
{
    body->owner = owner;
    body->is_snapshot = true;
    list_append(&w->slots, &body->of_slots);
}

/* A range whose space tasks will take, after the sweeps that are due. NULL: no memory. */
static struct disk_body *reserve(struct disk_store *w, uint64_t length)
{
    struct disk_body *body = space_new_body(w, length);
    if (body == nullptr)
        return nullptr;
    w->ranges.next = &w->ranges.all; /* the first gap that fits may be an earlier server's slot */
    space_place(w, body);
    list_append(&w->unallocated, &body->of_unallocated);
    w->unallocated_bytes += body->range.bytes;
    return body;
}

static struct disk_body *slot_new(struct disk_store *w, uint64_t owner, uint64_t length)
{
    struct disk_body *body = reserve(w, length);
    if (body != nullptr)
        space_begin_slot(w, body, owner);
    return body;
}

static uint64_t extended_bytes(const struct disk_body *slot)
{
    return slot->range.bytes + (slot->extension == nullptr ? 0 : slot->extension->range.bytes);
}

static bool is_unused(const struct disk_body *slot)
{
    return slot->part == 0 && slot->copy == nullptr;
}

/* An unused slot can still wait in w->over, and then stays there like any body. */
static void give_up_slot(struct disk_store *w, struct disk_body *slot)
{
    end_slot(w, slot);
    if (list_empty(&slot->list))
        space_release_body(w, slot, true);
    else
        w->over_bytes += slot->range.bytes;
}

/* A free slot is replaced by a larger one. Any other gets an extension until it is free. */
static void grow_slot(struct disk_store *w, struct disk_body *slot, uint64_t length)
{
    const uint64_t owner = slot->owner;
    if (is_unused(slot) && list_empty(&slot->list)) {
        give_up_slot(w, slot);
        slot_new(w, owner, length);
    } else {
        end_extension(w, slot);
        slot->extension = reserve(w, length - slot->range.bytes);
    }
}

static void grow_slots(struct disk_store *w, uint64_t owner, uint64_t length)
{
    list_each (link, &w->slots) {
        struct disk_body *slot = list_entry(link, struct disk_body, of_slots);
        if (slot->owner == owner && length > extended_bytes(slot))
            grow_slot(w, slot, length);
    }
}

struct disk_body *space_unused_slot(struct disk_store *w, uint64_t owner, uint64_t length)
{
    uint64_t room = length;
    list_each (link, &w->slots) {
        struct disk_body *slot = list_entry(link, struct disk_body, of_slots);
        if (slot->owner != owner || !is_unused(slot))
            continue;
        if (length <= slot->range.bytes)
            return slot;
        room = MAX(room, extended_bytes(slot));
        give_up_slot(w, slot);
    }
    return disk_has_space(w, room) ? slot_new(w, owner, room) : nullptr;
}

/* -- Records -- */

void space_name_body(struct disk_store *w, const struct record *record, struct disk_body *body)
{
    body->part = record->part;
    body->round = record->round;
    body->kind = record->kind;
    list_append(&w->parts[record->part % PART_LISTS], &body->list);
}

void space_end_body(struct disk_store *w, struct disk_body *body)
{
    list_remove(&body->list);
    body->over_after = w->batches + 1;
    list_append(&w->over, &body->list);
    body->part = 0;
    w->over_bytes += body->owner == 0 ? body->range.bytes : 0;
}

/* A slot with a snapshot ends with the other bodies, and one that is being written with its copy. */
static void end_slots(struct disk_store *w, uint64_t part)
{
    list_each (link, &w->slots) {
        struct disk_body *body = list_entry(link, struct disk_body, of_slots);
        if (body->owner != part)
            continue;
        end_slot(w, body);
        if (is_unused(body))
            space_end_body(w, body);
    }
}

void space_note_part(struct disk_store *w, const struct record *record)
{
    for (unsigned i = 0; record->kind == RECORD_PART && record->snapshot_bytes > 0 && i < 2; i++)
        slot_new(w, record->part, record->snapshot_bytes);
    if (record->kind == RECORD_RESERVATION && record->snapshot_bytes > 0)
        grow_slots(w, record->part, record->snapshot_bytes);
    if (record->kind != RECORD_GONE)
        return;
    end_slots(w, record->part);
    w->deleting_batch = w->batches + 1;
}

/* -- Tasks -- */

bool space_has_task(const struct disk_store *w)
{
    return !w->changes_space && (!ranges_are_swept(&w->ranges) || !list_empty(&w->unallocated));
}

void space_trim(struct disk_store *w)
{
    if (!disk_log_is_replaced(w->disk))
        disk_trim(w->disk, DISK_TENSORS, ranges_end(&w->ranges));
}

bool space_take_task(struct disk_store *w, struct disk_task *task)
{
    if (!space_has_task(w))
        return false;
    if (!ranges_are_swept(&w->ranges)) {
        const struct range *gap = &w->ranges.gap;
        w->changes_space = ranges_next_gap(&w->ranges);
        *task = (struct disk_task){
            .store = w, .kind = TASK_PUNCH, .at = gap->offset, .bytes = gap->bytes};
        if (w->changes_space)
            return true;
        space_trim(w);
        w->free_bytes = disk_free_bytes(w->disk);
        w->unswept_bytes = 0;
    }
    if (list_empty(&w->unallocated))
        return false;
    struct disk_body *slot = list_entry(w->unallocated.next, struct disk_body, of_unallocated);
    const uint64_t bytes =
        MIN(slot->range.bytes - slot->allocated, LONG_TASK_PIECES * w->sizes.piece);
    *task = (struct disk_task){.store = w,
                               .kind = TASK_ALLOCATE,
                               .at = slot->range.offset + slot->allocated,
                               .bytes = bytes};
    slot->allocated += bytes;
    w->unallocated_bytes -= bytes;
    if (slot->allocated == slot->range.bytes)
        list_remove(&slot->of_unallocated);
    return w->changes_space = true;
}

void space_release_bodies(struct disk_store *w, uint64_t batch)
{
    if (list_empty(&w->over) && list_empty(&w->slots) && batch != w->deleting_batch)
        return;
    const bool sweeps = space_is_short(w) || batch == w->deleting_batch;
    list_each (link, &w->over) {
        struct disk_body *body = list_entry(link, struct disk_body, list);
        if (body->over_after > batch)
            break;
        list_remove(link);
        if (body->owner != 0) /* after a snapshot, a small disk has the most room for a new log */
            w->compact_early_at = 0;
        if (body->copy != nullptr) { /* the next snapshot has waited for this slot */
            list_append(&w->queue, link);
        } else if (body->owner == 0) {
            w->over_bytes -= body->range.bytes;
            space_release_body(w, body, sweeps);
        } else if (body->extension != nullptr) {
            grow_slot(w, body, extended_bytes(body));
        }
    }
    if (batch == w->deleting_batch) /* earlier bodies of the part have left gaps */
        sweep_file(w);
}

void space_restore(struct disk_store *w)
{
    list_each (link, &w->slots) {
        const struct disk_body *body = list_entry(link, struct disk_body, of_slots);
        if (body->part != 0)
            slot_new(w, body->owner, body->length);
    }
    sweep_file(w);
}
