/* The records of the write-ahead log, with which a new core can continue where an old one ended.
 *
 * A step lists its records in update.records. A store writes all records of a step as one group,
 * before any action of the step is carried out. Requests without an answer are not recorded:
 * clients send them again.
 *
 * What a record points to is valid until the next step. So a store copies each body before its push
 * counts, and keeps it until its round is retired. core_restore() folds closed rounds again, with
 * the same result. But sums replace the pushes (ACTION_STORE) if the round was folded in place or
 * with error feedback, or if they are much smaller.
 *
 * Before a step, the store makes room for core_room_needed(), or sets event.store_is_full.
 *
 * core_restore() replays the records in their order, with these changes:
 *   - records of deleted parts and of retired rounds are omitted. A round is retired when
 *     retain_rounds newer ones are closed. But the final pushes that core/rounds/last_pushes.h
 *     describes are kept, in whichever round they were;
 *   - with weights, the sums are a snapshot. A SNAPSHOT takes the place of the SUMS of its round.
 *     Rounds are retired only when one is stored. Only the newest one has its bytes, and only the
 *     pushes behind it have bodies;
 *   - the newest GROWN of a part takes the place of its PART;
 *   - only the newest closed round of a part has its residuals;
 *   - only the newest RESERVATION of a part is needed, and the newest of its ENDED and RESUMED;
 *   - only the newest ELASTIC_JOB of a part is needed, with the blobs that it keeps and later ones;
 *   - only the newest TOMBSTONE of each slot is needed;
 *   - a push has no terms and no body if its round is retired, or if sums have replaced it. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/list.h"
#include "core/requests.h"
#include "core/rounds/idempotency_keys.h"

struct term;

enum {
    PUSH_INLINE_BYTES = 1024, /* larger bodies have memory of their own */
    /* Upper bound of a record's size without its lists and tensors. */
    RECORD_OWN_BYTES = 128,
    RECORD_TERM_BYTES = 16, /* bytes that a record needs for each tensor of a push */
    /* The small pushes to larger weights are kept too long for the memory of a log. */
    LOGGED_WEIGHTS_BYTES_MAX = 2 << 20,
    /* A store may copy tensors below this size, and needs space for the copies. */
    RECORD_TENSOR_BYTES = 64 * 1024
};

#define RECORD_STORE_IS_FULL      "the state directory of the server is full (--state-dir)"
#define RECORD_STORE_IS_RESTORING "the server is restoring its jobs: %u %% are read"
#define RECORD_STORE_IS_DELETED                                                                 \
    "the state directory of the server is deleted, or another server has taken it. Export the " \
    "jobs, and restart the server"

/* The progress of the store, which writes the records asynchronously, in batches. */
struct record_progress {
    uint64_t needed;       /* number of the batch that new replies must wait for */
    _Atomic uint64_t safe; /* the last batch that is durable; any thread can read it */
};

/* A store's own copy of a body, or of the sums of a round. */
struct stored_body {
    uint64_t offset;
    uint64_t hash; /* the sum of the hashes of its pieces */
};

/* The copies of ACTION_STORE. NULL: the record contains the bytes. */
struct stored_sums {
    struct stored_body *sums;
    struct stored_body *residuals;
};

/* The sum of one node. */
struct node_sum {
    uint32_t contributions; /* 0: the sum is zero, and is not in the memory of the sums */
    uint32_t weight;        /* sum of the weights of the contributions */
    bool out_of_range;      /* the sum does not fit the node's dtype */
    /* Estimate of the squared norm of the sum; the store does not keep it. */
    double squares;
};

/* The bytes that a part has reserved: see core/rounds/memory.h. */
struct reservation {
    uint64_t sums;         /* bytes reserved for the sums of the part's rounds */
    uint64_t staging;      /* bytes reserved for the bodies of the part's pushes */
    uint64_t accumulators; /* bytes reserved for early folds; 0: the staging holds a whole round */
    uint64_t keys;         /* bytes reserved for the idempotency keys and records of pushes */
    uint64_t values;       /* bytes reserved for the keys that clients put, with their values */
};

/* What an elastic job keeps beside its mean gradients. Blobs are named by their serials. */
struct elastic_change {
    bool is_replica;
    uint64_t saved_step;
    bool has_spec; /* the part was imported, and has got its spec since */
    struct elastic_spec spec;
    uint64_t planned_steps;
    bool has_finish;
    uint64_t finish_step;
    uint64_t step; /* of the checkpoint */
    uint64_t lineage;
    uint64_t hash;
    uint64_t non_finite;
    const uint64_t *blobs; /* the checkpoint */
    size_t n_blobs;        /* 0: there is no checkpoint */
    const uint64_t *kept;  /* ascending: all blobs of earlier records that are still needed */
    size_t n_kept;
    const char *witness; /* of the checkpoint; NULL: none */
    uint64_t disputed_until;
};

/* Does the record of this change keep the blob of an earlier record? */
bool elastic_change_keeps(const struct elastic_change *change, uint64_t serial);

enum tombstone_kind {
    TOMBSTONE_DELETED,
    TOMBSTONE_SUPERSEDED /* a different run has taken the name of the job */
};

enum record_kind {      /* the numbers are part of the format of the log */
    RECORD_PART,        /* a part was created */
    RECORD_GONE,        /* the part was deleted; never restored */
    RECORD_PUSH,        /* a push was accepted */
    RECORD_CLOSING,     /* the round accepts no more pushes, and the next one is open */
    RECORD_SUMS,        /* the round is closed */
    RECORD_ENDED,       /* the job of the part has ended */
    RECORD_RESIDUALS,   /* the quantization error of the sums; follows RECORD_SUMS */
    RECORD_RESERVATION, /* the reservation of the part has changed; only the newest one is needed */
    RECORD_RESUMED,     /* the job of the part has resumed after RECORD_ENDED */
    RECORD_BLOB = 10,   /* a blob of a checkpoint has come, with the fields of a push */
    RECORD_ELASTIC_JOB, /* the plan or the checkpoint of an elastic job has changed */
    RECORD_TOMBSTONE,   /* a run has ended; `round` is the slot of the tombstone, and `part` is 0 */
    RECORD_RENAMED,     /* the job, which has only this part, has a new name */
    RECORD_SNAPSHOT,    /* the weights after an earlier round, with the fields of SUMS */
    /* In a log: the part has lost entries here. For core_restore(), which gets it last: `round` is the
     * first that is not intact. */
    RECORD_DAMAGED,
    RECORD_GROWN, /* the part has a larger spec, with the fields of PART */
};

/* True for the kinds that have the fields of a push. */
static inline bool record_kind_has_body(enum record_kind kind)
{
    return kind == RECORD_PUSH || kind == RECORD_BLOB;
}

/* True for the kinds of which the rounds of held weights consist. */
static inline bool record_kind_is_of_round(enum record_kind kind)
{
    return kind == RECORD_PUSH || kind == RECORD_CLOSING || kind == RECORD_SUMS;
}

struct record {
    struct list link; /* entry in update.records */
    enum record_kind kind;
    uint64_t part;  /* the id of the part; no other part gets it */
    uint64_t round; /* PART: the first round that is not retired. BLOB: its serial */
    /* PART and RESERVATION: the space that a store keeps for each snapshot, and does not record. */
    uint64_t snapshot_bytes;
    union {
        struct { /* the fields of RECORD_PART */
            const struct part_spec *spec;
            uint64_t uid;
        };
        struct reservation reservation; /* the field of RECORD_RESERVATION */
        struct elastic_change elastic;  /* the field of RECORD_ELASTIC_JOB */
        const char *new_name;           /* the field of RECORD_RENAMED */
        struct {
            const char *job;
            uint64_t run;
            enum tombstone_kind kind;
        } tombstone;
        struct {
            struct idempotency_key key; /* worker, sequence, client, ignored and digest */
            const struct term *terms;   /* core/rounds/slots.h: offset, node and dtype */
            uint32_t n_terms;           /* 0: no fold needs the body any more */
            unsigned char *body; /* the tensors, of key.digest.body_bytes; NULL: n_terms is 0 */
            const struct stored_body *stored; /* intake.stored; NULL: none */
            const double *rates;              /* one for each term; nullptr: the push has none */
            bool lacks_weight;                /* as in struct push_offer */
            bool is_awaited;                  /* see seats_restore_push() */
        } push;
        struct {
            unsigned char *data;          /* the sum of each node, at its offset in the tape */
            uint64_t bytes;               /* size of `data` */
            const struct node_sum *nodes; /* one for each node; NULL: no node has a contribution */
            size_t n_nodes;
            uint64_t first_round; /* the oldest round that the store must keep; 0: as before */
            bool needed;          /* the sums must be stored: the bodies cannot give them again */
            bool replace_pushes;  /* the store keeps the sums, and drops the round's bodies */
            bool is_snapshot;     /* the sums replace all earlier pushes and snapshots */
            const struct stored_body *stored; /* sums_copy.stored; NULL: none */
            bool fold_again; /* tells core_restore() that the pushes of the round have bodies */
        } sums;              /* RESIDUALS: only data, bytes and stored */
    };
};

static inline bool record_is_snapshot(const struct record *record)
{
    return (record->kind == RECORD_SUMS || record->kind == RECORD_SNAPSHOT) &&
           record->sums.is_snapshot;
}
