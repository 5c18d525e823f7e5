/* The log of a state directory as a file: the head of a state_log, and batches of its entries.
 *
 * A batch is written and synced before the next one begins. Each begins with a block of its own, so
 * that no write touches a block that is safe already. A batch is valid if its hash is right. So
 * after a loss of power only the last batch can be incomplete, and it is dropped as a whole. If a
 * valid batch follows one that is not, the file is damaged. */
#pragma once

#include "store/disk.h"
#include "store/state_log.h"

enum {
    DISK_BLOCK = 4096
};

struct disk_log {
    uint64_t end;     /* where the next batch begins */
    uint64_t zeroed;  /* length of the file; what lies behind `end` is zero */
    uint64_t batches; /* number of batches in the file */
};

/* Begins a new log with the head of the copy in memory. Returns 0 or an errno. */
MUST_USE int disk_log_create(struct disk_log *log, struct disk *disk, const struct state_log *copy);

/* Zeros the file in advance, because a sync is slow while a file grows, and so that a full disk has
 * room for some more batches. ahead: how much behind a batch of `bytes`. Returns 0 or an errno.
 * After ENOSPC or EDQUOT the call can be repeated. */
MUST_USE int disk_log_reserve(struct disk_log *log, struct disk *disk, enum disk_file file,
                              uint64_t bytes, uint64_t ahead);

/* Does the file have room for a batch of `bytes`? */
bool disk_log_fits(const struct disk_log *log, uint64_t bytes);

/* Appends a batch of entries, which must fit, and syncs the file. Returns 0 or an errno. After
 * ENOSPC or EDQUOT the call can be repeated; after any other error the file must not be used any
 * more. */
MUST_USE int disk_log_append(struct disk_log *log, struct disk *disk, enum disk_file file,
                             uint64_t seed, const void *entries, uint64_t bytes);

/* Reads all complete batches to a new copy in memory. Sets *dropped if an incomplete one follows.
 * CODE_NOT_FOUND: there is no log. */
MUST_USE enum code disk_log_read(struct disk *disk, struct state_log *copy, bool *dropped,
                                 struct error *error);
