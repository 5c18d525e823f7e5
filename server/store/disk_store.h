/* Writes the files of a state directory, and reads them at the next start. disk_store.c tells how.
 *
 * The functions take the store that disk_store_new() made, and need the core's mutex. Only
 * disk_task_run() does not. */
#pragma once

#include "core/core.h"
#include "store/disk_log.h"
#include "store/store.h"

/* Sizes that tests make small. */
struct disk_store_sizes {
    uint64_t body_min;       /* bodies with fewer bytes are small; at most 64 KiB */
    uint64_t log_bodies_max; /* small bodies are in the log while it has fewer bytes */
    uint64_t piece;          /* a body is written in pieces of this length */
    uint64_t block;          /* ranges for bodies are multiples of it */
    uint64_t ahead;          /* bytes of zeros that are kept behind the end of the log */
    uint64_t compact;        /* a log with fewer bytes is not compacted while the disk has space */
    uint64_t log_room;       /* address space of a copy of the log; at least twice log_max */
    uint64_t log_max;        /* bytes of entries beyond which the store is full */
};

/* The sizes for a server with so much --memory. */
struct disk_store_sizes disk_store_sizes_for(uint64_t memory_bytes);

/* NULL: no memory. */
struct store *disk_store_new(const struct disk_store_sizes *sizes);

/* The parts of store_open(), store_restore() and store_free() that use the log and the tensors. */
MUST_USE enum code disk_store_open(struct store *store, struct error *error);
bool disk_store_log_is_replaced(const struct store *store); /* needs no mutex */
bool disk_store_may_have_jobs(struct store *store);
MUST_USE enum code disk_store_restore(struct store *store, struct core *core, uint64_t now_ms,
                                      struct store_summary *summary, struct error *error);
void disk_store_free(struct store *store);

/* The restart has advanced, and has read so many further bytes of tensors. */
void disk_store_note_restored(struct store *store, uint64_t bytes);

/* Replaces the log after disk_store_restore() has set summary->is_repaired. Before that, the files
 * are as they were found. Returns 0 or an errno. */
MUST_USE int disk_store_write_repair(struct store *store);

/* Is there room for so many bytes of records? See core_room_needed(). */
bool disk_store_has_room(struct store *store, uint64_t bytes);

/* The value of event.store_room. measures: asks the file system now, and not after the last batch. */
uint64_t disk_store_room(struct store *store, bool measures);

/* The value of event.store_room_in_doubt. */
uint64_t disk_store_room_in_doubt(struct store *store);

/* Why disk_store_has_room() has returned false, for the operator. */
const char *disk_store_why_full(struct store *store);

/* Appends the records of a step to the log. Returns false if they are gigabytes longer than the
 * room that the core has asked for: then nothing that follows from the step may become known. */
MUST_USE bool disk_store_write(struct store *store, const struct list *records);

/* Writes what has arrived of the body that the peer is sending. drop: the body is not needed any
 * more. Returns true when the store does not need the staging any more; before that,
 * disk_store_end_task() tells when to call this function again. */
bool disk_store_keep_body(struct store *store, struct peer *peer, bool drop);

/* The push that the peer was sending was not accepted, or its record is written. */
void disk_store_forget_body(struct store *store, struct peer *peer);

/* Carries out ACTION_STORE_AHEAD. */
void disk_store_begin_sums(struct store *store, struct sums_copy *copy);

/* Carries out ACTION_STORE. Returns true if that is done. Otherwise disk_store_end_task() tells
 * when. */
bool disk_store_keep_sums(struct store *store, struct sums_copy *copy);

/* The records of the step with EVENT_STORED are written. Frees a copy that they do not name. */
void disk_store_forget_sums(struct store *store, struct stored_sums stored);

/* Begins ACTION_FETCH, whose link must be free. disk_store_end_task() tells when it is done. */
void disk_store_fetch(struct store *store, struct blob_fetch *fetch);

/* Work for any thread. */
struct disk_task {
    struct disk_store *store;
    enum {
        TASK_BATCH,
        TASK_PIECE,    /* of `body` */
        TASK_FETCH,    /* of `fetch` */
        TASK_ALLOCATE, /* takes space from the file system */
        TASK_PUNCH     /* gives it back */
    } kind;
    struct blob_fetch *fetch;
    struct disk_body *body;
    const void *data;
    uint64_t bytes;
    uint64_t number;  /* number of the batch, or of the piece in its body */
    uint64_t at;      /* offset of the piece in the file `tensors` */
    uint64_t hash;    /* hash of the piece */
    bool is_small;    /* the piece belongs to a small body */
    bool compacts;    /* the batch begins a new log */
    bool has_bodies;  /* the batch names new bodies */
    bool almost_full; /* the batch fits the log, but there is little space for more */
    int error;
    struct peer *ready;     /* with DISK_BODY_READY: the peer whose body is written */
    struct sums_copy *copy; /* with DISK_SUMS_READY: the sums that are written */
};

enum disk_news {
    DISK_NOTHING,
    DISK_MOVED,      /* record_progress.safe has moved */
    DISK_BODY_READY, /* call disk_store_keep_body() again */
    DISK_SUMS_READY, /* send EVENT_STORED */
    DISK_FETCHED,    /* send EVENT_FETCHED */
    DISK_FULL,       /* the records will be written when there is space; try again a little later */
    DISK_BROKEN,     /* task.error: the process must end, and must not send anything before */
};

/* Like disk_store_has_task(), but new records alone are no task: they can wait until a reply needs
 * them. */
bool disk_store_has_urgent_task(struct store *store);

/* Both return false if there is nothing to do. */
bool disk_store_has_task(struct store *store);
MUST_USE bool disk_store_take_task(struct store *store, struct disk_task *task);

/* For a thread that has little time. Each takes only one kind of task, and only if there is little
 * to write: less than a piece, or less than two pieces of the newest sums. Otherwise it returns
 * false, and the task is left for disk_store_take_task(). body: intake.stored; may be NULL. */
MUST_USE bool disk_store_take_short_batch(struct store *store, struct disk_task *task);
MUST_USE bool disk_store_take_short_sums(struct store *store, struct disk_task *task);
MUST_USE bool disk_store_take_short_body(struct store *store, const struct stored_body *body,
                                         struct disk_task *task);

void disk_task_run(struct disk_task *task);
enum disk_news disk_store_end_task(struct store *store, struct disk_task *task);
