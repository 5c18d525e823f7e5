/* The store keeps the state of a core in a directory, so that the next server continues where this
 * one ended. store.c tells how.
 *
 * Like the core, a store must not be used by two threads at a time. */
#pragma once

#include "core/core.h"

struct store_summary {
    uint64_t jobs;
    uint64_t pushes;     /* accepted pushes of all open rounds */
    uint64_t push_bytes; /* size of the bodies of these pushes */
    uint64_t log_bytes;  /* size of the earlier server's log; 0: the directory is new */
    bool dropped;        /* the last records were incomplete; no client was told of them */
};

/* Begins the structure of each kind of store. */
struct store {
    const struct store_calls *calls;
    int folder;  /* descriptor of the directory; -1: not open */
    int lock;    /* descriptor of the file `lock`; -1: not open */
    bool lazy;   /* set by the caller: the kernel may write the files later, so that rounds do not
                   wait for a disk. A loss of power then ends all jobs */
    bool marked; /* this process has written the file `boot` */
    /* For core_config.area, until store_free(). NULL: the directory is on a disk, and the core
     * needs core_config.store_copies instead. */
    struct area *area;
    struct segment_folder *segments;        /* for core_config.segments; NULL on a disk */
    const struct record_progress *progress; /* NULL: in memory, where no reply has to wait */
};

/* What a directory in memory and one on a disk do differently. */
struct store_calls {
    /* Opens the files of the folder. tensor_bytes: as for store_open(). */
    enum code (*open)(struct store *store, uint64_t tensor_bytes, struct error *error);
    /* As the functions of the same names below. */
    enum code (*restore)(struct store *store, struct core *core, uint64_t now_ms,
                         struct store_summary *summary, struct error *error);
    bool (*write)(struct store *store, const struct list *records);
    void (*free)(struct store *store);
    /* Makes room for so many bytes of records: see core_room_needed(). False: the store is full. */
    bool (*has_room)(struct store *store, uint64_t bytes);
};

/* A store in memory, which survives the process. memory_store.c tells how. NULL: no memory. */
struct store *memory_store_new(void);

/* Returns the size of the file system of a state directory, which may be created later. UINT64_MAX:
 * unknown. */
uint64_t store_capacity(const char *path);

/* Sets config->log_bytes and config->disk_bytes from the room that the directory has now. */
void store_divide(const char *path, struct core_config *config);

/* Makes a store for the directory, which is not touched yet. NULL: no memory. */
struct store *store_new(const char *path);

/* Can the directory be used? Makes it if it does not exist. */
MUST_USE enum code store_check(const char *path, struct error *error);

/* Opens the directory, and makes it if it does not exist. tensor_bytes: the memory that all bodies
 * and sums may need. wait_ms: how long an earlier server may take to stop. */
MUST_USE enum code store_open(struct store *store, const char *path, uint64_t tensor_bytes,
                              uint64_t wait_ms, struct error *error);

/* Gives the state to the core, which must be new. After an error, the core can only be freed, and
 * the directory stays as it is. CODE_INTERNAL: the state is damaged. */
MUST_USE enum code store_restore(struct store *store, struct core *core, uint64_t now_ms,
                                 struct store_summary *summary, struct error *error);

/* Writes the records of a step. Returns false if the file system is full, although the core asked
 * for room: then nothing that follows from the step may become known, and only a new server can
 * continue. */
MUST_USE bool store_write(struct store *store, const struct list *records);

/* Renames the files of a damaged state, so that the next store begins without it. Earlier ones of
 * these names are deleted. In memory, only the log is kept: new jobs need the memory of tensors. */
MUST_USE bool store_put_aside(struct store *store);

/* The free space and the size of the file system. Both are 0 if they are unknown. */
void store_space(const struct store *store, uint64_t *free_bytes, uint64_t *size_bytes);

/* Has somebody deleted the log? Then the next server cannot continue. Needs no mutex. */
bool store_is_deleted(const struct store *store);

/* Frees all memory of the directory that the next server does not need. Free the core first.
 * drop: deletes all files, because there is no job. NULL is allowed. */
void store_free(struct store *store, bool drop);
