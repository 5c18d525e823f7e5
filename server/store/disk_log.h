/* The write-ahead log as a file: the head of a state_log, and batches of its entries.
 *
 * A batch is written and synced before the next one begins. Each begins with a block of its own, so
 * that no write touches a block that is durable already. A batch is valid if its hash is right. So
 * after a loss of power only the last batch can be incomplete, and it is dropped as a whole.
 *
 * An invalid batch is damaged, and not incomplete, if it has been durable:
 *   - The first batch was durable before the file got its name.
 *   - A batch was durable if a valid one follows. So an empty batch is written behind each batch
 *     after its sync. The next real batch replaces the empty one. A lazy log has no sync, so one
 *     write can have both batches: a process that is killed leaves a prefix of its write.
 *   - Each batch tells how long the file has been. The file is zeroed in advance, so one that has
 *     lost its end is shorter than its last batch says.
 *
 * An index follows the entries of a batch. It tells which parts have entries in the batch, and has
 * a hash for each span of entries. So damage costs only the parts whose entries it hits. If the
 * head or the index of the batch is damaged too, all parts that began before the batch are lost. */
#pragma once

#include "store/disk.h"
#include "store/state_log.h"

enum {
    DISK_BLOCK = 4096
};

struct disk_log {
    uint64_t end;         /* where the next batch begins */
    uint64_t zeroed;      /* length of the file; what lies behind `end` is zero */
    uint32_t batches;     /* number of batches in the file */
    uint32_t safe_blocks; /* the last sync has made the file at least so long */
    bool is_lazy;         /* the file must survive only the end of the process: see disk_open() */
    /* From format 12 on, a span ends with its round. A compacted log is one batch, and damage of a
     * push there must not cost the snapshot before it. */
    bool has_round_spans;
};

/* Begins a new log with the head of the copy in memory. Returns 0 or an errno. */
MUST_USE int disk_log_create(struct disk_log *log, struct disk *disk, const struct state_log *copy,
                             bool is_lazy);

/* The size of a batch with these entries, for disk_log_reserve() and disk_log_fits(). */
uint64_t disk_log_batch_bytes(const struct disk_log *log, const void *entries, uint64_t bytes);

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

/* What disk_log_read() has omitted. */
struct disk_log_faults {
    bool dropped;        /* the last batch is incomplete */
    bool is_cut;         /* the file has lost all from `damaged_at` on */
    uint64_t damaged_at; /* offset of the first damaged batch; 0: there is none */
};

/* Reads all intact entries to a new copy in memory, and marks the parts that have lost entries: see
 * state_log_mark_lost(). The copy gets at least so much `room`. If the file is not damaged, *log can
 * append to it afterwards. CODE_NOT_FOUND: there is no log. */
MUST_USE enum code disk_log_read(struct disk_log *log, struct disk *disk, struct state_log *copy,
                                 uint64_t room, struct disk_log_faults *faults,
                                 struct error *error);
