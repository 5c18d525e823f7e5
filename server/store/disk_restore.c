/* The beginning and the end of a store: reads the files of an earlier server into a new core, deletes
 * what is damaged, and leaves short files for the next server. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "core/restore.h"
#include "memory/pool.h"
#include "store/disk_store_internal.h"

/* The body or the sums of a record. */
struct tensors {
    const struct stored_body *stored; /* NULL: they are not in the file */
    uint64_t length;
    unsigned char **data; /* NULL: the record has none that the core would take over */
};

static struct tensors tensors_of(struct record *record)
{
    if (record->kind == RECORD_SUMS || record->kind == RECORD_RESIDUALS)
        return (struct tensors){record->sums.stored, record->sums.bytes, &record->sums.data};
    if (!record_kind_has_body(record->kind))
        return (struct tensors){};
    const uint64_t length = record->push.key.digest.body_bytes;
    const bool is_in_log = record->push.stored == nullptr && length <= PUSH_INLINE_BYTES;
    return (struct tensors){record->push.stored, length, is_in_log ? nullptr : &record->push.body};
}

/* For a record that no core gets. */
static void drop_tensors(struct tensors tensors)
{
    if (tensors.data != nullptr)
        pool_free_block(*tensors.data, tensors.length);
}

static enum code no_memory(struct error *error)
{
    return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
}

static enum code refuse_tensors(struct tensors tensors, const char *why, struct error *error)
{
    return error_set(error, CODE_INTERNAL,
                     "cannot read a body at byte %" PRIu64 " of the file 'tensors': %s",
                     tensors.stored->offset, why);
}

/* Reads the tensors to memory that the core can take over. CODE_INTERNAL: they are damaged. */
static enum code load(struct disk_store *w, struct tensors tensors, struct error *error)
{
    unsigned char *data = pool_new_block(tensors.length);
    if (data == nullptr)
        return no_memory(error);
    const int failure = disk_store_read(w, *tensors.stored, tensors.length, data);
    if (failure == 0) {
        *tensors.data = data;
        return CODE_OK;
    }
    pool_free_block(data, tensors.length);
    return refuse_tensors(tensors, failure == EBADMSG ? "its hash is wrong" : strerror(failure),
                          error);
}

/* No other body gets the range of the tensors. is_used: the core gets them. */
static enum code claim(struct disk_store *w, const struct record *record, struct tensors tensors,
                       bool is_used, struct error *error)
{
    struct disk_body *body = space_new_body(w, tensors.length);
    if (body == nullptr)
        return no_memory(error);
    body->stored = *tensors.stored;
    body->range.offset = body->stored.offset;
    if (!ranges_claim(&w->ranges, &body->range)) {
        free(body);
        return refuse_tensors(tensors, "a different body has the same offset in the file", error);
    }
    space_name_body(w, record, body);
    if (is_used && record_is_snapshot(record))
        space_begin_slot(w, body, record->part);
    return CODE_OK;
}

/* Damaged weights keep their tensors. So the damage can be examined, or can turn out to be a fault of
 * one read. */
static enum code skip_record(struct feeding *feeding, struct record *record, struct error *error)
{
    const struct tensors tensors = tensors_of(record);
    drop_tensors(tensors);
    if (tensors.stored != nullptr && !feeding->model->has_lost_entries &&
        claim(feeding->store, record, tensors, false, error) == CODE_RESOURCE_EXHAUSTED)
        return error->code;
    error_clear(error);
    return CODE_OK;
}

static enum code restore_from_disk(struct feeding *feeding, struct record *record,
                                   struct error *error)
{
    struct disk_store *w = feeding->store;
    struct stored_model *model = feeding->model;
    const struct tensors tensors = tensors_of(record);
    w->store.restore_bytes = feeding->all_bytes;
    disk_store_note_restored(&w->store, tensors.stored == nullptr && tensors.data != nullptr &&
                                                *tensors.data != nullptr
                                            ? tensors.length
                                            : 0);
    if (model != nullptr && record_kind_is_of_round(record->kind) &&
        record->round >= model->intact_end)
        return skip_record(feeding, record, error);
    if (record->kind == RECORD_SUMS)
        record->sums.fold_again = record->sums.nodes == NULL;
    if (tensors.stored == nullptr ||
        (load(w, tensors, error) == CODE_OK && claim(w, record, tensors, true, error) == CODE_OK))
        return core_restore(feeding->core, record, feeding->now_ms, error);
    if (error->code == CODE_INTERNAL && model != nullptr) {
        model->intact_end = record->round;
        return skip_record(feeding, record, error);
    }
    drop_tensors(tensors);
    w->has_damaged_body = error->code == CODE_INTERNAL;
    return error->code;
}

/* Runs all tasks in this thread. */
static int run_tasks(struct disk_store *w)
{
    struct disk_task task;
    while (disk_store_take_task(&w->store, &task)) {
        disk_task_run(&task);
        disk_store_end_task(&w->store, &task);
        if (task.error != 0)
            return task.error;
    }
    return 0;
}

enum code disk_store_open(struct store *store, struct error *error)
{
    const int failure = disk_open(store->folder, store->lazy, &on_disk(store)->disk);
    return failure == 0
               ? CODE_OK
               : error_set(error, CODE_UNAVAILABLE, "cannot open its files: %s", strerror(failure));
}

/* Marks the part of the record as lost if its tensors in the file are damaged, and are no weights. */
static enum code check_on_disk(struct feeding *feeding, struct record *record, struct error *error)
{
    struct disk_store *w = feeding->store;
    const struct tensors tensors = tensors_of(record);
    if (tensors.stored != nullptr && feeding->model == nullptr &&
        load(w, tensors, error) == CODE_INTERNAL) {
        state_log_mark_lost(&w->copy, record->part);
        error_clear(error);
    }
    drop_tensors(tensors);
    return error->code;
}

/* Deletes all that is damaged from the copy in memory. *error has the first damage, and keeps it
 * unless there is a new error. The core may have lost parts already, so only a new core can restore
 * the rest. */
static enum code delete_damaged(struct disk_store *w, struct store_summary *summary,
                                struct error *error)
{
    struct feeding checking = {.restore = check_on_disk, .store = w};
    struct error failure;
    summary->is_repaired =
        state_log_feed(&w->copy, &checking, &failure) == CODE_OK &&
        state_log_delete_lost(&w->copy, summary->lost, sizeof summary->lost, &failure) == CODE_OK;
    if (!summary->is_repaired)
        *error = failure;
    return error->code;
}

int disk_store_write_repair(struct store *store)
{
    return run_tasks(on_disk(store));
}

/* The log of the earlier server. */
struct old_log {
    struct state_log copy;
    struct disk_log file;
    struct disk_log_faults faults;
};

static enum code read_old_log(struct disk_store *w, struct old_log *old, struct error *error)
{
    *old = (struct old_log){.file.end = 0};
    return disk_log_read(&old->file, w->disk, &old->copy, w->sizes.log_room, &old->faults, error);
}

bool disk_store_log_is_replaced(const struct store *store)
{
    return disk_log_is_replaced(((const struct disk_store *)store)->disk);
}

bool disk_store_may_have_jobs(struct store *store)
{
    struct old_log old;
    struct error error;
    const enum code code = read_old_log(on_disk(store), &old, &error);
    const bool has_jobs = code == CODE_OK
                              ? old.faults.damaged_at != 0 || state_log_may_have_parts(&old.copy)
                              : code != CODE_NOT_FOUND;
    state_log_close(&old.copy);
    return has_jobs;
}

/* The disk has no space for a new log. The old one has zeros for some more batches, which is enough
 * to delete jobs. Its last batch may not be durable yet. Returns 0 or an errno. */
static int continue_old_log(struct disk_store *w, struct old_log *old)
{
    disk_trim(w->disk, DISK_NEW_LOG, 0);
    state_log_close(&w->copy);
    w->copy = old->copy;
    old->copy = (struct state_log){.head = NULL};
    w->log = old->file;
    w->log.is_lazy = w->store.lazy;
    w->taken = w->copy.head->end;
    w->compacts = w->full = false;
    w->almost_full = !disk_log_fits(&w->log, w->sizes.ahead / 2); /* pushes must leave the rest */
    disk_store_postpone_compaction(w, w->log.end);
    return disk_sync(w->disk, DISK_LOG);
}

static enum code restore_old_log(struct disk_store *w, struct old_log *old, struct feeding *feeding,
                                 struct store_summary *summary, struct error *error)
{
    enum code code = read_old_log(w, old, error);
    const bool exists = code != CODE_NOT_FOUND;
    const struct disk_log_faults *faults = &old->faults;
    summary->dropped = faults->dropped;
    if (code == CODE_OK)
        summary->log_bytes = old->copy.head->end;
    if (code == CODE_OK && faults->is_cut)
        state_log_mark_cut(&old->copy);
    summary->may_lack_weights = code == CODE_OK && (faults->is_cut || old->copy.has_gaps) &&
                                state_log_may_have_weights(&old->copy);
    if (code == CODE_OK && faults->damaged_at != 0)
        code = state_log_delete_lost(&old->copy, summary->lost, sizeof summary->lost, error);
    if (code == CODE_OK || !exists) {
        error_clear(error);
        (void)disk_store_compact(w, exists ? &old->copy : NULL, error);
    }
    if (error->code != CODE_OK)
        return error->code;
    w->has_bodies = true; /* the earlier server may have skipped their sync */
    if (faults->damaged_at != 0) {
        error_set(error, CODE_INTERNAL, "the file 'log' %s at byte %" PRIu64,
                  faults->is_cut ? "is truncated" : "is damaged", faults->damaged_at);
        if (faults->is_cut)
            snprintf(summary->lost, sizeof summary->lost, "the newest changes of any job");
        return delete_damaged(w, summary, error);
    }
    if (state_log_feed(&w->copy, feeding, error) != CODE_OK)
        return w->has_damaged_body ? delete_damaged(w, summary, error) : error->code;
    space_restore(w);
    int failure = run_tasks(w);
    if (exists && disk_is_full(failure))
        failure = continue_old_log(w, old);
    if (failure != 0)
        return error_set(error, CODE_UNAVAILABLE, "cannot write the write-ahead log: %s",
                         strerror(failure));
    return CODE_OK;
}

enum code disk_store_restore(struct store *store, struct core *core, uint64_t now_ms,
                             struct store_summary *summary, struct error *error)
{
    struct disk_store *w = on_disk(store);
    struct old_log old;
    struct feeding feeding = {
        .core = core, .now_ms = now_ms, .restore = restore_from_disk, .store = w};
    const enum code code = restore_old_log(w, &old, &feeding, summary, error);
    state_log_close(&old.copy);
    if (code != CODE_OK)
        return code;
    summary->server_id = w->copy.head->server_id;
    w->restored = true;
    return CODE_OK;
}

void disk_store_free(struct store *store)
{
    struct disk_store *w = on_disk(store);
    struct error error;
    list_each (link, &w->queue) /* the core that had these bodies and sums is gone */
        list_remove(link);
    list_each (link, &w->over)
        list_entry(link, struct disk_body, list)->copy = nullptr;
    if (w->restored && !disk_log_is_replaced(w->disk) && disk_store_compact(w, &w->copy, &error) &&
        run_tasks(w) == 0)
        space_trim(w);
    list_remove(&w->ranges.gap.place);
    list_each (link, &w->slots) /* with their extensions */
        space_free_body(w, list_entry(link, struct disk_body, of_slots));
    list_each (link, &w->ranges.all)
        space_free_body(w, list_entry(link, struct disk_body, range.place));
    state_log_close(&w->copy);
    disk_close(w->disk);
    free(w);
}
