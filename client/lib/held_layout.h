/* How held weights are divided among the servers of a spread job. Stored jobs depend on this rule.
 *
 * For a model of M nodes, each share has these nodes:
 *
 *   1. its part of each node, under the node's id and name. That is a slice of a dense node, as a
 *      vector that may be empty, or the rows of a table that base/row_shares.h gives it.
 *   2. M nodes without names and elements. Each has the shape of a model's node, behind a 0. */
#pragma once

#include "base/optimizer.h"
#include "base/servers.h"
#include "lib/spread_layout.h"

struct held_cut {
    bool has_raw_ids;
    bool is_rowwise;
    uint32_t first_share; /* of a dense node: the share with its first slice */
};

/* of_job: the job's optimizer, or NULL. Call spread_layout_free() also after an error. */
gf_code held_layout_init(struct spread_layout *layout, const gf_node *nodes, size_t n,
                         const gf_optimizer *of_job, uint32_t n_shares, gf_error *error);

/* Like spread_layout_nodes(). The nodes borrow from `args`. */
gf_node *held_layout_nodes(const struct spread_layout *layout, const gf_job_args *args,
                           uint32_t share, size_t *n);

/* The slice of a dense node. */
struct cut held_slice(const struct spread_layout *layout, size_t node, uint32_t share);

/* Refuses an id beyond a table's fixed number of rows. */
enum code held_check_ids(const struct spread_layout *layout, uint64_t node, const void *ids,
                         uint64_t n, struct error *why);

/* Sets owners[i] to the share of each of n ids, and adds their numbers to counts[share]. */
void held_route(const struct spread_layout *layout, const void *ids, uint64_t n, uint8_t *owners,
                uint64_t counts[static SERVERS_MAX]);

/* The id under which a share has a row of this table. */
static inline uint64_t held_row_id(const struct spread_layout *layout, size_t node, uint64_t id)
{
    must(layout->n_shares > 0);
    return layout->held[node].has_raw_ids ? id : id / layout->n_shares;
}

/* Goes through one array of a node in the order of the whole model. The elements of each share then
 * come in that share's order. */
struct held_walk {
    const struct spread_layout *layout;
    uint32_t node;
    uint64_t width; /* the elements of a row */
    /* With raw ids: the share of each row. Or NULL, and the shares take turns with their rows. */
    const uint8_t *owners;
    const uint64_t *counts; /* without `owners`: the rows of each share */
    uint64_t done;
    uint64_t done_of[SERVERS_MAX];
};

/* Elements that lie together, in the model and on one share. */
struct held_run {
    uint32_t share;
    uint64_t elements;
};

/* array: an array id, but not that of a step count or of a number of rows. */
struct held_walk held_walk_of(const struct spread_layout *layout, uint64_t array);

/* most: above 0, and no more than the array has left. */
struct held_run held_walk_next(struct held_walk *walk, uint64_t most);

/* Goes on for so many elements, and sets elements_of[share] to those of each share. */
void held_walk_count(struct held_walk *walk, uint64_t elements,
                     uint64_t elements_of[static SERVERS_MAX]);

/* Goes on for so many elements of `size` bytes, and copies them from each share to `whole`. Moves
 * each of the pointers behind what it has read. */
void held_walk_join(struct held_walk *walk, uint64_t elements, size_t size,
                    const uint8_t *of_share[static SERVERS_MAX], uint8_t *whole);
