/* The answer to a pull of rows, or of a small share of the weights. A reply that read the weights
 * themselves would make the next fold copy all of them, so such a pull gets a copy of its own.
 * With raw ids, each pull does, because the rows have no second buffer. */
#pragma once

#include "core/core.h"
#include "core/rounds/part.h"

struct copied_node {
    struct node node; /* as the answer has it; `offset` is in pulled_copy.data */
    uint32_t id;
    bool has_ids; /* node.shape[0] ids; false: the whole node */
    /* The offset of the ids in pulled_copy.data. In a piece: that of the values in the image. */
    uint64_t from;
};

struct pulled_copy {
    unsigned char *data; /* a block of the pool, with the ids and then the tensors */
    uint64_t bytes;
    uint64_t ids_bytes;
    /* The pull is one of an export: see exports.h. Then `data` is from malloc(), and pins_bytes() has
     * reserved it, so that a server without free memory can still export its jobs. */
    bool is_piece;
    struct list of_peer; /* with is_piece: entry in peer.pieces */
    size_t n_nodes;
    struct copied_node nodes[]; /* followed by the shapes of the pulled rows */
};

/* Checks the rows of a pull with valid nodes, and takes the memory for them. Leaves *copy NULL
 * if the pull needs none. */
MUST_USE enum code pulled_copy_new(struct core *core, struct part *part,
                                   const struct pull_offer *ask, struct pulled_copy **copy,
                                   struct error *error);

/* Copies the newest version. No fold may be changing it. A pull without rows takes its memory only
 * now, because the fold that it waits for may need that. Without that memory, returns false, and the
 * pull reads the weights themselves. With raw ids it cannot, so this sets *error and returns true. */
MUST_USE bool pulled_copy_fill(struct core *core, struct part *part, struct pulled_copy *copy,
                               struct error *error);

/* NULL is allowed. */
void pulled_copy_free(struct core *core, struct part *part, struct pulled_copy *copy);
