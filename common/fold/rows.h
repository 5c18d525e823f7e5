/* The rows of a table: adding onto some of them, and reading some. The time follows the number of
 * ids, and not the size of the table. Ids are little-endian i64, and need not be aligned. */
#pragma once

#include "fold/fold.h"

struct table {
    unsigned char *data; /* aligned for the dtype, which is f32 or f64 */
    enum dtype dtype;
    uint64_t width; /* elements of a row */
};

/* One contribution: the tensor that has row i of `values` at ids[i], and is zero elsewhere. */
struct rows {
    const unsigned char *ids;
    struct tensor values;
    uint32_t n;
};

/* The first of n ids that is negative or not below n_rows. Returns false if there is none. */
bool rows_find_bad_id(const unsigned char *ids, uint64_t n, uint64_t n_rows, int64_t *bad);

/* Copies the rows with n valid ids, one after the other. */
void rows_gather(const struct table *table, const unsigned char *ids, uint64_t n,
                 unsigned char *to);

enum {
    ROW_FOLD_BYTES = 64 /* the most memory that row_fold_new() takes for one row */
};

/* The contributions of one round to a table. */
struct row_fold;

/* Has room for so many contributions, with fewer than 2^31 rows in all. seed: random, so that nobody
 * can choose ids that are slow. Free it with free(). NULL: no memory. */
struct row_fold *row_fold_new(size_t contributions, uint64_t rows, uint64_t seed);

/* The ids must be valid. The memory is borrowed until row_fold_run() has returned. */
void row_fold_add(struct row_fold *fold, struct rows rows);

/* Each touched row becomes its old value plus the exact sum or mean, rounded once. weight: that of
 * all contributions, which divides a mean. Returns false if a weight has saturated (seeds.h). */
MUST_USE bool row_fold_run(struct row_fold *fold, const struct fold_rule *rule, uint64_t weight,
                           const struct table *table);
