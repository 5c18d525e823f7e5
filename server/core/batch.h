/* One fold of a round: which contributions to add or to read out, cut into tasks for the threads.
 *
 * The core only counts the tensors of each node, and goes on. A round can have millions, so the
 * tasks list them. Each task writes to its own blocks of the accumulators and the results. */
#pragma once

#include "core/core.h"
#include "core/round.h"

/* One node of the fold. */
struct fold_item {
    struct slot *slot; /* for the core only; tasks do not read it */
    uint32_t node_id;
    uint32_t n_staged;         /* tensors of `terms` that lie in the staging; they come first */
    const struct term *staged; /* the first staged contribution */
    struct fold_rule rule;
    uint64_t elements;
    uint64_t contributions;
    uint64_t weight; /* sum of the weights of all contributions */
    struct accumulator *sum;
    struct terms terms;
    void *out;              /* where the sum goes; NULL: it stays in the accumulator */
    struct carry carry;     /* carry.after NULL: the node carries nothing on */
    _Atomic double squares; /* estimate of the squared norm of the node's sum */
    atomic_bool failed;     /* a sum is out of range, or an accumulator found no memory */
    bool is_listed;         /* the staged contributions are in `terms` */
};

/* `blocks` blocks, from `block` of `item` on, through the items that follow. */
struct fold_task {
    struct action action;
    struct batch *batch;
    size_t item;
    uint64_t block;
    uint64_t blocks;
    struct list turn;       /* for the caller of the core: turns.owners */
    struct list same_owner; /* for the caller of the core: ring of the owner's tasks that wait */
};

enum batch_purpose {
    BATCH_EARLY,    /* add staged pushes of an open round, to free staging */
    BATCH_COMPLETE, /* read out nodes that have all expected contributions */
    BATCH_CLOSE,    /* read out all other nodes */
    BATCH_IN_PLACE, /* as BATCH_CLOSE, with the pushes of the in-place fold */
};

struct batch {
    struct round *round;
    enum batch_purpose purpose;
    uint64_t owner; /* the same for all jobs of a token that has a share; at least 2 */
    size_t n_items;
    struct fold_item *items; /* ascending by node_id, except with BATCH_COMPLETE */
    struct tensor *tensors;  /* the tensors of all items, one item after the other */
    uint32_t *places;        /* for each tensor: index of its worker in the round's traces */
    uint64_t measured_max;   /* nodes with more tensors add nothing to the norms of workers */
    _Atomic uint64_t bytes;  /* bytes of all tensors that are listed */
    struct results *before;  /* the rests of the round before; NULL: none */
    atomic_bool failed;      /* the sums do not count: no room, a bad tensor, or cancelled */
    uint64_t new_elements;   /* cost of the accumulators that it has made: see FOLD_NEW_ELEMENTS */
    bool has_slow_blocks;    /* one block of a node has so many values that it can take seconds */
    /* The file with bodies of the round, or NULL. With a file, the batch has one task. */
    const struct body_file *file;
    uint64_t checked_bytes; /* bytes of the body of round.unchecked that are in `hash` */
    uint64_t hash;          /* sum of the hashes of the checked pieces of that body */
    uint64_t loaded_bytes;  /* about what the task has read since mapping_unload() */
    bool is_damaged;        /* a body in the file cannot be read, or its hash is wrong */
    /* Sums and rests that lack pages, or NULL. The batch then has one task, which gets them. */
    struct results *fresh[2];
    unsigned n_tasks;
    unsigned running;
    struct fold_task *tasks;
};

/* Starts a fold. *started is NULL if there is nothing to fold. Returns false, and changes nothing,
 * if memory is exhausted. */
MUST_USE bool batch_start(struct core *core, struct update *update, struct round *round,
                          enum batch_purpose purpose, struct batch **started);

/* Like fold_task_run(), but asks must_pause() after each few blocks. Returns false if the task has
 * paused. Any thread can then continue it. */
bool fold_task_continue(struct fold_task *task, bool must_pause(void *ctx), void *ctx);

/* Frees a batch and ignores its results. */
void batch_drop(struct core *core, struct batch *batch);

/* All tasks have ended. Frees folded pushes, marks nodes as complete, and frees the batch. */
void batch_finish(struct core *core, struct batch *batch);

/* Repeats RECORD_FOLDS in this thread. Without memory, the contributions stay staged. Returns false
 * if the record does not fit the part. */
MUST_USE bool batch_restore(struct core *core, struct round *round, const struct record *record);
