/* How a model is divided among the servers of a spread job. Stored jobs depend on this rule.
 *
 * The model is cut into *pieces*, which are dealt out to the servers in turn. One turn is a *wave*.
 * A piece travels as one push, and consists of *slices* of the model's nodes. The pieces of one
 * server are its *share*, which has these nodes:
 *
 *   1. the nodes of the model, all frozen. Those that the user has not frozen expect contributions.
 *   2. a *stamp* for each wave: see lib/spread_push.h.
 *   3. the slices, as vectors. Each expects all workers, so its sum flows back at once. */
#pragma once

#include "fold/tape.h"
#include "gradfold/job.h"
#include "lib/cut.h"

enum {
    SPREAD_NODES_MAX = 30000, /* one share can get a slice of each, and has 65,536 nodes at most */
    STAMP_NUMBERS = 5
};

struct spread_slice {
    struct cut cut; /* `array` is the id of the model's node */
    uint32_t node;  /* the id in the share */
};

struct spread_layout {
    struct tape model; /* owned, with its names and shapes */
    uint32_t n_shares;
    uint32_t n_waves;
    uint32_t n_pieces;
    uint32_t *piece_begins;      /* the first slice of each piece, and then the number of slices */
    struct spread_slice *slices; /* a frozen node has none, and any other has at least one */
    struct held_cut *held; /* for each node, in place of pieces: see lib/held_layout.h; or NULL */
};

/* The nodes are copied. Call spread_layout_free() also after an error. */
gf_code spread_layout_init(struct spread_layout *layout, const gf_node *nodes, size_t n,
                           uint32_t n_shares, gf_error *error);
/* Its first half: sets only `model` and `n_shares`. *total: the bytes of the nodes that have sums. */
gf_code spread_layout_keep_model(struct spread_layout *layout, const gf_node *nodes, size_t n,
                                 uint32_t n_shares, uint64_t *total, gf_error *error);
void spread_layout_free(struct spread_layout *layout);

/* Returns the nodes of a share, which borrow from the layout. Free them with free(). NULL: there is
 * no memory. */
gf_node *spread_layout_nodes(const struct spread_layout *layout, uint32_t share,
                             uint32_t world_size, size_t *n);

static inline uint32_t spread_piece(const struct spread_layout *layout, uint32_t share,
                                    uint32_t wave)
{
    return wave * layout->n_shares + share;
}

static inline uint32_t spread_stamp_node(const struct spread_layout *layout, uint32_t wave)
{
    return (uint32_t)layout->model.size + wave;
}

#define spread_slice_each(slice, layout, piece)                                                 \
    for (const struct spread_slice *(slice) = (layout)->slices + (layout)->piece_begins[piece]; \
         (slice) < (layout)->slices + (layout)->piece_begins[(piece) + 1]; (slice)++)
