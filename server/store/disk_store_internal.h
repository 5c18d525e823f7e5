/* What disk_restore.c, disk_store.c and disk_space.c share. Each calls only the later ones. */
#pragma once

#include "store/disk_store.h"
#include "store/ranges.h"

enum {
    PART_LISTS = 64,
    LONG_TASK_PIECES = 16 /* that one call allocates or reads */
};

/* A range of the file `tensors`: a body, or the sums or residuals of a round. */
struct disk_body {
    struct stored_body stored; /* first: intake.stored and sums_copy.stored point here */
    struct range range;        /* at stored.offset, with `length` in whole blocks */
    struct list list;          /* disk_store.queue, .parts[] or .over */
    uint64_t part;             /* id of the body's part; 0: no record names the body yet */
    uint64_t round;
    enum record_kind kind; /* kind of the record that names the body */
    /* The body's memory is not aligned, and ends before its last block does. */
    bool is_small;
    bool is_snapshot;    /* the body is a slot, or was one until its part was deleted */
    uint64_t over_after; /* the range is free when this batch is durable */

    uint64_t owner;             /* id of the part whose slot this is; 0: it is no slot */
    struct list of_slots;       /* disk_store.slots */
    struct list of_unallocated; /* disk_store.unallocated */
    /* Owned. Keeps the space by which the slot will grow when its snapshot is obsolete. */
    struct disk_body *extension;
    uint64_t allocated; /* bytes of the range for which tasks have taken space */

    /* While the body is being written. */
    struct peer *peer;      /* NULL: the push counts or was dropped, or these are sums */
    struct sums_copy *copy; /* NULL: this is a body */
    const unsigned char *data;
    unsigned char *piece; /* in place of `data`, for the one task that reads copy->pin; owned */
    uint64_t length;
    uint64_t arrived; /* bytes that may be written */
    uint64_t begun;   /* bytes of the body that were handed to write tasks */
    unsigned running; /* number of tasks that write pieces now */
    bool full;        /* a piece did not fit the disk */
};

struct disk_store {
    struct store store;
    struct disk *disk;
    struct disk_store_sizes sizes;
    struct state_log copy; /* the log as it is in memory */
    struct record_progress progress;
    bool restored;         /* the log and the core have the same state */
    bool full;             /* the last batch did not fit the disk */
    bool almost_full;      /* the last batch fitted, but the disk has no room for more */
    bool refused;          /* a step has found no room since the last batch */
    bool has_damaged_body; /* a restart cannot read a body */

    struct ranges ranges;
    struct list slots;          /* struct disk_body.of_slots */
    struct list unallocated;    /* struct disk_body.of_unallocated: slots that need space */
    uint64_t unallocated_bytes; /* how much they need */
    uint64_t free_bytes;        /* of the file system, when it was last asked */
    uint64_t over_bytes;        /* of the bodies in `over` that are no slots */
    uint64_t unswept_bytes;     /* of the bodies that the present sweeps free */
    bool changes_space;         /* a task allocates or punches now */

    struct list queue;             /* bodies with a piece to write */
    struct list parts[PART_LISTS]; /* bodies of accepted pushes, in this order */
    struct list over;              /* bodies whose space is free after a batch */
    struct list fetches;           /* struct action.link: blobs to read */
    bool has_just_fetched;         /* reads and writes of bodies take turns */

    /* Batches. A running task uses the log. */
    struct disk_log log;
    uint64_t taken;            /* the end of the last batch in the copy */
    uint64_t batches;          /* number of batches that this process has begun */
    bool writing;              /* a task writes a batch now */
    bool compacts;             /* the next batch begins a new log */
    uint32_t format;           /* the oldest format that allows all new records */
    bool has_bodies;           /* the next batch names new bodies */
    bool has_snapshot;         /* the next batch frees a slot, so it does not wait for a reply */
    uint64_t deleting_batch;   /* the last one that deletes a part */
    bool can_shrink;           /* a round was closed or a part deleted since the last compaction */
    uint64_t compact_at;       /* length of the file at which the log is compacted */
    uint64_t compact_early_at; /* replaces compact_at if the disk has little space */
};

static inline struct disk_store *on_disk(struct store *store)
{
    return list_entry(store, struct disk_store, store);
}

/* Records lend a body as const, because the core must not change it. NULL is allowed. */
static inline struct disk_body *disk_body_of(const struct stored_body *stored)
{
    return (struct disk_body *)(uintptr_t)stored;
}

/* -- disk_space.c -- */

void space_place(struct disk_store *w, struct disk_body *body);

void space_free_body(struct disk_store *w, struct disk_body *body);

/* The body is obsolete. sweeps: its space goes back to the file system. */
void space_release_body(struct disk_store *w, struct disk_body *body, bool sweeps);

struct disk_body *space_new_body(const struct disk_store *w, uint64_t length);

void space_begin_slot(struct disk_store *w, struct disk_body *body, uint64_t owner);

/* The slot for the next snapshot. It can still be in w->over. NULL: there is no space or memory. */
struct disk_body *space_unused_slot(struct disk_store *w, uint64_t owner, uint64_t length);

/* The body is kept until the round of the record is over. */
void space_name_body(struct disk_store *w, const struct record *record, struct disk_body *body);

/* The space of the body is free when the records of this step are durable. */
void space_end_body(struct disk_store *w, struct disk_body *body);

void space_note_part(struct disk_store *w, const struct record *record);

bool space_has_task(const struct disk_store *w);

void space_trim(struct disk_store *w);

/* Sweeps come first, because a new slot may need their space. */
bool space_take_task(struct disk_store *w, struct disk_task *task);

/* No durable record names the bodies in w->over up to this batch any more. */
void space_release_bodies(struct disk_store *w, uint64_t batch);

/* Gives each restored snapshot its second slot. A full disk may need the other gaps for the log. */
void space_restore(struct disk_store *w);

/* Does the disk have less room than the file is long? Then gaps do not stay in the file for later
 * bodies: a client could fill the disk with gaps that no body fits. */
bool space_is_short(struct disk_store *w);

/* -- disk_store.c -- */

/* Removes the obsolete entries from the log in memory. */
bool disk_store_compact(struct disk_store *w, struct state_log *old, struct error *error);

void disk_store_postpone_compaction(struct disk_store *w, uint64_t end);

/* Reads a body to a block of the pool. Returns 0 or an errno, which is EBADMSG for a wrong hash. */
int disk_store_read(struct disk_store *w, struct stored_body stored, uint64_t length,
                    unsigned char *data);

bool disk_is_full(int error);
