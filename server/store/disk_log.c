#include "store/disk_log.h"

#include <errno.h>
#include <inttypes.h>
#include <string.h>
#include <xxhash.h>

#include "base/body_hash.h"

struct disk_batch {
    uint64_t hash;   /* XXH3-64 of the fields below, with the seed of the log */
    uint64_t number; /* position of the batch in this file: 1, 2, 3 … */
    uint64_t bytes;  /* size of the entries, which follow */
    uint64_t entries_hash;
};

static uint64_t whole_blocks(uint64_t bytes)
{
    return (bytes + DISK_BLOCK - 1) / DISK_BLOCK * DISK_BLOCK;
}

static uint64_t batch_hash(const struct disk_batch *batch, uint64_t seed)
{
    return XXH3_64bits_withSeed(&batch->number, sizeof *batch - sizeof batch->hash, seed);
}

/* -- Writing -- */

int disk_log_create(struct disk_log *log, struct disk *disk, const struct state_log *copy)
{
    struct state_log_head head = {.end = 0}; /* another thread may change copy->head->end now */
    memcpy(&head, copy->head, offsetof(struct state_log_head, end));
    memcpy(head.version, copy->head->version, sizeof head.version);
    *log = (struct disk_log){.end = DISK_BLOCK};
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
    return log->end + whole_blocks(sizeof(struct disk_batch) + bytes);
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

/* A short batch takes one write. Of a long one, the entries are written first. */
static int write_batch(struct disk *disk, enum disk_file file, uint64_t at,
                       const struct disk_batch *batch, const void *entries)
{
    unsigned char joined[4 * DISK_BLOCK];
    if (sizeof *batch + batch->bytes > sizeof joined) {
        const int error = disk_write(disk, file, at + sizeof *batch, entries, batch->bytes);
        return error != 0 ? error : disk_write(disk, file, at, batch, sizeof *batch);
    }
    memcpy(joined, batch, sizeof *batch);
    memcpy(joined + sizeof *batch, entries, batch->bytes);
    return disk_write(disk, file, at, joined, sizeof *batch + batch->bytes);
}

int disk_log_append(struct disk_log *log, struct disk *disk, enum disk_file file, uint64_t seed,
                    const void *entries, uint64_t bytes)
{
    struct disk_batch batch = {
        .number = log->batches + 1, .bytes = bytes, .entries_hash = xxh3(entries, bytes, 0)};
    batch.hash = batch_hash(&batch, seed);
    int error = write_batch(disk, file, log->end, &batch, entries);
    if (error != 0)
        return error;
    if (disk_sync(disk, file) != 0)
        return EIO; /* whatever the reason is, a second sync would not tell the truth */
    log->end = next_end(log, bytes);
    log->batches++;
    return 0;
}

/* -- Reading -- */

static enum code read_failure(int code, struct error *error)
{
    return error_set(error, CODE_UNAVAILABLE, "cannot read the file 'log': %s", strerror(code));
}

/* Returns 0, an errno, or ENODATA if there is no such batch at this place. */
static int read_batch(struct disk *disk, uint64_t at, uint64_t file_bytes, uint64_t seed,
                      struct disk_batch *batch)
{
    int error = at + sizeof *batch > file_bytes
                    ? ENODATA
                    : disk_read(disk, DISK_LOG, at, batch, sizeof *batch);
    return error == 0 && batch->hash != batch_hash(batch, seed) ? ENODATA : error;
}

/* Appends the entries of the batch to the copy. */
static int read_entries(struct disk *disk, uint64_t at, uint64_t file_bytes,
                        const struct disk_batch *batch, struct state_log *copy)
{
    struct entry_room room = state_log_room(copy);
    if (batch->bytes > file_bytes - at - sizeof *batch ||
        batch->bytes > (uint64_t)(room.end - room.at))
        return ENODATA;
    int error = disk_read(disk, DISK_LOG, at + sizeof *batch, room.at, batch->bytes);
    if (error == 0 && XXH3_64bits(room.at, batch->bytes) != batch->entries_hash)
        error = ENODATA;
    if (error != 0)
        return error;
    room.at += batch->bytes;
    state_log_commit(copy, &room);
    return 0;
}

/* The batch at `at` is not complete. Is that the end, or is the file damaged? */
static enum code check_end(struct disk *disk, uint64_t at, uint64_t file_bytes, uint64_t seed,
                           uint64_t batches, bool *dropped, struct error *error)
{
    struct disk_batch batch = {.hash = 0};
    for (uint64_t next = at; next < file_bytes; next += DISK_BLOCK) {
        int failure = read_batch(disk, next, file_bytes, seed, &batch);
        if (failure != 0 && failure != ENODATA)
            return read_failure(failure, error);
        if (failure == 0 && batch.number > batches + 1)
            return error_set(
                error, CODE_INTERNAL,
                "the file 'log' is damaged at byte %" PRIu64 ": a later part of it is valid", at);
        *dropped |= batch.hash != 0;
    }
    return CODE_OK;
}

enum code disk_log_read(struct disk *disk, struct state_log *copy, bool *dropped,
                        struct error *error)
{
    uint64_t file_bytes = disk_bytes(disk, DISK_LOG);
    uint64_t at = DISK_BLOCK, batches = 0;
    struct disk_batch batch;
    int failure;
    *dropped = false;
    if (state_log_create(copy, error) != CODE_OK)
        return error->code;
    if (file_bytes == 0)
        return error_set(error, CODE_NOT_FOUND, "there is no log");
    if (file_bytes < STATE_LOG_HEAD_BYTES)
        return error_set(error, CODE_INTERNAL, "the file 'log' was not written by gradfoldd");
    failure = disk_read(disk, DISK_LOG, 0, copy->head, STATE_LOG_HEAD_BYTES);
    if (failure != 0)
        return read_failure(failure, error);
    if (state_log_accept_head(copy, error) != CODE_OK)
        return error->code;
    uint64_t seed = copy->head->seed;
    while ((failure = read_batch(disk, at, file_bytes, seed, &batch)) == 0 &&
           batch.number == batches + 1 &&
           (failure = read_entries(disk, at, file_bytes, &batch, copy)) == 0) {
        at += whole_blocks(sizeof batch + batch.bytes);
        batches++;
    }
    if (failure != 0 && failure != ENODATA)
        return read_failure(failure, error);
    return check_end(disk, at, file_bytes, seed, batches, dropped, error);
}
