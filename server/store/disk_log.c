#include "store/disk_log.h"

#include <errno.h>
#include <string.h>
#include <sys/param.h>
#include <xxhash.h>

#include "base/body_hash.h"

struct disk_batch {
    uint64_t hash;        /* XXH3-64 of the fields below, with the seed of the log */
    uint32_t number;      /* position of the batch in this file: 1, 2, 3 … */
    uint32_t safe_blocks; /* the file was at least so long at the sync before this batch */
    uint64_t bytes;       /* size of the entries, which follow */
    uint64_t entries_hash;
};

/* An element of the index of a batch: entries that follow each other and have the same part. */
struct disk_span {
    uint64_t hash; /* XXH3-64 of the fields below, with the inverted seed of the log */
    uint64_t part;
    uint64_t bytes; /* size of the entries */
    uint64_t entries_hash;
};

enum {
    SHORT_BYTES = 4 * DISK_BLOCK /* a batch up to this size takes one write */
};

static uint64_t whole_blocks(uint64_t bytes)
{
    return (bytes + DISK_BLOCK - 1) / DISK_BLOCK * DISK_BLOCK;
}

static uint64_t batch_hash(const struct disk_batch *batch, uint64_t seed)
{
    return XXH3_64bits_withSeed(&batch->number, sizeof *batch - sizeof batch->hash, seed);
}

/* The seed differs from that of batches, so that a span never looks like a batch. */
static uint64_t span_hash(const struct disk_span *span, uint64_t seed)
{
    return XXH3_64bits_withSeed(&span->part, sizeof *span - sizeof span->hash, ~seed);
}

/* The span that begins at `start`, without its hashes. */
static struct disk_span span_at(const struct disk_log *log, const unsigned char *start,
                                const unsigned char *end)
{
    struct disk_span span = {.bytes = 0};
    while (start + span.bytes < end) {
        const struct entry *entry = (const void *)(start + span.bytes);
        if (!entry_fits(entry, end))
            return (struct disk_span){.bytes = (uint64_t)(end - start)};
        if (span.bytes > 0 && entry->part != span.part)
            break;
        span.part = entry->part;
        span.bytes += entry->bytes;
        if (entry->kind == RECORD_PART) /* the job can be named even if later entries are damaged */
            break;
        if (entry->kind == RECORD_SUMS && log->has_round_spans)
            break;
    }
    return span;
}

uint64_t disk_log_batch_bytes(const struct disk_log *log, const void *entries, uint64_t bytes)
{
    const unsigned char *start = entries;
    uint64_t spans = 0;
    for (uint64_t done = 0; done < bytes; spans++)
        done += span_at(log, start + done, start + bytes).bytes;
    return sizeof(struct disk_batch) + bytes + spans * sizeof(struct disk_span);
}

/* -- Writing -- */

int disk_log_create(struct disk_log *log, struct disk *disk, const struct state_log *copy,
                    bool is_lazy)
{
    struct state_log_head head = {.end = 0}; /* another thread may change copy->head->end now */
    memcpy(&head, copy->head, offsetof(struct state_log_head, end));
    memcpy(head.version, copy->head->version, sizeof head.version);
    *log = (struct disk_log){
        .end = DISK_BLOCK, .is_lazy = is_lazy, .has_round_spans = state_log_takes_snapshots(copy)};
    int error = disk_create_log(disk);
    return error != 0 ? error : disk_write(disk, DISK_NEW_LOG, 0, &head, sizeof head);
}

static int write_zeros(struct disk *disk, enum disk_file file, uint64_t from, uint64_t to)
{
    static const unsigned char zeros[16 * DISK_BLOCK];
    int error = 0;
    for (uint64_t n; from < to && error == 0; from += n) {
        n = to - from < sizeof zeros ? to - from : sizeof zeros;
        error = disk_write(disk, file, from, zeros, n);
    }
    return error;
}

/* Where a batch of `bytes` would end. */
static uint64_t next_end(const struct disk_log *log, uint64_t bytes)
{
    return log->end + whole_blocks(bytes);
}

int disk_log_reserve(struct disk_log *log, struct disk *disk, enum disk_file file, uint64_t bytes,
                     uint64_t ahead)
{
    uint64_t end = next_end(log, bytes);
    if (end + ahead / 2 <= log->zeroed)
        return 0;
    int error = write_zeros(disk, file, end > log->zeroed ? end : log->zeroed, end + ahead);
    if (error == 0)
        log->zeroed = end + ahead;
    return error;
}

bool disk_log_fits(const struct disk_log *log, uint64_t bytes)
{
    return next_end(log, bytes) <= log->zeroed;
}

/* The empty batch that follows a batch, and shows that it has been durable. */
static struct disk_batch confirmation_of(const struct disk_batch *batch, uint64_t seed)
{
    struct disk_batch empty = {.number = batch->number + 1, .entries_hash = xxh3("", 0, 0)};
    empty.hash = batch_hash(&empty, seed);
    return empty;
}

/* A short batch takes one write, which can include its confirmation. Of a long one, the head is
 * written last. */
static int write_batch(const struct disk_log *log, struct disk *disk, enum disk_file file,
                       uint64_t seed, const struct disk_batch *batch, const unsigned char *entries,
                       bool confirms)
{
    unsigned char joined[SHORT_BYTES + sizeof *batch];
    const uint64_t at = log->end;
    const bool is_short = disk_log_batch_bytes(log, entries, batch->bytes) <= SHORT_BYTES;
    uint64_t joined_at = at, joined_bytes = 0;
    int error = 0;
    if (is_short) {
        memcpy(joined, batch, sizeof *batch);
        memcpy(joined + sizeof *batch, entries, batch->bytes);
        joined_bytes = sizeof *batch + batch->bytes;
    } else {
        error = disk_write(disk, file, at + sizeof *batch, entries, batch->bytes);
        joined_at += sizeof *batch + batch->bytes;
    }
    for (uint64_t done = 0; done < batch->bytes && error == 0;) {
        struct disk_span span = span_at(log, entries + done, entries + batch->bytes);
        span.entries_hash =
            span.bytes == batch->bytes ? batch->entries_hash : xxh3(entries + done, span.bytes, 0);
        span.hash = span_hash(&span, seed);
        done += span.bytes;
        if (joined_bytes + sizeof span > SHORT_BYTES) {
            error = disk_write(disk, file, joined_at, joined, joined_bytes);
            joined_at += joined_bytes;
            joined_bytes = 0;
        }
        memcpy(joined + joined_bytes, &span, sizeof span);
        joined_bytes += sizeof span;
    }
    if (confirms) {
        const struct disk_batch empty = confirmation_of(batch, seed);
        const uint64_t padded_bytes = whole_blocks(joined_bytes);
        memset(joined + joined_bytes, 0, padded_bytes - joined_bytes);
        memcpy(joined + padded_bytes, &empty, sizeof empty);
        joined_bytes = padded_bytes + sizeof empty;
    }
    if (error == 0)
        error = disk_write(disk, file, joined_at, joined, joined_bytes);
    return error != 0 || is_short ? error : disk_write(disk, file, at, batch, sizeof *batch);
}

/* Nothing depends on a confirmation unless the file gets damaged, so it needs no sync, and an error
 * does not matter. */
static void confirm_batch(const struct disk_log *log, struct disk *disk, enum disk_file file,
                          struct disk_batch empty)
{
    if (disk_log_fits(log, sizeof empty))
        (void)!disk_write(disk, file, log->end, &empty, sizeof empty);
}

int disk_log_append(struct disk_log *log, struct disk *disk, enum disk_file file, uint64_t seed,
                    const void *entries, uint64_t bytes)
{
    const uint32_t blocks = (uint32_t)(log->zeroed / DISK_BLOCK) - 1; /* the last may be partial */
    struct disk_batch batch = {.number = log->batches + 1,
                               .safe_blocks = log->batches == 0 ? blocks : log->safe_blocks,
                               .bytes = bytes,
                               .entries_hash = xxh3(entries, bytes, 0)};
    batch.hash = batch_hash(&batch, seed);
    const uint64_t batch_bytes = whole_blocks(disk_log_batch_bytes(log, entries, bytes));
    const bool confirms_at_once = log->is_lazy && batch_bytes <= SHORT_BYTES &&
                                  disk_log_fits(log, batch_bytes + sizeof batch);
    int error = write_batch(log, disk, file, seed, &batch, entries, confirms_at_once);
    if (error != 0)
        return error;
    if (disk_sync(disk, file) != 0)
        return EIO; /* after a failed fsync, a retry could falsely report success */
    log->end = next_end(log, batch_bytes);
    log->batches++;
    log->safe_blocks = blocks;
    if (!confirms_at_once)
        confirm_batch(log, disk, file, confirmation_of(&batch, seed));
    return 0;
}

/* -- Reading -- */

static enum code read_failure(int code, struct error *error)
{
    return error_set(error, CODE_UNAVAILABLE, "cannot read the file 'log': %s", strerror(code));
}

/* The functions that take it return 0, an errno, or ENODATA if the bytes are not valid. */
struct log_reading {
    const struct disk_log *log;
    struct disk *disk;
    uint64_t file_bytes;
    struct state_log *copy;
    uint64_t at;      /* where the next batch begins */
    uint32_t batches; /* number of the batch before that one */
    /* As the last valid batch has told. 0 after a confirmation: that is the true end. */
    uint32_t safe_blocks;
};

static int read_bytes(const struct log_reading *r, uint64_t at, void *to, uint64_t bytes)
{
    return at > r->file_bytes || bytes > r->file_bytes - at
               ? ENODATA
               : disk_read(r->disk, DISK_LOG, at, to, bytes);
}

static int read_batch(const struct log_reading *r, uint64_t at, struct disk_batch *batch)
{
    const int error = read_bytes(r, at, batch, sizeof *batch);
    return error == 0 && batch->hash != batch_hash(batch, r->copy->head->seed) ? ENODATA : error;
}

/* Appends entries to the copy. */
static int read_entries(const struct log_reading *r, uint64_t at, uint64_t bytes, uint64_t hash)
{
    struct entry_room room = state_log_room(r->copy);
    if (bytes > (uint64_t)(room.end - room.at))
        return ENODATA;
    int error = read_bytes(r, at, room.at, bytes);
    if (error == 0 && XXH3_64bits(room.at, bytes) != hash)
        error = ENODATA;
    if (error != 0)
        return error;
    room.at += bytes;
    state_log_commit(r->copy, &room);
    return 0;
}

/* Reads batches up to the first one that is not valid. Never returns 0. */
static int read_valid_batches(struct log_reading *r)
{
    for (struct disk_batch batch;; r->batches++) {
        const unsigned char *entries = state_log_room(r->copy).at;
        int error = read_batch(r, r->at, &batch);
        if (error == 0 && batch.number != r->batches + 1)
            error = ENODATA;
        if (error == 0)
            error = read_entries(r, r->at + sizeof batch, batch.bytes, batch.entries_hash);
        if (error != 0)
            return error;
        r->safe_blocks = batch.safe_blocks;
        r->at += whole_blocks(disk_log_batch_bytes(r->log, entries, batch.bytes));
    }
}

/* Moves *r to the first batch behind the invalid one. Sets *has_bytes if a block on the way is not
 * empty. */
static int find_later_batch(struct log_reading *r, bool *has_bytes)
{
    struct disk_batch batch = {.hash = 0};
    for (; r->at < r->file_bytes; r->at += DISK_BLOCK) {
        const int error = read_batch(r, r->at, &batch);
        if (error != 0 && error != ENODATA)
            return error;
        if (error == 0 && batch.number > r->batches + 1) {
            r->batches = batch.number - 1;
            return 0;
        }
        *has_bytes |= batch.hash != 0;
    }
    return ENODATA;
}

/* Reads the intact spans of a damaged batch, and marks the parts of the other spans. ENODATA: any
 * part may have lost entries. */
static int read_spans(const struct log_reading *r)
{
    struct disk_batch batch;
    struct disk_span span;
    int error = read_batch(r, r->at, &batch);
    if (error != 0 || batch.number != r->batches + 1)
        return error != 0 ? error : ENODATA;
    const uint64_t start = r->at + sizeof batch, end = start + batch.bytes;
    for (uint64_t at = start, index_at = end; at < end; at += span.bytes, index_at += sizeof span) {
        error = read_bytes(r, index_at, &span, sizeof span);
        if (error != 0 || span.hash != span_hash(&span, r->copy->head->seed))
            return error != 0 ? error : ENODATA;
        error = read_entries(r, at, span.bytes, span.entries_hash);
        if (error == ENODATA)
            state_log_mark_lost(r->copy, span.part);
        else if (error != 0)
            return error;
    }
    return 0;
}

/* Returns 0 or an errno. */
static int read_all_batches(struct log_reading *r, struct disk_log_faults *faults)
{
    for (;;) {
        int error = read_valid_batches(r);
        struct log_reading later = *r;
        bool has_bytes = false;
        if (error == ENODATA)
            error = find_later_batch(&later, &has_bytes);
        if (error != 0 && error != ENODATA)
            return error;
        const bool is_last = error == ENODATA;
        if (is_last && r->batches > 0) {
            faults->dropped = has_bytes;
            if (r->file_bytes / DISK_BLOCK < r->safe_blocks && faults->damaged_at == 0) {
                faults->is_cut = true;
                faults->damaged_at = r->at;
            }
            return 0;
        }
        if (faults->damaged_at == 0)
            faults->damaged_at = r->at;
        error = read_spans(r);
        if (error != 0 && error != ENODATA)
            return error;
        if (error == ENODATA || later.batches > r->batches + 1)
            state_log_mark_all_lost(r->copy);
        if (is_last)
            return 0;
        *r = later;
    }
}

enum code disk_log_read(struct disk_log *log, struct disk *disk, struct state_log *copy,
                        uint64_t room, struct disk_log_faults *faults, struct error *error)
{
    struct log_reading r = {.log = log,
                            .disk = disk,
                            .file_bytes = disk_bytes(disk, DISK_LOG),
                            .copy = copy,
                            .at = DISK_BLOCK};
    *faults = (struct disk_log_faults){.dropped = false};
    /* A server with more address space may have written the file. */
    if (state_log_create(copy, MAX(room, MIN(r.file_bytes, STATE_LOG_BYTES_MAX)), error) != CODE_OK)
        return error->code;
    if (r.file_bytes == 0 && disk_bytes(disk, DISK_TENSORS) > 0)
        return error_set(error, CODE_INTERNAL, "the file 'log' is missing or empty");
    if (r.file_bytes == 0)
        return error_set(error, CODE_NOT_FOUND, "there is no log");
    if (r.file_bytes < STATE_LOG_HEAD_BYTES)
        return error_set(error, CODE_INTERNAL, "the file 'log' was not written by gradfoldd");
    int failure = disk_read(disk, DISK_LOG, 0, copy->head, STATE_LOG_HEAD_BYTES);
    if (failure != 0)
        return read_failure(failure, error);
    if (state_log_accept_head(copy, error) != CODE_OK)
        return error->code;
    *log = (struct disk_log){.zeroed = r.file_bytes,
                             .has_round_spans = state_log_takes_snapshots(copy)};
    failure = read_all_batches(&r, faults);
    log->end = r.at;
    log->batches = r.batches;
    log->safe_blocks = r.safe_blocks;
    return failure == 0 ? CODE_OK : read_failure(failure, error);
}
