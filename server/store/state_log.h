/* The write-ahead log as it is in memory: a head and entries, from the oldest to the
 * newest. store/disk_log.h tells how it gets to the file `log`, and back.
 *
 * The log knows which entries are obsolete, so it can be copied without them. */
#pragma once

#include "core/core.h"
#include "store/entry.h"

struct state_log_head {
    char magic[8];
    uint32_t format;
    uint32_t server_id; /* random, and the same in each copy of the log */
    uint64_t seed;      /* random, so that a client cannot send a body that looks like a batch */
    uint64_t hash;      /* XXH3-64 of the fields above */
    uint64_t end;       /* bytes of the head and of all valid entries; not used in the file */
    char version[24];   /* version of the gradfoldd that made the log */
};

#define STATE_LOG_BYTES_MAX (UINT64_C(4) << 30)

enum {
    STATE_LOG_HEAD_BYTES = 64
};

/* Entries that follow each other and have the same kind, part and round. A final push is alone, and
 * so are a reservation, a RECORD_ELASTIC_JOB, a tombstone, a new name and the end of a job. */
struct log_run {
    uint64_t at; /* offset of the run's first entry in the file */
    uint64_t part;
    uint64_t round;
    uint32_t kind;
    uint32_t worker; /* the worker of a final push; NOT_FINAL: other entries */
    bool has_sums;   /* the entry has the sums of its round, which replace the pushes */
    bool is_last;    /* the entry is a final push that outlives its round; set by each scan */
    bool is_lost;    /* the entry begins a part that has lost entries or tensors by damage */
};

struct state_log {
    struct state_log_head *head; /* a mapping that has memory only up to head->end; NULL: closed */
    uint64_t room;               /* size of that mapping */
    uint64_t newest_part; /* the highest id of a part in the logs that this one is a copy of */
    struct log_run *runs; /* an index of the entries, so that a copy can skip most */
    size_t n_runs;
    size_t runs_room;
    uint64_t noted; /* offset up to which `runs` has the entries */
    bool
        has_gaps; /* damage has cost entries whose job is unknown, perhaps those that begin parts */
};

/* Makes an empty log that can grow to `room` bytes, at most STATE_LOG_BYTES_MAX. */
MUST_USE enum code state_log_create(struct state_log *log, uint64_t room, struct error *error);

/* Checks the head that was read from the disk to log->head. */
MUST_USE enum code state_log_accept_head(const struct state_log *log, struct error *error);

/* The oldest format in which a log can have this record. */
uint32_t state_log_format_of(const struct record *record);

/* False: the next snapshot raises the format. */
bool state_log_takes_snapshots(const struct state_log *log);

/* Returns true if that has changed the head. */
bool state_log_raise_format(struct state_log *log, uint32_t format);

/* Does nothing if the log is closed. */
void state_log_close(struct state_log *log);

/* Where the next entry goes. */
struct entry_room state_log_room(const struct state_log *log);

/* The entries up to room->at count from now on. */
void state_log_commit(struct state_log *log, const struct entry_room *room);

/* -- Damage -- */

/* The part has lost an entry here, or a tensor. Held weights get a RECORD_DAMAGED, and keep their
 * newest version that no loss can have changed. Other parts must not be restored. */
void state_log_mark_lost(struct state_log *log, uint64_t part);

/* Any part that has begun so far may have lost entries. */
void state_log_mark_all_lost(struct state_log *log);

/* The log has lost its end, so held weights may have lost pushes that were acknowledged. */
void state_log_mark_cut(struct state_log *log);

/* False if the log has never had a part with weights. */
bool state_log_may_have_weights(const struct state_log *log);

/* Appends RECORD_GONE for the marked parts. An elastic job with intact checkpoints loses only these
 * parts. Other jobs lose all their parts. No tombstone is written, so workers can recover an
 * elastic job. Appends what is lost to the text `lost`, which has room for `lost_bytes`. */
MUST_USE enum code state_log_delete_lost(struct state_log *log, char *lost, size_t lost_bytes,
                                         struct error *error);

/* -- What a new core needs: nothing of deleted parts and retired rounds -- */

struct stored_model {
    uint64_t
        intact_end; /* the first round that is damaged; `restore` can lower it. UINT64_MAX: none */
    bool has_lost_entries; /* so other bodies may have got the ranges that its entries name */
};

/* How state_log_feed() restores a core. */
struct feeding {
    struct core *core; /* NULL: `restore` only checks the records */
    uint64_t now_ms;
    /* Reads the tensors that entry_read() leaves to its caller, and calls core_restore(). */
    enum code (*restore)(struct feeding *feeding, struct record *record, struct error *error);
    void *store; /* the argument for `restore` */

    /* Set by state_log_feed(). */
    uint64_t all_bytes;         /* of the tensors that the core needs */
    struct stored_model *model; /* of the record's part; NULL: it holds no weights */
};

/* Gives what a new core needs to feeding->core. */
MUST_USE enum code state_log_feed(struct state_log *log, struct feeding *feeding,
                                  struct error *error);

/* False if the log is intact, and all its parts are deleted. */
bool state_log_may_have_parts(struct state_log *log);

/* Copies what a new core needs to an empty log. */
MUST_USE enum code state_log_copy(struct state_log *from, struct state_log *to,
                                  struct error *error);
