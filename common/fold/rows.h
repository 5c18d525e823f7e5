/* The rows of a table: changing some of them, and reading some. The time follows the number of
 * ids, and not the size of the table. Ids are little-endian i64, and need not be aligned. */
#pragma once

#include <string.h>

#include "fold/update.h"

struct table {
    unsigned char *data; /* aligned for the dtype, which is f32 or f64 */
    enum dtype dtype;
    uint64_t width;           /* elements of a row */
    unsigned char *states[2]; /* of the optimizer; nullptr: it has no such state */
    uint64_t state_width;     /* elements that a state has for each row */
};

/* One contribution: the tensor that has row i of `values` at ids[i], and is zero elsewhere. */
struct rows {
    const unsigned char *ids;
    struct tensor values;
    uint32_t n;
};

static inline uint64_t id_at(const unsigned char *ids, uint64_t i)
{
    uint64_t id;
    memcpy(&id, ids + i * sizeof id, sizeof id);
    return id;
}

/* The first of n ids that is negative or not below n_rows. Returns false if there is none. */
bool rows_find_bad_id(const unsigned char *ids, uint64_t n, uint64_t n_rows, int64_t *bad);

constexpr uint64_t NO_ROW = UINT64_MAX;

/* Copies the rows with n valid ids, one after the other. Leaves a gap for NO_ROW. */
void rows_gather(const struct table *table, const unsigned char *ids, uint64_t n,
                 unsigned char *to);

enum {
    ROW_FOLD_BYTES = 72 /* the most that row_fold_new() takes for one row, and 8 for its number */
};

/* The contributions of one round to a table. */
struct row_fold;

/* Has room for so many contributions, with fewer than 2^31 rows of this width in all. seed:
 * random, so that nobody can choose ids that are slow. Free it with free(). NULL: no memory. */
struct row_fold *row_fold_new(size_t contributions, uint64_t rows, uint64_t width, uint64_t seed);

/* The ids must be valid. The memory is borrowed until row_fold_run() has returned. */
void row_fold_add(struct row_fold *fold, struct rows rows);

/* Updates each touched row with the exact sum or mean of its values, rounded once. Add includes the
 * old row in that sum. weight: the divisor of a mean, except with Replace, which divides by the weight
 * of the row's own values. Returns false after an overflow (seeds.h, update.h). */
MUST_USE bool row_fold_run(struct row_fold *fold, const struct fold_rule *rule, uint64_t weight,
                           const struct formula *formula, const struct table *table);
