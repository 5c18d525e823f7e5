/* Stores the checkpoints of an elastic job. A checkpoint is a list of blobs that are named by the
 * hash of their content, so equal blobs are stored once, even across checkpoints.
 *
 * 1. A worker sends the list of a new checkpoint, which is then *pending*. The server reserves
 *    memory for the blobs that it lacks, and names them in its answer.
 * 2. Any worker may push the missing blobs, in any order. Once the store has written a blob to its
 *    file, the blob's memory is freed, and pulls read the file.
 * 3. core/elastic/saves.h commits the checkpoint in a single record, so a crash leaves either the
 *    old checkpoint or the new one. Blobs that are not in the new list are dropped.
 * 4. A connection that loads a checkpoint *pins* its blobs, which keeps them from being dropped.
 *    A slow reader could otherwise never download a whole checkpoint of a fast job.
 *
 * What can go wrong:
 *   2  the worker is lost      another worker lists its own state, and sends the missing blobs
 *   2  the server restarts     the pending list is lost, but its blobs stay until the next list
 *   4  memory is short         all pins are released, and their readers begin again
 *   4  pins hold many blobs    the oldest pins are released, and their readers begin again
 *   4  a blob cannot be read   the pull fails, and the next save of that blob uploads it again */
#pragma once

#include "core/core.h"
#include "fold/tape.h"

struct blob {
    struct blob_name name;
    struct push *push;         /* NULL: the blob has not arrived */
    struct stored_body stored; /* where the store has the bytes, if `push` has no body */
    bool is_missing;           /* the pending checkpoint waits for the blob */
    bool is_damaged;           /* the store could not read the bytes */
    uint64_t serial;           /* names a stored blob in records */
    struct list link;          /* checkpoints.stored */
    unsigned refs;             /* references from the table and from pulls */
    unsigned blob_pins;        /* number of pins, which keep the blob in the table */
    bool is_marked;            /* for one walk over the blobs */
    uint64_t words;            /* the shape of `node` */
    struct node node;          /* describes the blob in the answer to a pull */
};

struct checkpoint {
    uint64_t step;
    uint64_t hash;
    uint64_t lineage;    /* see struct state_position */
    uint64_t non_finite; /* elements that are NaN or infinite, as its worker has said */
    struct blob **blobs; /* NULL: there is no such checkpoint */
    uint64_t *serials;   /* room for the serial of each blob, for records */
    size_t n_blobs;
};

struct checkpoints {
    struct checkpoint current;
    struct checkpoint pending;
    uint32_t *missing; /* for the answer to Save: indices into pending.blobs */
    size_t n_missing;  /* blobs that the pending checkpoint lacks */

    struct blob **table; /* all blobs, ascending by name */
    uint64_t *kept;      /* room for the serial of each blob in the table, for records */
    size_t n_table;
    size_t capacity;
    struct list stored;    /* struct blob.link: blobs that have their bytes, ascending by serial */
    struct list blob_pins; /* struct blob_pin.link */
    uint64_t last_serial;
    bool has_dropped_blobs;     /* since the last record, so the store still keeps them */
    uint64_t kept_record_bytes; /* room in the store for the record of the commit */
    uint64_t spec_bytes;        /* what that record needs for elastic_change.spec */
};

void checkpoints_init(struct checkpoints *all);

/* Drops all checkpoints and blobs. */
void checkpoints_end(struct core *core, struct checkpoints *all);

/* Room in a store for the record of the checkpoints, after a list of so many blobs. */
uint64_t checkpoints_record_room(const struct checkpoints *all, size_t n_listed);

/* Step 1. reply->part has the checkpoints. After an error, nothing has changed. */
MUST_USE enum code checkpoints_list(struct core *core, const struct save_offer *offer,
                                    struct reply *reply);

static inline bool checkpoints_can_commit(const struct checkpoints *all)
{
    return all->pending.blobs != NULL && all->n_missing == 0;
}

/* Step 3, without the record. */
void checkpoints_commit(struct core *core, struct checkpoints *all);

/* Fills in the fields of a RECORD_ELASTIC_JOB that are about checkpoints. */
void checkpoints_describe(struct checkpoints *all, struct elastic_change *change);

/* Pins the blobs of the current checkpoint. The pin must be unused. False: there is no memory. */
MUST_USE bool blob_pin_begin(struct checkpoints *all, struct blob_pin *blob_pin);

/* Releases the pin, if it is in use. */
void blob_pin_end(struct core *core, struct blob_pin *blob_pin);

/* Releases all pins. Returns false if there were none. */
bool blob_pins_end_all(struct core *core, struct checkpoints *all);

/* -- Blobs -- */

/* NULL: no checkpoint lists the blob. */
struct blob *blob_find(const struct checkpoints *all, struct blob_name name);

/* Step 2: the blob takes over the push with its bytes. stored: the store's copy, which replaces the
 * body of the push; NULL: there is none. */
void blob_store(struct core *core, struct blob *blob, struct push *push,
                const struct stored_body *stored);

/* Both are for a blob that has arrived. A dropped blob is kept only by pulls. */
bool blob_is_in_memory(const struct blob *blob);
bool blob_is_dropped(const struct blob *blob);

void blob_unref(struct core *core, struct blob *blob); /* NULL is allowed */

/* The name of the blob that a push brings. */
struct blob_name push_blob_name(const struct push *push);

/* -- Restoring -- */

/* Takes over the push of a RECORD_BLOB. Returns a reason if it cannot, and else NULL. */
const char *checkpoints_restore_blob(struct core *core, const struct record *record,
                                     struct push *push);

/* Restores the checkpoint of a RECORD_ELASTIC_JOB. Returns a reason if it cannot, and else NULL. */
const char *checkpoints_restore(struct checkpoints *all, const struct elastic_change *change);

void checkpoints_end_restore(struct checkpoints *all);
