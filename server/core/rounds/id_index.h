/* Finds the row of a raw id. Rows are numbered in the order in which their ids were added.
 *
 * The hash has a random key, so that nobody can choose ids that are slow. An id takes 16 to 22
 * bytes. To grow, the index moves all ids in one sequential pass. */
#pragma once

#include "fold/rows.h"

constexpr uint64_t ID_INDEX_ROWS_MAX = UINT64_C(1) << 31;

/* Empty when zeroed. */
struct id_index {
    struct id_bucket *buckets;
    uint64_t n_buckets;
    uint64_t count;
    uint64_t key;
};

/* Sets the row of each of n ids, or NO_ROW. */
void id_index_find(const struct id_index *index, const unsigned char *ids, uint64_t n,
                   uint64_t *rows);

/* Makes room for `count` ids in all, and frees room that is far too large. False: no memory. */
bool id_index_fit(struct id_index *index, uint64_t count);

/* Returns the row of the id, which is the next one if the id is new. There must be room for it. */
uint64_t id_index_add(struct id_index *index, uint64_t id);

/* The same for n ids. Returns false, and stops, at one that is not new. */
MUST_USE bool id_index_add_new(struct id_index *index, const unsigned char *ids, uint64_t n);

/* The id must be that of the last row. */
void id_index_remove_last(struct id_index *index, uint64_t id);

void id_index_free(struct id_index *index);
