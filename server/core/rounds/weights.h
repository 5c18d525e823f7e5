/* A part that holds weights. Version N is version N - 1, updated with the exact sum or mean of round
 * N: see fold/update.h. The part's first round loads the initial weights
 * (requests/initial_weights.c). Only the newest version exists.
 *
 * A fold changes the weights in place, unless a reply or a view still reads them. Then it writes the
 * next version to a second buffer. Small pulls get a copy, so only a large reader causes that.
 *
 * A store has a snapshot of one version, and all pushes since: see snapshots.h. Folds are exact, so a restart that
 * repeats them gets the same bits.
 *
 * A *table* is a node with node.rows. A contribution to it is two tensors of a push: n ids of i64,
 * and then n rows. It has one term, which points to the rows. */
#pragma once

#include "core/rounds/arrays.h"
#include "core/rounds/pushes.h"
#include "fold/rows.h"

/* The initial weights are not complete, or not stored yet. */
static inline bool weights_are_loading(const struct part *part)
{
    return part->rules.holds_weights && part->weights == NULL;
}

/* The newest version. The weights must not be loading. */
static inline uint64_t weights_version(const struct part *part)
{
    return round_open(part)->number - part->n_closing - 1;
}

/* -- Tables -- */

struct table table_in(const struct results *weights, uint32_t node);

/* The elements of a term's tensor, which can be fewer than those of its node. */
static inline uint64_t term_elements(const struct term *term, const struct node *node)
{
    if (term->push->kind == PUSH_INITIAL)
        return term->length;
    return node->rows > 0 ? term->length * node->width : node->elements;
}

/* The ids of a term of a table, in the body of its push. */
static inline const unsigned char *term_ids(const struct term *term, const unsigned char *body)
{
    return body + term->offset - term->length * sizeof(int64_t);
}

/* The numbers of the rows of such a term, in the form of ids. */
static inline const unsigned char *term_rows(const struct term *term)
{
    const struct push *push = term->push;
    if (push->part->held[term->node].table == nullptr)
        return term_ids(term, push->body);
    return (const unsigned char *)(push->row_numbers + push->row_numbers[term - push->terms]);
}

/* Checks that n ids name rows of the table. */
MUST_USE enum code table_check_ids(const struct part *part, uint32_t node, const unsigned char *ids,
                                   uint64_t n, struct error *error);

/* Checks the ids in the complete body of a push to this round. */
MUST_USE enum code tables_check_push(const struct round *round, const struct push *push,
                                     struct error *error);

/* -- Versions -- */

/* The memory of the next version, with a reference. NULL: the fold must wait for memory. */
struct results *weights_next(struct core *core, struct part *part);

/* The round is closed. Its results, if it has any, become the weights. */
void weights_advance(struct core *core, struct round *round, bool has_snapshot);
