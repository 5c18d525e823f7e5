#include "core/elastic/checkpoint.h"

#include <inttypes.h>
#include <stdlib.h>

#include "core/elastic/elastic_job.h"
#include "core/rounds/admission.h"
#include "core/rounds/memory.h"
#include "core/rounds/pushes.h"
#include "core/rounds/recording.h"
#include "core/state.h"

enum {
    BLOB_OWN_BYTES = 1024, /* the structures of a blob, and its records in a store's memory */
    SPARE_BLOBS = 2,       /* room for blobs that arrive twice, or that a pull still reads */
    MOVING_BLOBS = 2 * LIMIT_FETCHED_BLOBS, /* room for blobs on their way to or from the disk */
    /* Bytes on the disk for each reserved byte. So --memory and quotas also limit the disk. */
    DISK_PER_MEMORY = 64,
    PINNED_CHECKPOINTS = 2 /* pins keep replaced blobs of at most so many times a checkpoint */
};

static const char no_memory[] = "memory is exhausted";

/* -- Blobs -- */

static int compare_blob_names(const struct blob_name *a, const struct blob_name *b)
{
    if (a->hash != b->hash)
        return a->hash < b->hash ? -1 : 1;
    if (a->check != b->check)
        return a->check < b->check ? -1 : 1;
    return (a->bytes > b->bytes) - (a->bytes < b->bytes);
}

/* Both point to a pointer to a name. A blob begins with its name. */
static int compare_name_pointers(const void *a, const void *b)
{
    return compare_blob_names(*(void *const *)a, *(void *const *)b);
}

static struct blob *find_among(struct blob *const *table, size_t n, struct blob_name name)
{
    const void *key = &name;
    struct blob *const *found =
        n == 0 ? NULL : bsearch(&key, table, n, sizeof *table, compare_name_pointers);
    return found == NULL ? NULL : *found;
}

struct blob *blob_find(const struct checkpoints *all, struct blob_name name)
{
    return find_among(all->table, all->n_table, name);
}

struct blob_name push_blob_name(const struct push *push)
{
    return (struct blob_name){push->digest.contributions[0], push->digest.contributions[1],
                              (uint32_t)push->body_bytes};
}

static bool table_reserve(struct checkpoints *all, size_t more)
{
    if (all->n_table + more <= all->capacity)
        return true;
    const size_t capacity = most(all->n_table + more, all->capacity + all->capacity / 2);
    struct blob **table = realloc(all->table, capacity * sizeof *table);
    if (table == NULL)
        return false;
    all->table = table;
    uint64_t *kept = realloc(all->kept, capacity * sizeof *kept);
    if (kept == NULL)
        return false;
    all->kept = kept;
    all->capacity = capacity;
    return true;
}

/* Appends a missing blob to the table, which must have room. NULL: there is no memory. */
static struct blob *table_append(struct checkpoints *all, struct blob_name name)
{
    struct blob *blob = malloc(sizeof *blob);
    if (blob == NULL)
        return NULL;
    *blob = (struct blob){.name = name, .refs = 1, .words = name.bytes / sizeof(int32_t)};
    blob->node = (struct node){.name = "",
                               .shape = &blob->words,
                               .ndim = 1,
                               .dtype = DTYPE_I32,
                               .elements = blob->words,
                               .bytes = name.bytes};
    list_init(&blob->link);
    all->table[all->n_table++] = blob;
    return blob;
}

static void table_sort(struct checkpoints *all)
{
    if (all->n_table > 1)
        qsort(all->table, all->n_table, sizeof *all->table, compare_name_pointers);
}

void blob_store(struct core *core, struct blob *blob, struct push *push,
                const struct stored_body *stored)
{
    struct checkpoints *all = &push->part->elastic->checkpoints;
    if (blob->push != NULL) /* the damaged copy */
        push_end(core, blob->push);
    blob->push = push;
    blob->is_missing = blob->is_damaged = false;
    blob->serial = ++all->last_serial;
    list_remove(&blob->link);
    list_append(&all->stored, &blob->link);
    all->n_missing--;
    /* The bytes stay in memory if they are nowhere else, or lie within the structure of the push. */
    if (stored == NULL || push->body_bytes <= PUSH_INLINE_BYTES)
        return;
    blob->stored = *stored;
    push->part->has_blobs_on_disk = true;
    push_free_body(core, push);
}

bool blob_is_in_memory(const struct blob *blob)
{
    return blob->push->body_place != BODY_GONE;
}

bool blob_is_dropped(const struct blob *blob)
{
    return list_empty(&blob->link);
}

void blob_unref(struct core *core, struct blob *blob)
{
    if (blob == NULL)
        return;
    if (--blob->refs > 0)
        return;
    if (blob->push != NULL)
        push_end(core, blob->push);
    free(blob);
}

/* Bytes that blobs need. */
struct blob_space {
    uint64_t memory;
    uint64_t disk;
};

/* A store may keep a small blob in its log, and then the blob stays in memory. */
static void add_blob_space(struct blob_space *space, const struct blob *blob, bool has_store)
{
    space->memory += sizeof(struct push) + sizeof(struct term);
    if (has_store && blob->name.bytes >= RECORD_TENSOR_BYTES)
        space->disk += blob->name.bytes;
    else
        space->memory += blob->name.bytes;
}

static void mark_blobs(const struct checkpoint *checkpoint)
{
    for (size_t i = 0; i < checkpoint->n_blobs; i++)
        checkpoint->blobs[i]->is_marked = true;
}

/* Marks the blobs of the checkpoint. Returns the space of those that were not marked before. */
static struct blob_space measure_blobs(const struct checkpoint *checkpoint, bool has_store)
{
    struct blob_space space = {0};
    for (size_t i = 0; i < checkpoint->n_blobs; i++) {
        if (!checkpoint->blobs[i]->is_marked)
            add_blob_space(&space, checkpoint->blobs[i], has_store);
        checkpoint->blobs[i]->is_marked = true;
    }
    return space;
}

/* Drops the blobs that no checkpoint and no pin lists, and leaves no blob marked. */
static void drop_unlisted(struct core *core, struct checkpoints *all)
{
    size_t n = 0;
    for (size_t i = 0; i < all->n_table; i++)
        all->table[i]->is_marked = false;
    mark_blobs(&all->current);
    mark_blobs(&all->pending);
    for (size_t i = 0; i < all->n_table; i++) {
        struct blob *blob = all->table[i];
        if (blob->is_marked || blob->blob_pins > 0) {
            blob->is_marked = false;
            all->table[n++] = blob;
        } else {
            all->has_dropped_blobs |= blob->push != NULL;
            list_remove(&blob->link);
            blob_unref(core, blob);
        }
    }
    all->n_table = n;
}

/* -- Checkpoints -- */

static void checkpoint_free(struct checkpoint *checkpoint)
{
    free(checkpoint->blobs);
    free(checkpoint->serials);
    *checkpoint = (struct checkpoint){.blobs = NULL};
}

static bool checkpoint_allocate(struct checkpoint *checkpoint, size_t n_blobs)
{
    checkpoint->blobs = malloc(n_blobs * sizeof *checkpoint->blobs);
    checkpoint->serials = malloc(n_blobs * sizeof *checkpoint->serials);
    checkpoint->n_blobs = n_blobs;
    return checkpoint->blobs != NULL && checkpoint->serials != NULL;
}

static void keep_record_room(struct core *core, struct checkpoints *all, uint64_t bytes)
{
    core->kept_record_bytes += bytes - all->kept_record_bytes;
    all->kept_record_bytes = bytes;
}

void checkpoints_init(struct checkpoints *all)
{
    *all = (struct checkpoints){.table = NULL};
    list_init(&all->stored);
    list_init(&all->blob_pins);
}

void checkpoints_end(struct core *core, struct checkpoints *all)
{
    blob_pins_end_all(core, all);
    checkpoint_free(&all->current);
    checkpoint_free(&all->pending);
    drop_unlisted(core, all);
    keep_record_room(core, all, 0);
    free(all->missing);
    free(all->table);
    free(all->kept);
    checkpoints_init(all);
}

uint64_t checkpoints_record_room(const struct checkpoints *all, size_t n_listed)
{
    return 2 * RECORD_OWN_BYTES + all->spec_bytes + LIMIT_WITNESS_BYTES +
           (all->n_table + all->current.n_blobs + 2 * n_listed) * sizeof(uint64_t);
}

static enum code check_listed_blobs(const struct save_offer *offer, struct error *error)
{
    if (offer->n_blobs == 0 || offer->n_blobs > LIMIT_BLOBS)
        return error_set(error, CODE_INVALID_ARGUMENT, "a checkpoint has 1 to %d blobs, not %zu",
                         LIMIT_BLOBS, offer->n_blobs);
    for (size_t i = 0; i < offer->n_blobs; i++)
        if (offer->blobs[i].bytes == 0 || offer->blobs[i].bytes % sizeof(int32_t) != 0)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "blob %zu has %" PRIu32
                             " bytes, which is not a positive multiple of 4",
                             i, offer->blobs[i].bytes);
    return CODE_OK;
}

/* Fills listed->blobs, and appends the unknown ones to the table. False: there is no memory. */
static bool resolve_blobs(struct checkpoints *all, const struct save_offer *offer,
                          struct checkpoint *listed)
{
    const size_t n = offer->n_blobs, n_known = all->n_table;
    const struct blob_name **sorted = malloc(n * sizeof *sorted);
    if (sorted == NULL)
        return false;
    bool has_memory = table_reserve(all, n);
    for (size_t i = 0; has_memory && i < n; i++)
        sorted[i] = &offer->blobs[i];
    if (has_memory)
        qsort(sorted, n, sizeof *sorted, compare_name_pointers);
    struct blob *blob = NULL;
    for (size_t i = 0; has_memory && i < n; i++) {
        if (blob == NULL || compare_blob_names(&blob->name, sorted[i]) != 0)
            blob = find_among(all->table, n_known, *sorted[i]);
        if (blob == NULL)
            blob = table_append(all, *sorted[i]);
        listed->blobs[sorted[i] - offer->blobs] = blob;
        has_memory = blob != NULL;
    }
    free(sorted);
    table_sort(all);
    return has_memory;
}

/* Sets `missing` to the first index of each missing blob. Returns the space of these blobs. */
static struct blob_space list_missing(const struct checkpoint *listed, bool has_store,
                                      uint32_t *missing, size_t *n_missing)
{
    struct blob_space space = {0};
    for (size_t i = 0; i < listed->n_blobs; i++) {
        struct blob *blob = listed->blobs[i];
        /* A damaged blob is asked for again, or each later checkpoint would inherit the damage. */
        const bool is_stored = blob->push != NULL && !blob->is_damaged;
        if (is_stored || blob->is_marked)
            continue;
        blob->is_marked = true;
        missing[(*n_missing)++] = (uint32_t)i;
        add_blob_space(&space, blob, has_store);
    }
    for (size_t i = 0; i < *n_missing; i++)
        listed->blobs[missing[i]]->is_marked = false;
    return space;
}

/* The next checkpoint will need about as many new bytes as this one. Reserving them now makes a
 * state that is too large fail in the first steps, when little work is lost. */
static struct reservation reservation_for_list(const struct part *part,
                                               const struct checkpoint *listed, bool has_store,
                                               struct blob_space missing)
{
    const struct checkpoints *all = &part->elastic->checkpoints;
    struct reservation reservation = part->reservation;
    uint64_t largest = 0;
    for (size_t i = 0; i < listed->n_blobs; i++)
        largest = most(largest, listed->blobs[i]->name.bytes);
    struct blob_space space = measure_blobs(listed, has_store);
    if (all->current.blobs != NULL) {
        const struct blob_space old = measure_blobs(&all->current, has_store);
        space.memory += most(old.memory, missing.memory);
        space.disk += most(old.disk, missing.disk);
    }
    const uint64_t moving = least(space.disk, MOVING_BLOBS * largest);
    const uint64_t needed = space.memory + most(moving, space.disk / DISK_PER_MEMORY);
    if (needed + largest > reservation.staging) /* the spare room takes small changes */
        reservation.staging = needed + SPARE_BLOBS * largest + needed / 64;
    reservation.keys = most(reservation.keys, 2 * listed->n_blobs * BLOB_OWN_BYTES);
    return reservation;
}

enum code checkpoints_list(struct core *core, const struct save_offer *offer, struct reply *reply)
{
    struct checkpoints *all = &reply->part->elastic->checkpoints;
    if (check_listed_blobs(offer, &reply->error) != CODE_OK)
        return reply->error.code;
    struct checkpoint listed = {.step = offer->step, .hash = offer->hash};
    uint32_t *missing = malloc(offer->n_blobs * sizeof *missing);
    size_t n_missing = 0;
    const bool has_store = is_recorded(core, reply->part);
    enum code code;
    bool has_memory = checkpoint_allocate(&listed, offer->n_blobs);
    if (has_memory && missing != NULL)
        has_memory = resolve_blobs(all, offer, &listed);
    if (has_memory && missing != NULL) {
        const struct blob_space space = list_missing(&listed, has_store, missing, &n_missing);
        const struct reservation needed =
            reservation_for_list(reply->part, &listed, has_store, space);
        code = admission_grow(core, reply->part, &needed, reply);
    } else {
        code = error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, no_memory);
    }
    checkpoint_free(code == CODE_OK ? &all->pending : &listed);
    free(code == CODE_OK ? all->missing : missing);
    if (code == CODE_OK) {
        all->pending = listed;
        all->missing = missing;
        all->n_missing = n_missing;
        for (size_t i = 0; i < all->n_table; i++)
            all->table[i]->is_missing = false;
        for (size_t i = 0; i < n_missing; i++)
            listed.blobs[missing[i]]->is_missing = true;
        keep_record_room(core, all, checkpoints_record_room(all, listed.n_blobs));
    }
    drop_unlisted(core, all);
    return code;
}

/* There must be no pending checkpoint. Blobs in memory are limited by their reservation. */
static bool pins_keep_too_much(const struct checkpoints *all)
{
    uint64_t current = 0, replaced = 0;
    mark_blobs(&all->current);
    for (size_t i = 0; i < all->n_table; i++) {
        struct blob *blob = all->table[i];
        if (blob->is_marked)
            current += blob->name.bytes;
        else if (!blob_is_in_memory(blob))
            replaced += blob->name.bytes;
        blob->is_marked = false;
    }
    return replaced > PINNED_CHECKPOINTS * current;
}

void checkpoints_commit(struct core *core, struct checkpoints *all)
{
    checkpoint_free(&all->current);
    all->current = all->pending;
    all->pending = (struct checkpoint){.blobs = NULL};
    drop_unlisted(core, all);
    /* A reader that never ends would otherwise fill the disk with replaced checkpoints. */
    while (!list_empty(&all->blob_pins) && pins_keep_too_much(all))
        blob_pin_end(core, list_entry(all->blob_pins.next, struct blob_pin, link));
    keep_record_room(core, all, 0);
}

void checkpoints_describe(struct checkpoints *all, struct elastic_change *change)
{
    struct checkpoint *current = &all->current;
    for (size_t i = 0; i < current->n_blobs; i++)
        current->serials[i] = current->blobs[i]->serial;
    change->step = current->step;
    change->lineage = current->lineage;
    change->hash = current->hash;
    change->non_finite = current->non_finite;
    change->blobs = current->serials;
    change->n_blobs = current->n_blobs;
    change->kept = all->kept;
    change->n_kept = 0;
    all->has_dropped_blobs = false;
    list_each (link, &all->stored)
        all->kept[change->n_kept++] = list_entry(link, struct blob, link)->serial;
}

/* -- Pins -- */

bool blob_pin_begin(struct checkpoints *all, struct blob_pin *blob_pin)
{
    const struct checkpoint *current = &all->current;
    if (current->blobs == NULL)
        return true;
    blob_pin->blobs = malloc(current->n_blobs * sizeof *blob_pin->blobs);
    if (blob_pin->blobs == NULL)
        return false;
    blob_pin->from = all;
    blob_pin->n_blobs = current->n_blobs;
    for (size_t i = 0; i < blob_pin->n_blobs; i++) {
        blob_pin->blobs[i] = current->blobs[i];
        blob_pin->blobs[i]->blob_pins++;
    }
    list_append(&all->blob_pins, &blob_pin->link);
    return true;
}

void blob_pin_end(struct core *core, struct blob_pin *blob_pin)
{
    if (blob_pin->from == NULL)
        return;
    for (size_t i = 0; i < blob_pin->n_blobs; i++)
        blob_pin->blobs[i]->blob_pins--;
    drop_unlisted(core, blob_pin->from);
    list_remove(&blob_pin->link);
    free(blob_pin->blobs);
    *blob_pin = (struct blob_pin){.from = NULL};
}

bool blob_pins_end_all(struct core *core, struct checkpoints *all)
{
    const bool has_blob_pins = !list_empty(&all->blob_pins);
    list_each (link, &all->blob_pins)
        blob_pin_end(core, list_entry(link, struct blob_pin, link));
    return has_blob_pins;
}

/* -- Restoring: until its end, the table is ascending by serial -- */

const char *checkpoints_restore_blob(struct core *core, const struct record *record,
                                     struct push *push)
{
    struct checkpoints *all = &push->part->elastic->checkpoints;
    const uint64_t serial = record->round;
    if (serial <= all->last_serial || serial == UINT64_MAX)
        return "the blobs of a checkpoint are out of order";
    if (!table_reserve(all, 1))
        return no_memory;
    struct blob *blob = table_append(all, push_blob_name(push));
    if (blob == NULL)
        return no_memory;
    all->last_serial = serial - 1;
    all->n_missing = 1;
    push_restore_staging(core, push, record->push.body);
    blob_store(core, blob, push, record->push.stored);
    return NULL;
}

static int compare_serial(const void *serial, const void *blob)
{
    const uint64_t a = *(const uint64_t *)serial, b = (*(struct blob *const *)blob)->serial;
    return (a > b) - (a < b);
}

const char *checkpoints_restore(struct checkpoints *all, const struct elastic_change *change)
{
    struct checkpoint *current = &all->current;
    checkpoint_free(current);
    if (change->n_blobs == 0)
        return NULL;
    *current = (struct checkpoint){.step = change->step,
                                   .lineage = change->lineage,
                                   .hash = change->hash,
                                   .non_finite = change->non_finite};
    const char *why = NULL;
    if (!checkpoint_allocate(current, change->n_blobs))
        why = no_memory;
    for (size_t i = 0; why == NULL && i < change->n_blobs; i++) {
        struct blob **found = all->n_table == 0
                                  ? NULL
                                  : bsearch(&change->blobs[i], all->table, all->n_table,
                                            sizeof *found, compare_serial);
        if (found == NULL)
            why = "a checkpoint lacks a blob";
        else
            current->blobs[i] = *found;
    }
    if (why != NULL)
        checkpoint_free(current);
    return why;
}

void checkpoints_end_restore(struct checkpoints *all)
{
    table_sort(all);
}
