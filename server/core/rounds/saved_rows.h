/* Keeps one version of weights readable while folds change them in place. A fold first saves what
 * it will change, unless the reader is past it. The reader goes once from the first byte to the
 * last, and gets the saved bytes where there are some.
 *
 * One reader and one fold can call these functions at the same time, on different threads. */
#pragma once

#include "fold/tape.h"

struct saved_rows;

/* The memory of saved_rows_new(): room for all dense nodes, and a twentieth of the weights for rows. */
uint64_t saved_rows_bytes(const struct tape *tape);

/* weights: the nodes of the tape, borrowed. nullptr: no memory. */
struct saved_rows *saved_rows_new(const struct tape *tape, const unsigned char *weights);

/* nullptr is allowed. */
void saved_rows_free(struct saved_rows *saved);

/* The room that n rows of the table take at most, in the unit of saved_rows_fit(). */
uint64_t saved_rows_cost(const struct node *table, uint64_t n);

/* The room grows as the reader advances: see grown_allowance(). */
bool saved_rows_fit(struct saved_rows *saved, uint64_t cost);

/* Saves the rows with n valid ids. saved_rows_fit() must have allowed that. */
void saved_rows_keep(struct saved_rows *saved, const struct node *table, const unsigned char *ids,
                     uint64_t n);

/* Saves a range of dense nodes, for which there is always room. */
void saved_rows_keep_dense(struct saved_rows *saved, uint64_t offset, uint64_t bytes);

/* Copies a range that begins at or behind the end of the last one. */
void saved_rows_read(struct saved_rows *saved, uint64_t offset, uint64_t bytes, unsigned char *to);
