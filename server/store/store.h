/* The store keeps the state of a core in a directory, so that the next server continues where this
 * one ended. store.c tells how.
 *
 * Like the core, a store must not be used by two threads at a time. */
#pragma once

#include <limits.h>
#include <stdatomic.h>
#include <sys/stat.h>

#include "core/core.h"

struct store_summary {
    uint64_t jobs;
    uint64_t pushes;       /* accepted pushes of all open rounds */
    uint64_t push_bytes;   /* size of the bodies of these pushes */
    uint64_t log_bytes;    /* size of the earlier server's log; 0: the directory is new */
    uint32_t server_id;    /* stays the same as long as the directory does */
    bool dropped;          /* the last records were incomplete; no client was told of them */
    bool is_repaired;      /* the directory was damaged, and now has only what is intact */
    bool may_lack_weights; /* the damage may have cost jobs with weights whose names are unknown */
    char lost[2 * LIMIT_NAME]; /* what the repair has deleted, for the operator; can be cut */
    int copy_error;            /* errno of the copy of the damaged files; 0: the copy exists */
};

/* The directory. It begins the structure of disk_store.c, which has the contents of the files. */
struct store {
    int folder;     /* descriptor of the directory; -1: not open */
    int lock;       /* descriptor of the file `lock`; -1: not open */
    bool lazy;      /* rounds do not wait for a disk, so a loss of power can end jobs */
    bool in_memory; /* the directory is in a tmpfs; the store then skips fsync */
    const struct record_progress *progress;
    char tensors_path[PATH_MAX]; /* where the next server will look for the file `tensors` */
    struct stat tensors;         /* the file that this server writes */
    bool is_local;               /* as in struct store_config */
    atomic_bool is_lost; /* store_is_deleted() has said so, and no further body is written */

    /* store_restore() calls this function whenever it has advanced. NULL: nobody watches. */
    void (*on_progress)(void *context, unsigned percent);
    void *context;
    uint64_t restored_bytes, restore_bytes; /* of tensors: so far, and in all */
};

struct store_config {
    uint64_t memory_bytes;  /* the server's --memory */
    uint64_t address_bytes; /* address space for the copies of the log; 0: there is no limit */
    bool skips_syncs;       /* for tests */
    bool is_local;          /* any type of file system is accepted */
};

/* Makes a store for the directory, which is not touched yet. NULL: no memory. */
struct store *store_new(const char *path, const struct store_config *config);

/* Can the directory be used? Makes it if it does not exist. */
MUST_USE enum code store_check(const char *path, const struct store_config *config,
                               struct error *error);

/* Does the directory have a job, or damage that may hide one? CODE_UNAVAILABLE: a server uses it, or
 * it cannot be opened. */
MUST_USE enum code store_has_jobs(const char *path, const struct store_config *config,
                                  bool *has_jobs, struct error *error);

/* Opens the directory, and makes it if it does not exist. wait_ms: how long an earlier server may
 * take to stop. */
MUST_USE enum code store_open(struct store *store, const char *path, uint64_t wait_ms,
                              struct error *error);

/* Gives the state to the core, which must be new. After an error, the core and the store can only
 * be freed. CODE_INTERNAL: the state is damaged. With summary->is_repaired, the files are copied to
 * `log.damaged` and `tensors.damaged`, and a new store can restore all that is intact. Otherwise
 * the directory stays as it is. */
MUST_USE enum code store_restore(struct store *store, struct core *core, uint64_t now_ms,
                                 struct store_summary *summary, struct error *error);

/* True until the operator has deleted UNKNOWN_DAMAGE_FILE. */
bool store_has_unknown_damage(const struct store *store);

/* Renames the files of a damaged state, so that the next store begins without it. Earlier ones of
 * these names are deleted. */
MUST_USE bool store_put_aside(struct store *store);

/* The free space and the size of the file system. Both are 0 if they are unknown. */
void store_space(const struct store *store, uint64_t *free_bytes, uint64_t *size_bytes);

/* Is the directory or one of its files deleted, moved or replaced? Then the next server cannot
 * continue. Needs no mutex. */
bool store_is_deleted(struct store *store);

/* Frees the store, and all space of the directory that the next server does not need. Free the core
 * first. NULL is allowed. */
void store_free(struct store *store);
