/* A store on a disk, which survives a loss of power, unless it is lazy. disk_store.c tells how.
 *
 * The functions take the store that disk_store_new() made, and need the core's mutex. Only
 * disk_task_run() and disk_task_clean_up() do not. */
#pragma once

#include "core/core.h"
#include "store/disk_log.h"
#include "store/store.h"

enum {
    DISK_PERIOD_MS = 300,
    DISK_PAUSE_MS = 100, /* the longest pause of a busy token in each period */
    DISK_LINGER_MS = 10  /* a pause goes on for so long after the other token's last batch */
};

/* Sizes that tests make small. */
struct disk_store_sizes {
    uint64_t body_min; /* bodies with fewer bytes lie in the log */
    uint64_t piece;    /* a body is written in pieces of this length */
    uint64_t block;    /* ranges for bodies are multiples of it */
    uint64_t ahead;    /* bytes of zeros that are kept behind the end of the log */
    uint64_t renew;    /* a log with fewer bytes is not renewed */
    uint64_t copied;   /* a step copies so many bytes of the log, and twice its own records */
    uint64_t renewed;  /* bytes by which a long batch advances a renewal of the log */
    uint64_t folded;   /* a restart folds so many bytes of pushes before the server answers */
    uint32_t turn;     /* a token that has added so many bytes to a batch waits for the next one */
};

extern const struct disk_store_sizes disk_store_sizes_default;

/* NULL: no memory. */
struct store *disk_store_new(const struct disk_store_sizes *sizes);

/* Writes what has arrived of the body that the peer is sending. drop: the body is not needed any
 * more. Returns true when the store does not need the staging any more; before that,
 * disk_store_end_task() tells when to call this function again. */
bool disk_store_keep_body(struct store *store, struct peer *peer, bool drop);

/* The push that the peer was sending did not count, or its record is written. */
void disk_store_forget_body(struct store *store, struct peer *peer);

/* Carries out ACTION_STORE. Returns true if that is done. Otherwise disk_store_end_task() tells
 * when. */
bool disk_store_keep_sums(struct store *store, struct sums_copy *copy);

/* The records of the step with EVENT_STORED are written. Frees a copy that they do not name. */
void disk_store_forget_sums(struct store *store, struct stored_sums stored);

/* The records of the last step count for this record_owner(). */
void disk_store_charge(struct store *store, unsigned owner);

/* A client with this scope waits for the records of the last step, if there are any. */
void disk_store_note_request(struct store *store, const struct scope *scope);

/* Call it before disk_store_take_task(). Without a time, tasks never pause. */
void disk_store_set_time(struct store *store, uint64_t now_ms);

/* Work for any thread. */
struct disk_task {
    struct disk_store *store;
    struct disk_body *body; /* NULL: a batch of records */
    const void *data;
    uint64_t bytes;
    uint64_t number;   /* number of the batch, or of the piece in its body */
    uint64_t at;       /* offset of the piece in the file `tensors` */
    uint64_t early;    /* bytes of the next log that are written after the batch */
    uint64_t hash;     /* hash of the piece */
    bool punches;      /* the body is over, and its space goes back to the file system */
    bool renews;       /* the batch begins a new log */
    bool has_bodies;   /* the batch names new bodies */
    bool almost_full;  /* the batch fits the log, but there is little space for more */
    bool ends_renewal; /* the disk has no space for the next log */
    int error;
    struct peer *ready;     /* with DISK_BODY_READY: the peer whose body is written */
    struct sums_copy *copy; /* with DISK_SUMS_READY: the sums that are written */
};

enum disk_news {
    DISK_NOTHING,
    DISK_MOVED,      /* record_progress.safe has moved */
    DISK_BODY_READY, /* call disk_store_keep_body() again */
    DISK_SUMS_READY, /* send EVENT_STORED */
    DISK_FULL,       /* the records will be written when there is space; try again a little later */
    DISK_BROKEN,     /* task.error: the process must end, and must not send anything before */
};

/* Both return false if there is nothing to do. In a pause, there is a task but none is taken. */
bool disk_store_has_task(struct store *store);
MUST_USE bool disk_store_take_task(struct store *store, struct disk_task *task);
void disk_task_run(struct disk_task *task);
enum disk_news disk_store_end_task(struct store *store, struct disk_task *task);

/* Frees the old log after the end of a task with `renews`, while the next batches go on. */
void disk_task_clean_up(const struct disk_task *task);
