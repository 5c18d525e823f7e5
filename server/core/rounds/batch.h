/* One fold of a round: which contributions to add or to read out, cut into tasks for the threads.
 *
 * The batch copies the list of tensors, so the core can continue. Each task writes to its own
 * blocks of the accumulators and the results. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* A node that may take part in the fold. */
struct fold_node {
    _Atomic double squares; /* estimate of the squared norm of the node's sum */
    uint32_t item;          /* index of the item that begins with this node */
    uint32_t run;           /* nodes of that item; 0: no item begins with this node */
    uint32_t neighbors; /* its tensors of an in-place fold that follow one for the node before */
    atomic_bool failed; /* a sum is out of range, or an accumulator found no memory */
};

/* One node of the fold, or a run of small nodes that fits one block (see node_runs.h). */
struct fold_item {
    uint32_t node_id; /* of the first node; the others follow it on the tape */
    uint32_t n_nodes;
    struct fold_node *nodes;
    struct fold_rule rule;
    uint64_t elements;
    uint64_t contributions;
    uint64_t weight; /* sum of the weights of all contributions */
    struct accumulator *sum;
    struct terms terms;
    void *out;                /* where the sum goes; NULL: it stays in the accumulator */
    struct feedback feedback; /* feedback.after NULL: the node has no error feedback */
    const unsigned char *old; /* the weights before this round, which can be `out`; NULL: none */
    size_t n_seeds;           /* tensors behind those of `terms`, which add `old` */
    double lr;                /* of a node whose optimizer takes gradients */
    uint64_t steps;           /* its step count after this round; 1 if it has none */
    struct row_fold *rows;    /* the contributions to a table, which counts as one element; owned */
};

/* `blocks` blocks, from `block` of `item` on, through the items that follow. */
struct fold_task {
    struct action action;
    struct batch *batch;
    size_t item;
    uint64_t block;
    uint64_t blocks;
    bool has_ended; /* EVENT_FOLDED has come */
};

/* Where a tensor in shared memory comes from: from a push of an in-place fold, or a lent one. */
struct tensor_source {
    struct push *push; /* NULL: the tensor is staged */
    uint32_t index;    /* index of the tensor in its push */
};

enum batch_purpose {
    BATCH_EARLY,    /* add staged pushes of an open round, to free staging */
    BATCH_COMPLETE, /* compute the sums of nodes that have all expected contributions */
    BATCH_CLOSE,    /* compute the sums of all remaining nodes */
    BATCH_IN_PLACE, /* like BATCH_CLOSE, with the pushes of the in-place fold */
};

struct batch {
    struct round *round;
    enum batch_purpose purpose;
    struct fold_node *nodes; /* by node id; with BATCH_COMPLETE, in the order of round.complete */
    size_t n_items;
    struct fold_item *items;       /* ascending by node_id, except with BATCH_COMPLETE */
    struct tensor *tensors;        /* the tensors of all items, one item after the other */
    struct tensor_source *sources; /* one for each tensor; NULL: none can be in shared memory */
    uint32_t *places;              /* for each tensor: index of its worker in the round's traces */
    bool measures;                 /* the fold estimates norms */
    uint64_t measured_max;         /* nodes with more tensors add nothing to the norms of workers */
    uint64_t bytes;                /* bytes of all tensors */
    bool is_small;                 /* folding is faster than handing it to another thread */
    struct results *before;        /* the residuals or weights of the round before; NULL: none */
    struct pin *pins[PIN_KINDS];   /* need the rows that the fold changes; NULL: none */
    atomic_bool failed;     /* the sums were not stored, or an in-place fold gave a bad sum */
    atomic_bool is_spoiled; /* a lent tensor has changed, so the sums may be wrong */
    bool is_stored_ahead;   /* the store has got ACTION_STORE_AHEAD */
    unsigned n_tasks;
    unsigned running;
    struct fold_task *tasks;
};

/* Starts a fold. *started is NULL if there is nothing to fold. Returns false, and changes nothing,
 * if memory is exhausted. */
MUST_USE bool batch_start(struct core *core, struct update *update, struct round *round,
                          enum batch_purpose purpose, struct batch **started);

/* So many bytes at the beginning of the round's sums do not change any more. For BATCH_IN_PLACE,
 * while a task runs. */
uint64_t batch_ready_bytes(const struct batch *batch);

/* Frees a batch and ignores its results. */
void batch_drop(struct core *core, struct batch *batch);

/* All tasks have ended. Frees folded pushes, marks nodes as complete, and frees the batch. */
void batch_finish(struct core *core, struct batch *batch);
