/* The directory of a store lies on a disk:
 *
 *   log      the records of the core, in batches (store/disk_log.h)
 *   tensors  the bodies of pushes, at the offsets that the log names
 *
 * 1. A body arrives in the memory of the core. Tasks write it to the file `tensors`, piece by
 *    piece. Small bodies go to the log instead.
 * 2. When the last piece is written, the core counts the push. The records of each step are
 *    appended to a copy of the log in memory.
 * 3. One task at a time syncs the bodies, and then appends all new records to the log as a batch.
 *    Records of later steps wait for the next batch. Everybody waits for whole batches. So when a
 *    token has added sizes.turn bytes to one, its requests and sums wait for the next. A sync also
 *    waits for the pieces that the device has. So a busy token pauses at times: see must_pause().
 * 4. A reply leaves when the last batch that it rests on is safe. So a client never hears of
 *    something that a restart forgets.
 * 5. Bodies are kept until their round is retired. Their space is used again when the record that
 *    retires the round is safe. A restart folds closed rounds again, so no sums are written. The
 *    exception is a round that was folded in place: of its pushes there are no bodies, so its sums
 *    take their place before the pushes count. Sums that carry on what rounding took away are
 *    written, too. Their rests are kept until the next round is closed. A restart reads only
 *    the first bodies. The others stay in the file until the core folds them: core_defer_folds().
 * 6. If the log has grown, its copy is renewed without what is over. Each step copies a piece that
 *    is longer than its own records. The result is written to a new file that replaces the old one.
 *    That can take seconds. So batches still go to the old file, each followed by a longer piece of
 *    the new one, until the rest of the new file is short. Both copies grow meanwhile. So turns
 *    are then a quarter of a full piece, and a longer record takes the next turns of its token.
 *
 * What can go wrong:
 *   any  power is lost        an incomplete last batch is dropped; no client was told of it
 *   6    power is lost        the old log is complete until the new one is safe
 *   6    the disk is full     the old log goes on, as it does if there is no descriptor
 *   1    the disk is full     the push is refused
 *   3    the disk is full     new pushes are refused. The log has room for the end of rounds; if
 *                             that is used up, nobody gets a reply until there is space
 *   any  another error        the process must end: what a disk has after a failed sync can only
 *                             be found out by reading it again */
#include "store/disk_store.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <xxhash.h>

#include "base/heap.h"
#include "base/mapping.h"
#include "base/pool.h"
#include "core/round.h"

enum {
    PART_LISTS = 4096,
    RENEWING_TURNS = 2,  /* turns are so many times shorter while the log is renewed */
    GAP_CLASSES = 4 * 64 /* four for each power of two */
};

const struct disk_store_sizes disk_store_sizes_default = {
    .body_min = 56 * 1024 + 1, /* a pool has aligned memory for these */
    .piece = 1 << 20,
    .block = DISK_BLOCK,
    .ahead = 1 << 20,
    .renew = 64 << 20,
    .copied = 16 << 10,
    .renewed = 4 << 20,
    .folded = 16 << 20,
    .turn = 2 << 20};

/* A range of the file `tensors`: a body, or the sums or rests of a round. */
struct disk_body {
    struct stored_body stored; /* first: intake.stored and sums_copy.stored point here */
    struct list place;         /* disk_store.bodies */
    struct list list;          /* a ring (see first_body()), or disk_store.over */
    struct list first;         /* disk_store.parts[], if the body is the first of its ring */
    struct heap_node unsorted; /* disk_store.unsorted */
    struct heap_node gap;      /* the space in front of the body, by its offset */
    struct heap *gaps;         /* the one of disk_store.gaps that has `gap`; NULL: none */
    uint64_t bytes;            /* size of the range: `length` in whole blocks */
    uint64_t part;             /* id of the body's part; 0: no record names the body yet */
    uint64_t round;
    bool is_rests;
    uint64_t over_after; /* the range is free when this batch is safe */
    unsigned owner;      /* record_owner() of the token; 0 after a restart */
    bool punches;        /* the body is over, and waits in the queue to give its space back */

    /* While the body is being written. */
    struct peer *peer;      /* NULL: the push counts or was dropped, or these are sums */
    struct sums_copy *copy; /* NULL: this is a body */
    struct heap_node turn;  /* disk_store.queue */
    const unsigned char *data;
    uint64_t length;
    uint64_t arrived; /* bytes that may be written */
    uint64_t begun;   /* bytes that tasks were given */
    unsigned running; /* number of tasks that write pieces now */
    bool full;        /* a piece did not fit the disk */
};

struct disk_store {
    struct store store;
    struct disk *disk;
    struct disk_store_sizes sizes;
    struct state_log copy; /* the log as it is in memory */
    struct record_progress progress;
    struct pool restoring; /* gives the memory of bodies while they are restored */
    struct heap unsorted;  /* restored bodies by offset, until sort_bodies() */
    uint64_t push_bytes;   /* size of the restored pushes so far, with their records */
    struct body_file file; /* file.mapping NULL: the restart has read all bodies */
    bool restored;         /* the log and the core have the same state */
    bool full;             /* the last batch did not fit the disk */
    bool almost_full;      /* the last batch fitted, but the disk has no room for more */
    bool asked;            /* a step has asked for room since the last batch */

    struct list bodies;                 /* struct disk_body.place, ascending */
    struct heap gaps[GAP_CLASSES];      /* struct disk_body.gap, by gap_class() */
    struct heap queue;                  /* bodies with a task, by their turn */
    uint64_t turn;                      /* the turn of the piece that was taken last */
    uint64_t last_turns[RECORD_OWNERS]; /* the latest turn of each token */
    struct list parts[PART_LISTS];      /* struct disk_body.first, by a hash of the part */
    struct list over;                   /* bodies whose space is free after a batch */

    /* See must_pause(). */
    uint64_t now_ms;
    uint64_t given[RECORD_OWNERS]; /* bytes of each token's pieces and records in this period */
    unsigned waiter;               /* the token with the least of `given` that waits for batches */
    uint64_t waiter_batch;         /* the batch that the waiter needs; 0: that batch is safe */
    uint64_t waiter_until_ms;      /* the waiter's next request is expected before this time */

    /* Batches. A running task uses the log. */
    bool has_paused; /* a token has no room in the next batch, because of must_pause() */
    struct disk_log log;
    uint64_t taken;   /* the end of the last batch in the copy */
    uint64_t batches; /* number of batches that this process has begun */
    bool writing;     /* a task writes a batch now */
    bool renews;      /* the next batch begins a new log */
    bool has_bodies;  /* the next batch names new bodies */
    uint64_t renew_at;
    uint64_t step_bytes; /* size of the records of the last step */

    /* Step 6. */
    struct state_log draft;        /* becomes `renewed` when it has caught up; head NULL: none */
    struct state_log renewed;      /* replaces `copy`, and gets the same records; head NULL: none */
    uint64_t early;                /* bytes of its entries that the new file has */
    uint64_t debts[RECORD_OWNERS]; /* bytes that each token has added beyond its turns */
    bool has_debtor;               /* a token has no room in the next batch, because of its debt */
};

static struct disk_store *on_disk(struct store *store)
{
    return list_entry(store, struct disk_store, store);
}

static bool disk_has_room(struct store *store, uint64_t bytes)
{
    struct disk_store *w = on_disk(store);
    struct entry_room room = state_log_room(&w->copy);
    w->asked = true;
    return !w->full && !w->almost_full && bytes <= (uint64_t)(room.end - room.at);
}

/* -- Space for bodies -- */

/* Records lend a body as const, because the core must not change it. NULL is allowed. */
static struct disk_body *disk_body_of(const struct stored_body *stored)
{
    return (struct disk_body *)(uintptr_t)stored;
}

static struct disk_body *body_at(struct list *place)
{
    return list_entry(place, struct disk_body, place);
}

/* Where the space behind the body begins. 0: `place` is the head of the list. */
static uint64_t end_of(const struct disk_store *w, struct list *place)
{
    return place == &w->bodies ? 0 : body_at(place)->stored.offset + body_at(place)->bytes;
}

static uint64_t gap_bytes(const struct disk_store *w, const struct disk_body *body)
{
    return body->stored.offset - end_of(w, body->place.prev);
}

/* Longer gaps have the same or a higher class. bytes must not be 0. */
static unsigned gap_class(uint64_t bytes)
{
    const unsigned zeros = (unsigned)__builtin_clzll(bytes);
    return 4 * (63 - zeros) + (unsigned)(bytes << zeros >> 61 & 3);
}

/* Call it when the space in front of the place has changed. */
static void note_gap(struct disk_store *w, struct list *place)
{
    if (place == &w->bodies)
        return;
    struct disk_body *body = body_at(place);
    const uint64_t bytes = gap_bytes(w, body);
    heap_remove(body->gaps, &body->gap);
    body->gaps = bytes == 0 ? NULL : &w->gaps[gap_class(bytes)];
    if (body->gaps != NULL)
        heap_insert(body->gaps, &body->gap, body->stored.offset);
}

/* First fit, among the first gaps of the classes. If a client could choose the place, it could move
 * the end of the file to the limit of the file system with a few small bodies. */
static void place_body(struct disk_store *w, struct disk_body *body)
{
    struct list *after = &w->bodies;
    for (unsigned i = gap_class(body->bytes); i < GAP_CLASSES; i++) {
        struct heap_node *first = heap_first(&w->gaps[i]);
        struct disk_body *next = first == NULL ? NULL : list_entry(first, struct disk_body, gap);
        if (next != NULL && gap_bytes(w, next) >= body->bytes &&
            (after == &w->bodies || first->key < body_at(after)->stored.offset))
            after = &next->place;
    }
    body->stored.offset = end_of(w, after->prev);
    list_append(after, &body->place);
    note_gap(w, after);
}

/* A token can have thousands of bodies, and gets one task in each turn. */
static void await_turn(struct disk_store *w, struct disk_body *body)
{
    uint64_t *last = &w->last_turns[body->owner];
    *last = (*last > w->turn ? *last : w->turn) + 1;
    heap_insert(&w->queue, &body->turn, *last);
}

static void free_body(struct disk_store *w, struct disk_body *body)
{
    struct list *after = body->place.next;
    heap_remove(body->gaps, &body->gap);
    list_remove(&body->place);
    note_gap(w, after);
    list_remove(&body->list);
    list_remove(&body->first);
    free(body);
}

/* The space of a body stays in the file for the next body, unless the file is longer than the disk
 * has room: otherwise a client could fill the disk with gaps that no body fits. */
static bool must_punch(const struct disk_store *w)
{
    return disk_free_bytes(w->disk) < disk_bytes(w->disk, DISK_TENSORS);
}

/* The body is over. To punch a hole is slow, so a task does it, in a turn of the body's token. */
static void release_body(struct disk_store *w, struct disk_body *body, bool punches)
{
    list_remove(&body->list);
    body->punches = punches;
    if (punches)
        await_turn(w, body);
    else
        free_body(w, body);
}

static struct disk_body *body_new(const struct disk_store *w, uint64_t length)
{
    struct disk_body *body = calloc(1, sizeof *body);
    if (body == NULL)
        return NULL;
    list_init(&body->place);
    list_init(&body->list);
    list_init(&body->first);
    body->length = length;
    body->bytes = (length + w->sizes.block - 1) / w->sizes.block * w->sizes.block;
    return body;
}

/* -- Bodies that arrive -- */

static bool has_piece(const struct disk_store *w, const struct disk_body *body)
{
    return !body->full && body->arrived > body->begun &&
           (body->arrived == body->length || body->arrived - body->begun >= w->sizes.piece);
}

static void queue_body(struct disk_store *w, struct disk_body *body)
{
    if (has_piece(w, body) && !heap_contains(&body->turn))
        await_turn(w, body);
}

static bool body_is_written(const struct disk_body *body)
{
    return body->running == 0 && (body->begun == body->length || body->full);
}

/* Gives the peer's body a range of the file. Returns NULL if the body needs none, because it is not
 * recorded or goes to the log. Without memory, returns NULL and notes that the push is refused. */
static struct disk_body *begin_body(struct disk_store *w, struct peer *peer)
{
    uint64_t length;
    const unsigned char *data = body_staging(&peer->intake, &length);
    if (peer->intake.check.unrecorded || length < w->sizes.body_min)
        return NULL;
    struct disk_body *body = body_new(w, length);
    peer->intake.check.not_stored = body == NULL;
    if (body == NULL)
        return NULL;
    body->peer = peer;
    body->owner = record_owner(&w->progress, &peer->scope);
    body->data = data;
    place_body(w, body);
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
        heap_remove(&w->queue, &body->turn);
        body->length = body->begun;
    }
    body->arrived = intake->check.received < body->length ? intake->check.received : body->length;
    queue_body(w, body);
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
    release_body(w, body, must_punch(w));
}

/* -- Sums that cannot be folded again -- */

/* Returns NULL if the bytes go to the log, or if copy->failed is set. */
static struct stored_body *begin_copy(struct disk_store *w, struct sums_copy *copy,
                                      const unsigned char *data, uint64_t bytes)
{
    if (bytes < w->sizes.body_min)
        return NULL;
    struct disk_body *body = body_new(w, bytes);
    copy->failed |= body == NULL;
    if (body == NULL)
        return NULL;
    body->copy = copy;
    const struct job *job = copy->round->part->job;
    body->owner = record_owner(&w->progress, &(struct scope){job->name, job->scope_bytes});
    body->data = data;
    body->arrived = body->length;
    copy->unwritten++;
    place_body(w, body);
    queue_body(w, body);
    return &body->stored;
}

bool disk_store_keep_sums(struct store *store, struct sums_copy *copy)
{
    copy->stored.sums = begin_copy(on_disk(store), copy, copy->data, copy->bytes);
    copy->stored.rests = begin_copy(on_disk(store), copy, copy->rests, copy->rests_bytes);
    return copy->unwritten == 0;
}

static void forget_copy(struct store *store, struct stored_body *stored)
{
    struct disk_body *body = disk_body_of(stored);
    if (body != NULL && body->part == 0)
        release_body(on_disk(store), body, must_punch(on_disk(store)));
}

void disk_store_forget_sums(struct store *store, struct stored_sums stored)
{
    forget_copy(store, stored.sums);
    forget_copy(store, stored.rests);
}

/* -- Records -- */

static struct list *part_list(struct disk_store *w, uint64_t part)
{
    return &w->parts[XXH3_64bits_withSeed(&part, sizeof part, w->progress.seed) % PART_LISTS];
}

/* The bodies of a part form a ring in the order of their records, and its rests form another. Only
 * the first of each ring is in w->parts[], so a record never visits the other bodies that stay. */
static struct disk_body *first_body(struct disk_store *w, uint64_t part, bool is_rests)
{
    const struct list *firsts = part_list(w, part);
    list_each (link, firsts) {
        struct disk_body *body = list_entry(link, struct disk_body, first);
        if (body->part == part && body->is_rests == is_rests)
            return body;
    }
    return NULL;
}

/* The body is kept until the round of the record is over. */
static void name_body(struct disk_store *w, const struct record *record, struct disk_body *body)
{
    body->part = record->part;
    body->round = record->round;
    body->is_rests = record->kind == RECORD_RESTS;
    struct disk_body *first = first_body(w, body->part, body->is_rests);
    if (first != NULL)
        list_append(&first->list, &body->list);
    else
        list_append(part_list(w, body->part), &body->first);
}

/* Takes over the body, sums or rests that a new record names. */
static void take_over_body(struct disk_store *w, const struct record *record)
{
    struct disk_body *body = NULL;
    if (record->kind == RECORD_PUSH && record->push.n_terms > 0)
        body = disk_body_of(record->push.stored);
    else if (record->kind == RECORD_SUMS || record->kind == RECORD_RESTS)
        body = disk_body_of(record->sums.stored);
    if (body == NULL)
        return;
    if (body->peer != NULL)
        body->peer->intake.stored = NULL;
    body->peer = NULL;
    name_body(w, record, body);
    w->has_bodies = true;
}

/* The rounds of the part before this one do not need the bodies of one of its rings. */
static void end_ring(struct disk_store *w, uint64_t part, uint64_t first_round, bool is_rests)
{
    struct disk_body *body = first_body(w, part, is_rests);
    while (body != NULL && body->round < first_round) {
        struct list *next = list_first(&body->list);
        list_remove(&body->first);
        list_remove(&body->list);
        body->over_after = w->batches + 1;
        list_append(&w->over, &body->list);
        body = next == NULL ? NULL : list_entry(next, struct disk_body, list);
    }
    if (body != NULL && list_empty(&body->first))
        list_append(part_list(w, part), &body->first);
}

static void end_bodies(struct disk_store *w, uint64_t part, uint64_t first_round)
{
    end_ring(w, part, first_round, false);
    end_ring(w, part, first_round, true);
}

static bool can_fold_again(const struct record *record)
{
    return record->kind == RECORD_SUMS && !record->sums.needed;
}

static bool append_records(struct state_log *copy, const struct list *records)
{
    struct entry_room room = state_log_room(copy);
    list_each (link, records) {
        const struct record *record = list_entry(link, struct record, link);
        struct record closed = {.kind = RECORD_SUMS, .part = record->part, .round = record->round};
        entry_write(&room, can_fold_again(record) ? &closed : record, NULL, copy->head->seed);
    }
    if (!room.full)
        state_log_commit(copy, &room);
    return !room.full;
}

/* Both logs need space until the new one is safe, and bodies may come meanwhile. */
static bool new_log_fits(const struct disk_store *w, const struct state_log *copy)
{
    return disk_free_bytes(w->disk) / 2 > copy->head->end + w->sizes.ahead;
}

/* Copies a piece for step 6, or the whole rest if the old copy could run out of addresses. */
static void continue_draft(struct disk_store *w, uint64_t piece)
{
    struct error error;
    if (w->draft.head == NULL)
        return;
    const uint64_t work = w->copy.head->end > w->copy.bytes / 2 ? UINT64_MAX : piece;
    const enum code code = state_log_copy_piece(&w->copy, &w->draft, work, w->store.trash, &error);
    if (code == CODE_OK && !state_log_is_copied(&w->copy, &w->draft))
        return;
    if (code == CODE_OK && new_log_fits(w, &w->draft)) {
        w->renewed = w->draft;
        w->draft = (struct state_log){.fd = -1};
        w->early = 0;
    } else { /* no memory or space; the old log goes on */
        state_log_discard(&w->draft, w->store.trash);
        w->renew_at += w->sizes.renew;
    }
}

static bool disk_write_records(struct store *store, const struct list *records)
{
    struct disk_store *w = on_disk(store);
    w->step_bytes = 0;
    if (list_empty(records)) { /* there may be no log, if the start was refused */
        continue_draft(w, w->sizes.copied);
        return true;
    }
    const uint64_t before = w->copy.head->end;
    if (!append_records(&w->copy, records))
        return false;
    w->step_bytes = w->copy.head->end - before;
    must(w->renewed.head == NULL || append_records(&w->renewed, records)); /* it is not longer */
    continue_draft(w, w->sizes.copied + 2 * w->step_bytes);
    list_each (link, records) {
        const struct record *record = list_entry(link, struct record, link);
        take_over_body(w, record);
        if (record->kind == RECORD_SUMS)
            end_bodies(w, record->part, record->sums.first_round);
        else if (record->kind == RECORD_RESTS && record->sums.stored != NULL)
            end_ring(w, record->part, record->round, true);
        else if (record->kind == RECORD_GONE)
            end_bodies(w, record->part, UINT64_MAX);
        /* A restart gets the same sums without these records. So no reply has to wait for them. */
        if (!can_fold_again(record) && record->kind != RECORD_FOLDS)
            w->progress.needed = w->batches + 1;
    }
    return true;
}

void disk_store_charge(struct store *store, unsigned owner)
{
    struct disk_store *w = on_disk(store);
    const uint32_t room = w->progress.room[owner];
    w->given[owner] += w->step_bytes;
    w->debts[owner] += w->step_bytes > room ? w->step_bytes - room : 0;
    if (w->step_bytes > 0)
        w->progress.room[owner] = w->step_bytes < room ? room - (uint32_t)w->step_bytes : 0;
}

/* -- Pauses -- */

void disk_store_set_time(struct store *store, uint64_t now_ms)
{
    struct disk_store *w = on_disk(store);
    if (now_ms / DISK_PERIOD_MS != w->now_ms / DISK_PERIOD_MS)
        memset(w->given, 0, sizeof w->given);
    w->now_ms = now_ms;
    if (w->waiter_batch > 0)
        w->waiter_until_ms = now_ms + DISK_LINGER_MS;
    if (w->waiter_batch <= w->progress.safe)
        w->waiter_batch = 0;
}

static bool has_waiter(const struct disk_store *w)
{
    return w->waiter_batch > 0 || w->now_ms < w->waiter_until_ms;
}

void disk_store_note_request(struct store *store, const struct scope *scope)
{
    struct disk_store *w = on_disk(store);
    if (w->step_bytes == 0)
        return;
    const unsigned owner = record_owner(&w->progress, scope);
    if (has_waiter(w) && w->given[owner] > w->given[w->waiter])
        return;
    w->waiter = owner;
    w->waiter_batch = w->batches + 1;
}

static bool is_pause(const struct disk_store *w)
{
    return w->now_ms % DISK_PERIOD_MS >= DISK_PERIOD_MS - DISK_PAUSE_MS &&
           w->now_ms < w->waiter_until_ms;
}

/* The end of each period belongs to a token that waits for batches, if the owner has written far
 * more. Then the owner's pieces wait, and it adds no records. */
static bool must_pause(const struct disk_store *w, unsigned owner)
{
    return is_pause(w) && w->given[owner] > 2 * w->given[w->waiter] + w->sizes.turn;
}

/* -- Tasks -- */

/* Makes w->renewed of what is not over in `old`. */
static bool begin_renewal(struct disk_store *w, struct state_log *old, struct error *error)
{
    state_log_close(&w->draft);
    state_log_close(&w->renewed);
    w->early = 0;
    if (state_log_create_copy(&w->renewed, error) != CODE_OK)
        return false;
    if ((old != NULL && state_log_copy(old, &w->renewed, error) != CODE_OK) ||
        (w->restored && !new_log_fits(w, &w->renewed))) {
        state_log_close(&w->renewed);
        return false;
    }
    return true;
}

/* The next batch completes the new file. */
static void use_renewed(struct disk_store *w)
{
    state_log_discard(&w->copy, w->store.trash);
    w->copy = w->renewed;
    w->renewed = (struct state_log){.fd = -1};
    w->taken = STATE_LOG_HEAD_BYTES;
    w->renews = true;
    const uint64_t end = w->copy.kept;
    const uint64_t grown = w->sizes.renew + end + end / 2; /* the copy takes memory */
    const uint64_t half_full = end + (w->copy.bytes - end) / 2;
    w->renew_at = grown < half_full ? grown : half_full;
}

/* Drops from the copy what is over. */
static bool renew_copy(struct disk_store *w, struct state_log *old, struct error *error)
{
    if (!begin_renewal(w, old, error))
        return false;
    use_renewed(w);
    return true;
}

/* Returns how much of the new file is written after the next batch. That is twice the batch at
 * least, so that the file catches up with the records before it has doubled. While clients wait for
 * batches, a short batch gets a short piece. So the renewal is slow while a busy token pauses. */
static uint64_t continue_renewal(struct disk_store *w)
{
    const uint64_t batch = w->copy.head->end - w->taken, most = w->sizes.renewed;
    const uint64_t wanted = has_waiter(w) ? MIN(4 * batch + w->sizes.copied, most) : most;
    const uint64_t piece = MAX(2 * batch, wanted);
    if (w->renewed.head->end - STATE_LOG_HEAD_BYTES - w->early > piece)
        return piece;
    use_renewed(w);
    return 0;
}

static bool has_batch(const struct disk_store *w)
{
    bool look_again = w->almost_full && w->asked; /* there may be space now */
    bool renewing = w->renews || w->renewed.head != NULL || w->has_debtor;
    bool resumes = w->has_paused && !is_pause(w); /* only a batch gives room again */
    return !w->writing && (renewing || look_again || resumes || w->copy.head->end != w->taken);
}

bool disk_store_has_task(struct store *store)
{
    const struct disk_store *w = on_disk(store);
    return has_batch(w) || w->queue.root != NULL || w->has_paused;
}

/* advance: bytes by which this batch advances a renewal. Debts are paid in proportion to it. */
static void give_turns(struct disk_store *w, uint64_t advance)
{
    const uint32_t turn = w->sizes.turn / (advance > 0 ? RENEWING_TURNS : 1);
    const uint64_t due = turn * MIN(advance, w->sizes.renewed) / w->sizes.renewed;
    w->has_paused = w->has_debtor = false;
    for (unsigned i = 0; i < RECORD_OWNERS; i++) {
        const uint64_t owed = advance > 0 ? w->debts[i] : 0;
        const uint32_t room = owed > due ? 0 : turn - (uint32_t)owed;
        w->debts[i] = owed - MIN(owed, due);
        w->has_debtor |= owed > 0 && room == 0;
        atomic_store_explicit(&w->progress.room[i], room, memory_order_relaxed);
    }
    for (unsigned i = 0, n = is_pause(w) ? RECORD_OWNERS : 0; i < n; i++)
        if (must_pause(w, i)) {
            w->progress.room[i] = 0;
            w->has_paused = true;
        }
}

static bool take_batch(struct disk_store *w, struct disk_task *task)
{
    struct error error;
    if (!has_batch(w))
        return false;
    /* The file can be 128 times as long as the copy: each batch takes whole blocks. */
    const uint64_t file_end = w->log.end + w->copy.head->end - w->taken;
    if (!w->renews && w->renewed.head == NULL && w->draft.head == NULL && file_end > w->renew_at &&
        (disk_create_log(w->disk) != 0 || state_log_create_copy(&w->draft, &error) != CODE_OK))
        w->renew_at += w->sizes.renew; /* no descriptor, memory or space; the old log goes on */
    /* If a batch is short and no token waits, its steps have advanced the draft enough. */
    if (w->has_debtor || w->copy.head->end - w->taken > w->sizes.copied / 2)
        continue_draft(w, w->sizes.renewed);
    const uint64_t early = w->renewed.head == NULL ? 0 : continue_renewal(w);
    give_turns(w, w->draft.head != NULL ? w->sizes.renewed : early);
    *task = (struct disk_task){.store = w,
                               .data = (const char *)w->copy.head + w->taken,
                               .bytes = w->copy.head->end - w->taken,
                               .number = ++w->batches,
                               .early = early,
                               .renews = w->renews,
                               .has_bodies = w->has_bodies};
    w->writing = true;
    w->renews = w->has_bodies = w->asked = false;
    return true;
}

bool disk_store_take_task(struct store *store, struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    struct heap_node *first = heap_first(&w->queue);
    /* On a full disk, a body finds out that it must be refused. */
    if ((!w->full || first == NULL) && take_batch(w, task))
        return true;
    if (first == NULL)
        return false;
    struct disk_body *body = list_entry(first, struct disk_body, turn);
    /* A piece of the waiter must not be stuck in the queue behind the body. */
    if (!w->full && must_pause(w, body->owner) && w->last_turns[w->waiter] < first->key)
        return false;
    w->turn = first->key;
    heap_remove(&w->queue, first);
    if (body->punches) {
        *task = (struct disk_task){.store = w, .body = body, .punches = true};
        return true;
    }
    uint64_t left = body->arrived - body->begun;
    *task = (struct disk_task){.store = w,
                               .body = body,
                               .data = body->data + body->begun,
                               .bytes = left < w->sizes.piece ? left : w->sizes.piece,
                               .number = body->begun / w->sizes.piece,
                               .at = body->stored.offset + body->begun};
    body->begun += task->bytes;
    w->given[body->owner] += task->bytes;
    body->running++;
    queue_body(w, body); /* the other bodies come first */
    return true;
}

static bool is_full(int error)
{
    return error == ENOSPC || error == EDQUOT || error == EFBIG;
}

static int run_batch(struct disk_task *task)
{
    struct disk_store *w = task->store;
    const enum disk_file file = task->renews ? DISK_NEW_LOG : DISK_LOG;
    int error = 0;
    if (task->has_bodies && disk_sync(w->disk, DISK_TENSORS) != 0)
        return EIO;
    if (task->renews)
        error = disk_log_create(&w->log, w->disk, &w->copy, w->early);
    if (error == 0)
        error = disk_log_reserve(&w->log, w->disk, file, task->bytes, w->sizes.ahead);
    task->almost_full = is_full(error) && disk_log_fits(&w->log, task->bytes);
    if (task->almost_full)
        error = 0;
    if (error == 0 && (task->renews || task->bytes > 0))
        error =
            disk_log_append(&w->log, w->disk, file, w->copy.head->seed, task->data, task->bytes);
    if (error == 0 && task->renews && disk_replace_log(w->disk) != 0)
        return EIO;
    return error;
}

/* On a full disk the renewal ends, because the old log needs the space. */
static void write_early(struct disk_task *task)
{
    struct disk_store *w = task->store;
    const int error = task->error != 0 ? task->error
                      : task->almost_full
                          ? ENOSPC
                          : disk_log_write_early(w->disk, &w->renewed, w->early, task->early);
    task->ends_renewal = is_full(error);
    if (task->ends_renewal)
        disk_trim(w->disk, DISK_NEW_LOG, 0);
    else
        task->error = error;
}

void disk_task_run(struct disk_task *task)
{
    const struct disk_store *w = task->store;
    uint64_t block = w->sizes.block;
    if (task->body == NULL) {
        task->error = run_batch(task);
        if (task->early > 0)
            write_early(task);
        return;
    }
    if (task->punches) {
        disk_punch(w->disk, DISK_TENSORS, task->body->stored.offset, task->body->bytes);
        return;
    }
    /* The memory behind a body reaches to the end of its last block. */
    task->hash = stored_piece_hash(task->data, task->bytes, task->number);
    task->error = disk_write(w->disk, DISK_TENSORS, task->at, task->data,
                             (task->bytes + block - 1) / block * block);
}

void disk_task_clean_up(const struct disk_task *task)
{
    disk_close_old_log(task->store->disk);
}

static enum disk_news end_batch(struct disk_store *w, const struct disk_task *task)
{
    w->writing = false;
    w->full = is_full(task->error);
    w->almost_full = task->almost_full;
    w->early = task->renews ? 0 : w->early + task->early;
    if (task->ends_renewal) {
        state_log_discard(&w->renewed, w->store.trash);
        w->renew_at += w->sizes.renew;
    }
    if (w->full) { /* the next batch has the same records, and more */
        w->renews |= task->renews;
        return DISK_FULL;
    }
    if (task->error != 0)
        return DISK_BROKEN;
    w->taken += task->bytes;
    atomic_store(&w->progress.safe, task->number);
    const bool punches = !list_empty(&w->over) && must_punch(w);
    list_each (link, &w->over) {
        struct disk_body *body = list_entry(link, struct disk_body, list);
        if (body->over_after > task->number)
            break;
        release_body(w, body, punches);
    }
    return DISK_MOVED;
}

enum disk_news disk_store_end_task(struct store *store, struct disk_task *task)
{
    struct disk_store *w = on_disk(store);
    struct disk_body *body = task->body;
    if (body == NULL)
        return end_batch(w, task);
    if (task->punches) {
        free_body(w, body);
        return DISK_NOTHING;
    }
    if (task->error != 0 && !is_full(task->error))
        return DISK_BROKEN;
    body->stored.hash += task->hash; /* in any order */
    body->running--;
    if (task->error != 0) {
        body->full = true;
        heap_remove(&w->queue, &body->turn);
    }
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

/* -- Restoring -- */

static const char *read_body(struct disk_store *w, const struct disk_body *body,
                             unsigned char *data)
{
    uint64_t hash = 0;
    int error = disk_read(w->disk, DISK_TENSORS, body->stored.offset, data, body->bytes);
    if (error != 0)
        return strerror(error);
    for (uint64_t at = 0; at < body->length; at += w->sizes.piece) {
        uint64_t left = body->length - at;
        hash += stored_piece_hash(data + at, left < w->sizes.piece ? left : w->sizes.piece,
                                  at / w->sizes.piece);
    }
    return hash == body->stored.hash ? NULL : "its hash is wrong";
}

/* Puts the restored bodies in the order of their offsets. */
static enum code sort_bodies(struct disk_store *w, struct error *error)
{
    uint64_t end = 0;
    for (struct heap_node *first; (first = heap_first(&w->unsorted)) != NULL;) {
        struct disk_body *body = list_entry(first, struct disk_body, unsorted);
        if (body->stored.offset < end)
            return error_set(error, CODE_INTERNAL, "two bodies have the same place in 'tensors'");
        heap_remove(&w->unsorted, first);
        list_remove(&body->place);
        list_append(&w->bodies, &body->place);
        end = end_of(w, &body->place);
    }
    list_each (link, &w->bodies)
        note_gap(w, link);
    return CODE_OK;
}

/* Notes that a restored record uses this range of the file. NULL: no memory. */
static struct disk_body *restore_body(struct disk_store *w, const struct record *record,
                                      const struct stored_body *stored, uint64_t length,
                                      struct error *error)
{
    struct disk_body *body = body_new(w, length);
    if (body == NULL) {
        error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
        return NULL;
    }
    body->stored = *stored;
    list_append(&w->bodies, &body->place);
    heap_insert(&w->unsorted, &body->unsorted, stored->offset);
    name_body(w, record, body);
    return body;
}

/* Reads a body or sums to memory that the core can take over. */
static enum code load(struct disk_store *w, const struct record *record,
                      const struct stored_body *stored, uint64_t length, unsigned char **to,
                      struct error *error)
{
    const struct disk_body *body = restore_body(w, record, stored, length, error);
    unsigned char *data = body == NULL ? NULL : pool_take(&w->restoring, length);
    if (data == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    const char *why = read_body(w, body, data);
    if (why == NULL) {
        pool_discharge(&w->restoring, pool_cost(length));
        *to = data;
        return CODE_OK;
    }
    pool_give(&w->restoring, data, length);
    return error_set(error, CODE_INTERNAL,
                     "cannot read a body at byte %" PRIu64 " of the file 'tensors': %s",
                     stored->offset, why);
}

/* Calls core_defer_folds() when the pushes exceed sizes.folded, if the file can be mapped. */
static void count_restored_push(struct disk_store *w, struct core *core, uint64_t bytes)
{
    const bool was_small = w->push_bytes <= w->sizes.folded;
    w->push_bytes += bytes;
    if (!was_small || w->push_bytes <= w->sizes.folded)
        return;
    w->file = (struct body_file){.fd = disk_tensors_to_map(w->disk), .piece = w->sizes.piece};
    w->file.mapping = mapping_of_disk(w->file.fd, MAX(disk_bytes(w->disk, DISK_TENSORS), 1));
    if (w->file.mapping != NULL)
        core_defer_folds(core, &w->file);
}

static enum code restore_from_disk(struct feeding *feeding, const struct entry *entry,
                                   struct record *record, struct error *error)
{
    struct disk_store *w = feeding->store;
    const struct stored_body *stored = record->kind == RECORD_PUSH ? record->push.stored : NULL;
    const uint64_t length = stored == NULL ? 0 : record->push.key.print.body_bytes;
    if (record->kind == RECORD_SUMS)
        record->sums.fold_again = record->sums.nodes == NULL;
    if (record->kind == RECORD_PUSH)
        count_restored_push(w, feeding->core, entry->bytes + length);
    if (stored != NULL && w->file.mapping != NULL)
        restore_body(w, record, stored, length, error);
    else if (stored != NULL)
        load(w, record, stored, length, &record->push.body, error);
    if ((record->kind == RECORD_SUMS || record->kind == RECORD_RESTS) &&
        record->sums.stored != NULL)
        load(w, record, record->sums.stored, record->sums.bytes, &record->sums.data, error);
    return error->code != CODE_OK ? error->code
                                  : core_restore(feeding->core, record, feeding->now_ms, error);
}

/* Runs all tasks in this thread. */
static int run_tasks(struct disk_store *w)
{
    struct disk_task task;
    while (disk_store_take_task(&w->store, &task)) {
        disk_task_run(&task);
        disk_store_end_task(&w->store, &task);
        disk_task_clean_up(&task);
        if (task.error != 0)
            return task.error;
    }
    return 0;
}

static void trim_bodies(struct disk_store *w)
{
    disk_trim(w->disk, DISK_TENSORS, end_of(w, w->bodies.prev));
}

static enum code disk_open_files(struct store *store, uint64_t tensor_bytes, struct error *error)
{
    (void)tensor_bytes; /* the memory of bodies is anonymous */
    const int failure = disk_open(store->folder, store->lazy, &on_disk(store)->disk);
    return failure == 0
               ? CODE_OK
               : error_set(error, CODE_UNAVAILABLE, "cannot open its files: %s", strerror(failure));
}

static enum code disk_restore(struct store *store, struct core *core, uint64_t now_ms,
                              struct store_summary *summary, struct error *error)
{
    struct disk_store *w = on_disk(store);
    struct state_log old;
    enum code code = disk_log_read(w->disk, &old, &summary->dropped, error);
    if (code == CODE_OK)
        summary->log_bytes = old.head->end;
    if (code == CODE_OK || code == CODE_NOT_FOUND) {
        error_clear(error);
        (void)renew_copy(w, code == CODE_OK ? &old : NULL, error);
    }
    state_log_close(&old);
    if (error->code != CODE_OK)
        return error->code;
    w->progress.seed = w->copy.head->seed;
    w->restoring.dense = store->dense; /* a mapping for each body could be too many */
    struct feeding feeding = {core, now_ms, NULL, restore_from_disk, w, 0};
    code = state_log_feed(&w->copy, &feeding, error);
    pool_clear(&w->restoring);
    if (code != CODE_OK || sort_bodies(w, error) != CODE_OK)
        return error->code;
    trim_bodies(w); /* a full disk may need this space for the log */
    int failure = run_tasks(w);
    if (failure != 0)
        return error_set(error, CODE_UNAVAILABLE, "cannot write the log: %s", strerror(failure));
    trim_bodies(w);
    w->restored = true;
    return CODE_OK;
}

static void disk_free(struct store *store)
{
    struct disk_store *w = on_disk(store);
    struct error error;
    w->queue.root = NULL; /* the core that had these bodies and sums is gone */
    if (w->restored && renew_copy(w, &w->copy, &error) && run_tasks(w) == 0)
        trim_bodies(w);
    list_each (link, &w->bodies)
        free_body(w, body_at(link));
    state_log_close(&w->copy);
    state_log_close(&w->draft);
    state_log_close(&w->renewed);
    mapping_unref(w->file.mapping);
    disk_close(w->disk);
    free(w);
}

struct store *disk_store_new(const struct disk_store_sizes *sizes)
{
    static const struct store_calls calls = {.open = disk_open_files,
                                             .restore = disk_restore,
                                             .has_room = disk_has_room,
                                             .write = disk_write_records,
                                             .free = disk_free};
    struct disk_store *w = calloc(1, sizeof *w);
    if (w == NULL)
        return NULL;
    w->store = (struct store){.calls = &calls, .folder = -1, .lock = -1, .progress = &w->progress};
    w->sizes = *sizes;
    w->copy.fd = w->draft.fd = w->renewed.fd = -1;
    w->restoring.max = UINT64_MAX / 2;
    list_init(&w->bodies);
    list_init(&w->over);
    for (size_t i = 0; i < PART_LISTS; i++)
        list_init(&w->parts[i]);
    return &w->store;
}
