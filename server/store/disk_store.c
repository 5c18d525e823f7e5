/* The state is in two files:
 *
 *   log      the records of the core, in batches (store/disk_log.h)
 *   tensors  the bodies of pushes, at the offsets that the log names
 *
 * 1. A body arrives in the memory of the core. Tasks write it to the file `tensors`, piece by
 *    piece. Small bodies go to the log instead, unless it is long: the log takes memory.
 * 2. When the last piece is written, the core counts the push. The records of each step are
 *    appended to a copy of the log in memory.
 * 3. One task at a time syncs the bodies, and then appends all new records to the log as a batch.
 *    Records of later steps wait for the next batch.
 * 4. A reply leaves when the last batch that it depends on is durable. So a client never learns of
 *    something that a restart forgets.
 * 5. Bodies are kept until their round is retired, and a restart folds closed rounds again. But the
 *    core can let the sums of a round replace its bodies: see core/record.h. The sums are written
 *    first, and then their record. The space of bodies is used again when the record that ends them
 *    is durable. Residuals are kept until the next round is closed, and the blobs of checkpoints
 *    until a record of their elastic job does not keep them. The core has no copy of these blobs,
 *    so tasks read them for each pull.
 *    A part with weights has two *slots*, for its snapshot and for the next one. Their space is
 *    taken at the part's creation, and grows with its rows. So a full disk cannot prevent the
 *    snapshot that frees pushes.
 *    Gaps go back to the file system when a part is deleted, or if the disk has little space.
 * 6. If the log has grown, its copy is compacted, and written to a new file that
 *    replaces the old one. A restart does that, too. The first record of a later format also
 *    needs a new file, and all replies wait until there is space for that.
 *
 * What can go wrong:
 *   any  power is lost        an incomplete last batch is dropped; no client was told of it
 *   6    power is lost        the old log is complete until the new one is durable
 *   6    the disk is full     the old log stays in use, as it does if there is no descriptor
 *   2    the copy is too long new pushes and jobs are refused, until rounds are retired or jobs are
 *                             deleted. Accepted pushes can still be summed
 *   1    the disk is full     the push is refused
 *   3    the disk is full     new pushes are refused. The log has room for the end of rounds; if
 *                             that is used up, nobody gets a reply until there is space
 *   any  another error        the process must end: what a disk has after a failed sync can only
 *                             be found out by reading it again
 *   any  the log is replaced  `tensors` is another server's now. So a snapshot fails, and no space
 *                             goes back to the file system
 *   any  a file is damaged    the restart checks all bodies, deletes the parts that are damaged
 *                             from the log, and begins again. But held weights stay: see
 *                             core/rounds/damage.h */
#include "store/disk_store.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "core/rounds/pins.h"
#include "memory/pool.h"
#include "store/disk_store_internal.h"

enum {
    SMALL_BYTES_MAX = 64 * 1024,
    SHORT_SUMS_PIECES = 2, /* sums with fewer bytes than so many pieces are short */
    SYNCED_PIECES = 8      /* a snapshot with a pin is synced after so many */
};

/* The copy of the log is in memory. Jobs reserve that for their lists, so these fit, up to 2 GiB.
 * Small bodies and records that are obsolete come on top. */
struct disk_store_sizes disk_store_sizes_for(uint64_t memory_bytes)
{
    const uint64_t bodies = MIN(MAX(memory_bytes / 32, 8 << 20), 128 << 20);
    return (struct disk_store_sizes){
        .body_min = POOL_SMALL_BYTES + 1,
        .log_bodies_max = bodies,
        .piece = 1 << 20,
        .block = DISK_BLOCK,
        .ahead = 1 << 20,
        .compact = bodies / 2,
        .log_room = STATE_LOG_BYTES_MAX,
        .log_max = MIN(memory_bytes / 3 * 2 + 2 * bodies, STATE_LOG_BYTES_MAX / 2)};
}

bool disk_store_has_room(struct store *store, uint64_t bytes)
{
    struct disk_store *w = on_disk(store);
    const bool fits = !w->full && !w->almost_full && w->copy.head->end + bytes <= w->sizes.log_max;
    w->refused |= !fits;
    return fits;
}

const char *disk_store_why_full(struct store *store)
{
    const struct disk_store *w = on_disk(store);
    return w->full || w->almost_full ? "its file system has no space for the write-ahead log"
                                     : "the write-ahead log has reached its limit, which grows "
                                       "with GRADFOLDD_MEMORY; jobs can use fewer and "
                                       "larger pushes, or a lower retain_rounds";
}

/* -- Bodies that arrive -- */

static bool has_piece(const struct disk_store *w, const struct disk_body *body)
{
    return !body->full && body->arrived > body->begun &&
           (body->piece == nullptr || body->running == 0) &&
           (body->arrived == body->length || body->arrived - body->begun >= w->sizes.piece);
}

static bool body_is_written(const struct disk_body *body)
{
    return body->running == 0 && (body->begun == body->length || body->full);
}

/* A snapshot frees bodies in the log only through a compaction, which needs space itself. So they
 * may take only a small share of the disk's room. */
static bool log_takes_bodies(const struct disk_store *w)
{
    const uint64_t end = w->copy.head->end;
    return end < w->sizes.log_bodies_max &&
           (list_empty(&w->slots) || w->free_bytes / 16 > end + w->sizes.ahead);
}

/* Gives the peer's body a range of the file. Returns NULL if the body needs none, because it is not
 * recorded or goes to the log. Without memory, returns NULL and notes that the push is refused. */
static struct disk_body *begin_body(struct disk_store *w, struct peer *peer)
{
    uint64_t length;
    const unsigned char *data = body_staging(&peer->intake, &length);
    const bool log_has_room = log_takes_bodies(w) && !peer->intake.check.is_kept_long;
    if (peer->intake.check.unrecorded || w->store.is_lost || length <= PUSH_INLINE_BYTES ||
        (length < w->sizes.body_min && log_has_room))
        return NULL;
    struct disk_body *body = space_new_body(w, length);
    peer->intake.check.not_stored = body == NULL;
    if (body == NULL)
        return NULL;
    body->peer = peer;
    body->data = data;
    space_place(w, body);
    peer->intake.stored = &body->stored;
    return body;
}

bool disk_store_keep_body(struct store *store, struct peer *peer, bool drop)
{
    struct disk_store *w = on_disk(store);
    struct intake *intake = &peer->intake;
    struct disk_body *body = disk_body_of(intake->stored);
    if (body == NULL && !drop)
        body = begin_body(w, peer);
    if (body == NULL)
        return true;
    if (drop) { /* the body ends with the pieces that tasks have already */
        list_remove(&body->list);
        body->length = body->begun;
    }
    body->arrived = intake->check.received < body->length ? intake->check.received : body->length;
    if (has_piece(w, body) && list_empty(&body->list))
        list_append(&w->queue, &body->list);
    intake->check.not_stored = body->full;
    return body_is_written(body);
}

void disk_store_forget_body(struct store *store, struct peer *peer)
{
    struct disk_store *w = on_disk(store);
    struct disk_body *body = disk_body_of(peer->intake.stored);
    if (body == NULL)
        return;
    must(body->running == 0);
    peer->intake.stored = NULL;
    space_release_body(w, body, space_is_short(w));
}

/* -- Sums that cannot be folded again -- */

/* Both logs need space until the new one is durable, and bodies may come meanwhile. */
static bool new_log_fits(const struct disk_store *w, const struct state_log *copy)
{
    return disk_free_bytes(w->disk) / 2 > copy->head->end + w->sizes.ahead;
}

/* NULL: there is no space or memory. */
static struct disk_body *begin_snapshot(struct disk_store *w, const struct sums_copy *copy)
{
    if (w->store.is_lost)
        return nullptr;
    if (!state_log_takes_snapshots(&w->copy) && !new_log_fits(w, &w->copy))
        return nullptr; /* all replies would wait for the space of a log with the later format */
    struct disk_body *body = space_unused_slot(w, copy->snapshot_of, copy->bytes);
    if (body == nullptr)
        return nullptr;
    body->length = copy->bytes;
    body->is_small = body->length < w->sizes.body_min;
    body->stored.hash = body->arrived = body->begun = 0;
    if (copy->pin == nullptr)
        return body;
    body->piece =
        aligned_alloc(DISK_BLOCK, roundup(MIN(w->sizes.piece, copy->bytes), (size_t)DISK_BLOCK));
    return body->piece != nullptr ? body : nullptr;
}

/* Returns NULL if the bytes go to the log, or if copy->failed is set. */
static struct stored_body *begin_copy(struct disk_store *w, struct sums_copy *copy,
                                      const unsigned char *data, uint64_t bytes)
{
    if (bytes == 0 || (bytes < w->sizes.body_min && copy->snapshot_of == 0))
        return NULL;
    struct disk_body *body =
        copy->snapshot_of != 0 ? begin_snapshot(w, copy) : space_new_body(w, bytes);
    copy->failed |= body == NULL;
    if (body == NULL)
        return NULL;
    body->copy = copy;
    body->data = data;
    copy->unwritten++;
    if (body->owner == 0)
        space_place(w, body);
    return &body->stored;
}

static void continue_copy(struct disk_store *w, struct stored_body *stored, uint64_t ready)
{
    struct disk_body *body = disk_body_of(stored);
    if (body == NULL)
        return;
    body->arrived = ready;
    if (has_piece(w, body) && list_empty(&body->list))
        list_append(&w->queue, &body->list);
}

void disk_store_begin_sums(struct store *store, struct sums_copy *copy)
{
    if (copy->unwritten == 0) {
        copy->unwritten = 1;
        copy->stored.sums = begin_copy(on_disk(store), copy, copy->data, copy->bytes);
    }
    continue_copy(on_disk(store), copy->stored.sums, copy->ready);
}

bool disk_store_keep_sums(struct store *store, struct sums_copy *copy)
{
    disk_store_begin_sums(store, copy);
    copy->stored.residuals =
        begin_copy(on_disk(store), copy, copy->residuals, copy->residuals_bytes);
    continue_copy(on_disk(store), copy->stored.residuals, copy->residuals_bytes);
    return --copy->unwritten == 0;
}

/* A slot that has failed is given up, so that its next snapshot begins only if there is space. */
static void forget_copy(struct store *store, struct stored_body *stored)
{
    struct disk_store *w = on_disk(store);
    struct disk_body *body = disk_body_of(stored);
    if (body != nullptr && body->copy != nullptr)
        space_release_body(w, body, body->is_snapshot || space_is_short(w));
}

void disk_store_forget_sums(struct store *store, struct stored_sums stored)
{
    forget_copy(store, stored.sums);
    forget_copy(store, stored.residuals);
}

/* -- Records -- */

/* Takes over the body, sums or residuals that a new record names. */
static void take_over_body(struct disk_store *w, const struct record *record)
{
    struct disk_body *body = NULL;
    if (record_kind_has_body(record->kind) && record->push.n_terms > 0)
        body = disk_body_of(record->push.stored);
    else if (record->kind == RECORD_SUMS || record->kind == RECORD_RESIDUALS ||
             record->kind == RECORD_SNAPSHOT)
        body = disk_body_of(record->sums.stored);
    if (body == NULL)
        return;
    if (body->peer != NULL)
        body->peer->intake.stored = NULL;
    body->peer = NULL;
    body->copy = nullptr;
    free(body->piece);
    body->piece = nullptr;
    space_name_body(w, record, body);
    w->has_bodies = true;
}

/* The rounds of the part before this one do not need their bodies, or only their residuals. */
static void end_bodies(struct disk_store *w, uint64_t part, uint64_t first_round,
                       bool only_residuals)
{
    list_each (link, &w->parts[part % PART_LISTS]) {
        struct disk_body *body = list_entry(link, struct disk_body, list);
        if (body->part != part || (only_residuals && body->kind != RECORD_RESIDUALS))
            continue;
        if (body->round >= first_round)
            continue;
        space_end_body(w, body);
    }
}

/* The sums of the round are stored, so its pushes need no bodies. */
static void end_pushes(struct disk_store *w, uint64_t part, uint64_t round)
{
    list_each (link, &w->parts[part % PART_LISTS]) {
        struct disk_body *body = list_entry(link, struct disk_body, list);
        if (body->part == part && body->round == round && body->kind == RECORD_PUSH)
            space_end_body(w, body);
    }
}

static void end_blobs(struct disk_store *w, const struct record *elastic)
{
    list_each (link, &w->parts[elastic->part % PART_LISTS]) {
        struct disk_body *body = list_entry(link, struct disk_body, list);
        if (body->part == elastic->part && body->kind == RECORD_BLOB &&
            !elastic_change_keeps(&elastic->elastic, body->round))
            space_end_body(w, body);
    }
}

static void write_entry(struct entry_room *room, const struct record *record)
{
    struct record closed = {.kind = RECORD_SUMS, .part = record->part, .round = record->round};
    entry_write(room,
                record->kind == RECORD_SUMS && !record->sums.replace_pushes ? &closed : record);
}

bool disk_store_write(struct store *store, const struct list *records)
{
    struct disk_store *w = on_disk(store);
    if (list_empty(records)) /* there may be no log, if the start was refused */
        return true;
    struct entry_room room = state_log_room(&w->copy);
    list_each (link, records)
        write_entry(&room, list_entry(link, struct record, link));
    if (room.full)
        return false;
    state_log_commit(&w->copy, &room);
    list_each (link, records) {
        const struct record *record = list_entry(link, struct record, link);
        space_note_part(w, record);
        if (record_is_snapshot(record))
            end_bodies(w, record->part, record->round + 1, false);
        take_over_body(w, record);
        w->has_snapshot |= record->kind == RECORD_SNAPSHOT;
        w->format = MAX(w->format, state_log_format_of(record));
        if (record->kind == RECORD_SUMS && record->sums.replace_pushes)
            end_pushes(w, record->part, record->round);
        if (record->kind == RECORD_SUMS && record->sums.first_round > 0)
            end_bodies(w, record->part, record->sums.first_round, false);
        else if (record->kind == RECORD_RESIDUALS && record->sums.stored != NULL)
            end_bodies(w, record->part, record->round, true);
        else if (record->kind == RECORD_GONE)
            end_bodies(w, record->part, UINT64_MAX, false);
        else if (record->kind == RECORD_ELASTIC_JOB)
            end_blobs(w, record);
        w->can_shrink |= record->kind == RECORD_SUMS || record->kind == RECORD_GONE ||
                         record->kind == RECORD_ELASTIC_JOB || record->kind == RECORD_SNAPSHOT;
        /* Without this record, a restart folds the round again. So no reply has to wait for it. */
        if (record->kind == RECORD_SUMS ? record->sums.needed : record->kind != RECORD_SNAPSHOT)
            w->progress.needed = w->batches + 1;
    }
    return true;
}

/* -- Tasks -- */

bool disk_store_compact(struct disk_store *w, struct state_log *old, struct error *error)
{
    struct state_log copy;
    const uint64_t room = MAX(w->sizes.log_room, old == NULL ? 0 : old->head->end + w->sizes.ahead);
    if (state_log_create(&copy, room, error) != CODE_OK)
        return false;
    if ((old != NULL && state_log_copy(old, &copy, error) != CODE_OK) ||
        (w->restored && !new_log_fits(w, &copy))) {
        state_log_close(&copy);
        return false;
    }
    state_log_close(&w->copy);
    w->copy = copy;
    w->taken = STATE_LOG_HEAD_BYTES;
    w->compacts = true;
    w->can_shrink = false;
    const uint64_t end = copy.head->end;
    const uint64_t left = w->sizes.log_max - MIN(end, w->sizes.log_max);
    w->compact_at = end + MIN(w->sizes.compact + end, left / 2 + w->sizes.ahead);
    w->compact_early_at = 2 * end + w->sizes.ahead;
    return true;
}

void disk_store_postpone_compaction(struct disk_store *w, uint64_t end)
{
    w->compact_at = end + w->sizes.compact;
    w->compact_early_at = end + end / 8 + w->sizes.ahead;
}

/* The file can be 128 times as long as the copy, because each batch takes whole blocks. It must be
 * compacted before it fills the disk, because the new log needs space, too. */
static void compact_if_due(struct disk_store *w)
{
    struct error error;
    const uint64_t end = w->log.end + w->copy.head->end - w->taken;
    if (end > w->compact_early_at && disk_free_bytes(w->disk) / 4 >= end)
        w->compact_early_at = end + w->sizes.ahead / 8; /* saves a system call in most batches */
    const bool is_due =
        end > MIN(w->compact_at, w->compact_early_at) || (w->refused && w->can_shrink);
    if (!is_due || disk_log_is_replaced(w->disk) ||
        (disk_create_log(w->disk) == 0 && disk_store_compact(w, &w->copy, &error)))
        return;
    disk_store_postpone_compaction(w, end); /* there is no descriptor, memory or space */
}

/* Is a batch due, even if there is no new record? */
static bool has_upkeep(const struct disk_store *w)
{
    /* The disk may have more space now. */
    const bool look_again = w->refused && (w->almost_full || w->can_shrink);
    return !w->writing && (w->compacts || look_again || w->has_snapshot);
}

static bool has_batch(const struct disk_store *w)
{
    return has_upkeep(w) || (!w->writing && w->copy.head->end != w->taken);
}

static bool has_body_task(const struct disk_store *w)
{
    return !list_empty(&w->queue) || !list_empty(&w->fetches);
}

void disk_store_fetch(struct store *store, struct blob_fetch *fetch)
{
    list_append(&on_disk(store)->fetches, &fetch->action.link);
}

bool disk_store_has_urgent_task(struct store *store)
{
    const struct disk_store *w = on_disk(store);
    return has_upkeep(w) || has_body_task(w) || space_has_task(w);
}

bool disk_store_has_task(struct store *store)
{
    return has_batch(on_disk(store)) || disk_store_has_urgent_task(store);
}

static bool take_batch(struct disk_store *w, struct disk_task *task)
{
    if (!has_batch(w))
        return false;
    if (!w->compacts && !w->full)
        compact_if_due(w);
    /* The head is not overwritten in the old file, because a torn one would lose all jobs. */
    if (state_log_raise_format(&w->copy, w->format)) {
        w->taken = STATE_LOG_HEAD_BYTES;
        w->compacts = true;
    }
    *task = (struct disk_task){.store = w,
                               .data = (const char *)w->copy.head + w->taken,
                               .bytes = w->copy.head->end - w->taken,
                               .number = ++w->batches,
                               .compacts = w->compacts,
                               .has_bodies = w->has_bodies};
    w->writing = true;
    w->compacts = w->has_bodies = w->has_snapshot = w->refused = false;
    return true;
}

static void take_piece(struct disk_store *w, struct disk_body *body, struct disk_task *task)
{
    uint64_t left = body->arrived - body->begun;
    *task =
        (struct disk_task){.store = w,
                           .kind = TASK_PIECE,
                           .body = body,
                           .is_small = body->is_small,
                           .data = body->piece != nullptr ? body->piece : body->data + body->begun,
                           .bytes = left < w->sizes.piece ? left : w->sizes.piece,
                           .number = body->begun / w->sizes.piece,
                           .at = body->stored.offset + body->begun};
    body->begun += task->bytes;
    body->running++;
    list_remove(&body->list);
    if (has_piece(w, body))
        list_append(&w->queue, &body->list); /* the other bodies come first */
}

bool disk_store_take_task(struct store *store, struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    struct list *first = list_first(&w->queue);
    if (space_take_task(w, task)) /* a batch may need the space of a sweep */
        return true;
    /* On a full disk, a body finds out that it must be refused. */
    if ((!w->full || !has_body_task(w)) && take_batch(w, task))
        return true;
    struct list *fetch = list_first(&w->fetches);
    w->has_just_fetched = fetch != NULL && (first == NULL || !w->has_just_fetched);
    if (w->has_just_fetched) {
        list_remove(fetch);
        *task = (struct disk_task){
            .store = w, .kind = TASK_FETCH, .fetch = list_entry(fetch, struct action, link)->fetch};
        return true;
    }
    if (first == NULL)
        return false;
    take_piece(w, list_entry(first, struct disk_body, list), task);
    return true;
}

bool disk_store_take_short_batch(struct store *store, struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    const bool is_short = w->copy.head->end - w->taken < w->sizes.piece;
    if (!has_batch(w) || has_upkeep(w) || w->full || !is_short)
        return false;
    compact_if_due(w);
    if (w->compacts) /* the batch has become a whole log */
        return false;
    return take_batch(w, task);
}

bool disk_store_take_short_body(struct store *store, const struct stored_body *stored,
                                struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    struct disk_body *body = disk_body_of(stored);
    if (body == NULL || body->length >= w->sizes.piece || !has_piece(w, body))
        return false;
    take_piece(w, body, task);
    return true;
}

bool disk_store_take_short_sums(struct store *store, struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    if (list_empty(&w->queue))
        return false;
    struct disk_body *body = list_entry(w->queue.prev, struct disk_body, list);
    if (body->copy == NULL || body->piece != nullptr ||
        body->length >= SHORT_SUMS_PIECES * w->sizes.piece)
        return false;
    take_piece(w, body, task);
    return true;
}

bool disk_is_full(int error)
{
    return error == ENOSPC || error == EDQUOT || error == EFBIG;
}

static int run_batch(struct disk_task *task)
{
    struct disk_store *w = task->store;
    const enum disk_file file = task->compacts ? DISK_NEW_LOG : DISK_LOG;
    int error = 0;
    if (task->has_bodies && disk_sync(w->disk, DISK_TENSORS) != 0)
        return EIO;
    if (task->compacts)
        error = disk_log_create(&w->log, w->disk, &w->copy, w->store.lazy);
    const uint64_t batch_bytes = disk_log_batch_bytes(&w->log, task->data, task->bytes);
    if (error == 0)
        error = disk_log_reserve(&w->log, w->disk, file, batch_bytes, w->sizes.ahead);
    task->almost_full = disk_is_full(error) && disk_log_fits(&w->log, batch_bytes);
    if (task->almost_full)
        error = 0;
    if (error == 0 && (task->compacts || task->bytes > 0))
        error =
            disk_log_append(&w->log, w->disk, file, w->copy.head->seed, task->data, task->bytes);
    if (error == 0 && task->compacts && disk_replace_log(w->disk) != 0)
        return EIO;
    return error;
}

void disk_store_note_restored(struct store *s, uint64_t bytes)
{
    s->restored_bytes += bytes;
    if (s->on_progress != nullptr)
        s->on_progress(s->context,
                       (unsigned)MIN(s->restored_bytes / (s->restore_bytes / 100 + 1), 99));
}

int disk_store_read(struct disk_store *w, struct stored_body stored, uint64_t length,
                    unsigned char *data)
{
    uint64_t hash = 0;
    _Alignas(DISK_BLOCK) unsigned char aligned[SMALL_BYTES_MAX];
    const bool is_small = length < w->sizes.body_min;
    const uint64_t piece = w->sizes.piece, step = is_small ? length : LONG_TASK_PIECES * piece;
    for (uint64_t at = 0; at < length; at += step) {
        const uint64_t bytes = MIN(length - at, step);
        const int error = disk_read(w->disk, DISK_TENSORS, stored.offset + at,
                                    is_small ? aligned : data + at, roundup(bytes, w->sizes.block));
        if (error != 0)
            return error;
        if (is_small)
            memcpy(data, aligned, length);
        for (uint64_t from = at; from < at + bytes; from += piece)
            hash += xxh3(data + from, MIN(length - from, piece), from / piece);
        if (!w->restored)
            disk_store_note_restored(&w->store, bytes);
    }
    return hash == stored.hash ? 0 : EBADMSG;
}

static void write_piece(struct disk_task *task)
{
    const struct disk_store *w = task->store;
    const struct disk_body *body = task->body;
    const uint64_t bytes = roundup(task->bytes, w->sizes.block);
    if (body->piece != nullptr) {
        pin_read(body->copy->pin, task->at - body->range.offset, task->bytes, body->piece);
        memset(body->piece + task->bytes, 0, bytes - task->bytes);
    }
    /* The memory behind a large body reaches to the end of its last block. */
    _Alignas(DISK_BLOCK) unsigned char aligned[SMALL_BYTES_MAX];
    if (task->is_small) {
        memcpy(aligned, task->data, task->bytes);
        memset(aligned + task->bytes, 0, bytes - task->bytes);
    }
    task->hash = xxh3(task->data, task->bytes, task->number);
    task->error =
        disk_write(w->disk, DISK_TENSORS, task->at, task->is_small ? aligned : task->data, bytes);
    /* A disk's cache takes a snapshot faster than it stores it, and each push would wait for that. */
    const bool syncs = body->piece != nullptr && (task->number + 1) % SYNCED_PIECES == 0;
    if (task->error == 0 && syncs && disk_sync(w->disk, DISK_TENSORS) != 0)
        task->error = EIO;
}

void disk_task_run(struct disk_task *task)
{
    struct disk_store *w = task->store;
    struct blob_fetch *fetch = task->fetch;
    switch (task->kind) {
    case TASK_BATCH:
        task->error = run_batch(task);
        break;
    case TASK_PIECE:
        write_piece(task);
        break;
    case TASK_FETCH:
        fetch->error = disk_store_read(w, fetch->stored, fetch->bytes, fetch->data);
        break;
    case TASK_ALLOCATE:
        disk_allocate(w->disk, DISK_TENSORS, task->at, task->bytes);
        break;
    case TASK_PUNCH:
        if (!disk_log_is_replaced(w->disk))
            disk_punch(w->disk, DISK_TENSORS, task->at, task->bytes);
        break;
    }
}

static enum disk_news end_batch(struct disk_store *w, const struct disk_task *task)
{
    w->writing = false;
    const bool lacks_descriptor = task->error == EMFILE || task->error == ENFILE;
    w->full = disk_is_full(task->error) || lacks_descriptor; /* a later format needs a new file */
    w->almost_full = task->almost_full;
    if (w->full) { /* the next batch has the same records, and more */
        w->compacts |= task->compacts;
        return DISK_FULL;
    }
    if (task->error != 0)
        return DISK_BROKEN;
    w->taken += task->bytes;
    atomic_store(&w->progress.safe, task->number);
    space_release_bodies(w, task->number);
    return DISK_MOVED;
}

enum disk_news disk_store_end_task(struct store *store, struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    struct disk_body *body = task->body;
    if (task->kind == TASK_FETCH)
        return DISK_FETCHED;
    if (task->kind == TASK_BATCH)
        return end_batch(w, task);
    if (task->kind != TASK_PIECE) {
        w->changes_space = false;
        w->free_bytes = disk_free_bytes(w->disk);
        return DISK_NOTHING;
    }
    if (task->error != 0 && !disk_is_full(task->error))
        return DISK_BROKEN;
    body->stored.hash += task->hash; /* the order of the additions does not matter */
    body->running--;
    if (task->error != 0 || (body->is_snapshot && disk_log_is_replaced(w->disk))) {
        body->full = true;
        list_remove(&body->list);
    }
    if (body->piece != nullptr && has_piece(w, body))
        list_append(&w->queue, &body->list);
    if (!body_is_written(body))
        return DISK_NOTHING;
    task->ready = body->peer;
    if (body->copy == NULL)
        return DISK_BODY_READY;
    body->copy->failed |= body->full;
    if (--body->copy->unwritten > 0)
        return DISK_NOTHING;
    task->copy = body->copy;
    return DISK_SUMS_READY;
}

struct store *disk_store_new(const struct disk_store_sizes *sizes)
{
    struct disk_store *w = calloc(1, sizeof *w);
    if (w == NULL)
        return NULL;
    w->store = (struct store){.folder = -1, .lock = -1, .progress = &w->progress};
    w->sizes = *sizes;
    w->free_bytes = UINT64_MAX;
    ranges_init(&w->ranges);
    list_init(&w->slots);
    list_init(&w->unallocated);
    list_init(&w->queue);
    list_init(&w->over);
    list_init(&w->fetches);
    for (size_t i = 0; i < PART_LISTS; i++)
        list_init(&w->parts[i]);
    return &w->store;
}
