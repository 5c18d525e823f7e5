/* Keeps one version of weights readable while folds change them in place. A fold first saves what
 * it will change, unless the reader is past it. The reader goes once from the first byte to the
 * last, and gets the saved bytes where there are some.
 *
 * One reader and one fold can call these functions at the same time, on different threads. */
#pragma once

#include <stdint.h>

struct saved_rows;

/* The sizes of an image: see arrays.h. */
struct saved_sizes {
    uint64_t bytes;
    uint64_t dense_bytes; /* of the arrays that belong to no row of a table */
    uint64_t n_arrays;
};

/* A range of the image that is one range in memory. It begins at a multiple of 64 bytes. */
struct image_span {
    unsigned char *const *data; /* *data changes only between saved_rows_lock() and its unlock */
    uint64_t offset;
    uint64_t bytes;
};

/* Rows of an array, which begins at `offset` of its span. */
struct changed_rows {
    uint64_t offset;
    uint64_t row_bytes;
    const unsigned char *numbers; /* in the form of ids. The span does not have new rows */
    uint64_t n;
};

/* The memory of saved_rows_new(): room for all dense arrays, and a twentieth of the image for rows. */
uint64_t saved_rows_bytes(struct saved_sizes sizes);

/* nullptr: no memory. */
struct saved_rows *saved_rows_new(struct saved_sizes sizes);

/* nullptr is allowed in these three. */
void saved_rows_free(struct saved_rows *saved);
void saved_rows_lock(struct saved_rows *saved);
void saved_rows_unlock(struct saved_rows *saved);

/* The room that n rows take at most, in the unit of saved_rows_fit(). */
uint64_t saved_rows_cost(uint64_t row_bytes, uint64_t n);

/* The room grows as the reader advances: see grown_allowance(). */
bool saved_rows_fit(struct saved_rows *saved, uint64_t cost);

/* saved_rows_fit() must have allowed these rows. */
void saved_rows_keep(struct saved_rows *saved, const struct image_span *span,
                     const struct changed_rows *rows);

/* Saves a range of dense arrays, for which there is always room. */
void saved_rows_keep_dense(struct saved_rows *saved, const struct image_span *span, uint64_t offset,
                           uint64_t bytes);

/* Copies a range of the image that is in the span, and begins at or behind the end of the last one. */
void saved_rows_read(struct saved_rows *saved, const struct image_span *span, uint64_t offset,
                     uint64_t bytes, unsigned char *to);
