/* The log of a state directory: a mapped file with entries, from the oldest to the newest.
 *
 * Entries count once `end` of the file's head lies behind them. All entries of a step are written
 * first, and then `end` moves once. So a process that is killed leaves a step complete or not at
 * all. Everything in front of `end` must be valid, or the file is damaged. */
#pragma once

#include "core/core.h"
#include "store/entry.h"

struct state_log_head {
    char magic[8];
    uint32_t format;
    uint32_t on_disk;     /* 1: the file consists of batches (store/disk_log.h) */
    uint64_t seed;        /* random, so that a client cannot send a body that looks like an entry */
    uint64_t hash;        /* XXH3-64 of the fields above */
    _Atomic uint64_t end; /* bytes of the head and of all entries that count */
    char version[24];     /* version of the gradfoldd that made the log */
};

enum {
    STATE_LOG_HEAD_BYTES = 64
};

/* Entries that follow each other and have the same kind, part and round. A final push is alone, and
 * so is a reservation. */
struct log_run {
    uint64_t at; /* offset of the run's first entry in the file */
    uint64_t part;
    uint64_t round;
    uint32_t kind;
    uint32_t worker; /* the worker of a final push; NOT_FINAL: other entries */
};

struct state_log {
    int fd;                      /* -1: closed, or on_disk */
    bool on_disk;                /* this is only the copy in memory: see store/disk_log.h */
    struct state_log_head *head; /* the mapped file */
    uint64_t bytes;              /* size of the mapping; most of it has no memory */
    uint64_t allocated;          /* bytes of the mapping that have memory */
    struct log_run *runs;        /* an index of the entries, so that a copy can skip most */
    size_t n_runs;
    size_t runs_room;
    uint64_t noted; /* offset up to which `runs` has the entries */
};

/* Makes an empty log, which replaces a file of that name. */
MUST_USE enum code state_log_create(struct state_log *log, int folder, const char *name,
                                    struct error *error);

/* Forgets all entries, and keeps the memory for others. */
void state_log_clear(struct state_log *log);

/* Opens a log to continue it, and checks all entries. CODE_NOT_FOUND: there is no such file. */
MUST_USE enum code state_log_open(struct state_log *log, int folder, const char *name,
                                  struct error *error);

/* Makes an empty log in memory, for one that is on a disk. Pushes of closed rounds keep their
 * bodies there. */
MUST_USE enum code state_log_create_copy(struct state_log *log, struct error *error);

/* Checks the head that was read from the disk to log->head. */
MUST_USE enum code state_log_accept_head(const struct state_log *log, struct error *error);

/* Does nothing if the log is closed. */
void state_log_close(struct state_log *log);

/* Appends the records: all or none. Returns false if there is not enough memory for them: see
 * state_log_reserve(). */
MUST_USE bool state_log_append(struct state_log *log, const struct list *records,
                               const struct area *area);

/* Where the next entry goes. */
struct entry_room state_log_room(const struct state_log *log);

/* Allocates memory for at least `bytes` of entries behind the last one. Returns false if the file
 * system is full. */
MUST_USE bool state_log_reserve(struct state_log *log, uint64_t bytes);

/* The entries up to room->at count from now on. */
void state_log_commit(struct state_log *log, const struct entry_room *room);

/* Returns the entry that follows, or the first one after NULL. Returns NULL behind the last entry
 * and for a damaged one. A damaged entry also sets *error, so clear it first. */
const struct entry *state_log_next(const struct state_log *log, const struct entry *previous,
                                   struct error *error);

/* -- What a new core needs: nothing of deleted parts and retired rounds, and no bodies of closed
 * rounds -- */

/* How state_log_feed() restores a core. */
struct feeding {
    struct core *core;
    uint64_t now_ms;
    struct area *area; /* as for entry_read() */
    /* Finds the tensors that entry_read() leaves to its caller, and calls core_restore(). */
    enum code (*restore)(struct feeding *feeding, const struct entry *entry, struct record *record,
                         struct error *error);
    void *store;    /* for `restore` */
    uint64_t bytes; /* is set: about the length of a copy of the log */
};

/* Gives what a new core needs to feeding->core. */
MUST_USE enum code state_log_feed(struct state_log *log, struct feeding *feeding,
                                  struct error *error);

/* Copies what a new core needs to an empty log. */
MUST_USE enum code state_log_copy(struct state_log *from, struct state_log *to,
                                  struct error *error);
