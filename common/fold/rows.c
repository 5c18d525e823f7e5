/* A fold groups the rows of all contributions by their id, with a hash table. Each group is then an
 * ordinary fold of one row, with the old row as its seed. */
#include "fold/rows.h"

#include <float.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "fold/seeds.h"

enum {
    AHEAD_ROWS = 16, /* rows lie far apart, so they are fetched before they are needed */
    AHEAD_BYTES = 256,
    LINE_BYTES = 64
};

/* One row of one contribution. The touches with one id form a list. */
struct touch {
    uint64_t id;
    const unsigned char *values;
    uint32_t contribution;
    uint32_t next : 31; /* 1 + the index of the next touch; 0: none */
    uint32_t is_first : 1;
};

struct row_fold {
    uint64_t seed;
    unsigned bucket_bits;
    size_t n_contributions;
    uint32_t n_touches;
    struct rows *contributions;
    struct touch *touches;
    struct tensor *terms; /* of one row */
    uint32_t *buckets;    /* 1 + the index of an id's first touch; 0: empty */
};

static_assert(sizeof(struct touch) + sizeof(struct tensor) + 4 * sizeof(uint32_t) <=
              ROW_FOLD_BYTES);

static uint64_t id_at(const unsigned char *ids, uint64_t i)
{
    uint64_t id;
    memcpy(&id, ids + i * sizeof id, sizeof id);
    return id;
}

static uint64_t row_bytes(const struct table *table)
{
    return table->width * dtype_size(table->dtype);
}

static void prefetch_row(const unsigned char *row, uint64_t bytes)
{
    const uint64_t end = bytes > AHEAD_BYTES - LINE_BYTES ? AHEAD_BYTES : bytes + LINE_BYTES - 1;
    for (uint64_t at = 0; at < end; at += LINE_BYTES)
        __builtin_prefetch(row + at);
}

bool rows_find_bad_id(const unsigned char *ids, uint64_t n, uint64_t n_rows, int64_t *bad)
{
    for (uint64_t i = 0; i < n; i++) {
        if (id_at(ids, i) >= n_rows) {
            *bad = (int64_t)id_at(ids, i);
            return true;
        }
    }
    return false;
}

void rows_gather(const struct table *table, const unsigned char *ids, uint64_t n, unsigned char *to)
{
    const uint64_t bytes = row_bytes(table);
    for (uint64_t i = 0; i < n; i++) {
        if (i + AHEAD_ROWS < n)
            prefetch_row(table->data + id_at(ids, i + AHEAD_ROWS) * bytes, bytes);
        memcpy(to + i * bytes, table->data + id_at(ids, i) * bytes, bytes);
    }
}

/* -- Folding -- */

struct row_fold *row_fold_new(size_t contributions, uint64_t rows, uint64_t seed)
{
    const unsigned bucket_bits = 65 - (unsigned)__builtin_clzll(rows | 1); /* at most half full */
    const size_t terms = rows + seeds_max(UINT32_MAX);
    struct row_fold *fold = malloc(sizeof *fold + contributions * sizeof *fold->contributions +
                                   rows * sizeof *fold->touches + terms * sizeof *fold->terms +
                                   (sizeof *fold->buckets << bucket_bits));
    if (fold == NULL)
        return NULL;
    *fold = (struct row_fold){.seed = seed, .bucket_bits = bucket_bits};
    fold->contributions = (void *)(fold + 1);
    fold->touches = (void *)(fold->contributions + contributions);
    fold->terms = (void *)(fold->touches + rows);
    fold->buckets = (void *)(fold->terms + terms);
    return fold;
}

void row_fold_add(struct row_fold *fold, struct rows rows)
{
    fold->contributions[fold->n_contributions++] = rows;
}

static uint32_t *bucket_of(const struct row_fold *fold, uint64_t id)
{
    const uint64_t odd = UINT64_C(0x9e3779b97f4a7c15);
    const uint64_t mask = (UINT64_C(1) << fold->bucket_bits) - 1;
    const uint64_t mixed = (id ^ fold->seed) * odd;
    uint64_t at = (mixed ^ mixed >> 32) * odd >> (64 - fold->bucket_bits);
    while (fold->buckets[at] != 0 && fold->touches[fold->buckets[at] - 1].id != id)
        at = (at + 1) & mask;
    return &fold->buckets[at];
}

static void list_touches(struct row_fold *fold, uint32_t contribution, uint64_t width)
{
    const struct rows *rows = &fold->contributions[contribution];
    const uint64_t bytes = width * dtype_size(rows->values.dtype);
    for (uint64_t i = 0; i < rows->n; i++) {
        const uint64_t id = id_at(rows->ids, i);
        uint32_t *bucket = bucket_of(fold, id);
        struct touch *touch = &fold->touches[fold->n_touches++];
        *touch = (struct touch){.id = id,
                                .values = (const unsigned char *)rows->values.data + i * bytes,
                                .contribution = contribution,
                                .is_first = *bucket == 0};
        if (*bucket == 0) {
            *bucket = fold->n_touches;
            continue;
        }
        touch->next = fold->touches[*bucket - 1].next;
        fold->touches[*bucket - 1].next = fold->n_touches & INT32_MAX;
    }
}

/* One addition of two floats is their exact sum, rounded once. Returns false for an infinity. */
static bool add_floats(float *restrict row, const unsigned char *restrict values, uint64_t width)
{
    int has_overflowed = 0;
    for (uint64_t i = 0; i < width; i++) {
        float value;
        memcpy(&value, values + i * sizeof value, sizeof value);
        row[i] = row[i] + value + 0.0f; /* an exact zero is +0, also that of -0 and -0 */
        has_overflowed |= fabsf(row[i]) > FLT_MAX;
    }
    return !has_overflowed;
}

/* Returns false for an infinity. */
static bool fold_row(struct row_fold *fold, const struct touch *first, const struct fold_rule *rule,
                     uint64_t weight, uint64_t width, void *row)
{
    const struct tensor *alone = &fold->contributions[first->contribution].values;
    const uint64_t divisor = rule->reduction == REDUCTION_MEAN ? weight : 1;
    if (first->next == 0 && alone->weight == divisor && alone->dtype == DTYPE_F32 &&
        rule->dtype == DTYPE_F32)
        return add_floats(row, first->values, width);
    size_t n = seeds_write(rule, row, weight, fold->terms);
    for (const struct touch *touch = first;; touch = &fold->touches[touch->next - 1]) {
        fold->terms[n] = fold->contributions[touch->contribution].values;
        fold->terms[n++].data = touch->values;
        if (touch->next == 0)
            break;
    }
    const struct terms terms = {
        .tensors = fold->terms, .count = n, .weight = weight, .are_partial_sums = true};
    return fold_read_finite(rule, NULL, &terms, n, width, row, 0, fold_blocks(width));
}

bool row_fold_run(struct row_fold *fold, const struct fold_rule *rule, uint64_t weight,
                  const struct table *table)
{
    const uint64_t bytes = row_bytes(table);
    bool is_in_range = true;
    memset(fold->buckets, 0, sizeof *fold->buckets << fold->bucket_bits);
    for (uint32_t k = 0; k < fold->n_contributions && bytes > 0; k++)
        list_touches(fold, k, table->width);
    for (uint32_t i = 0; i < fold->n_touches; i++) {
        const struct touch *touch = &fold->touches[i];
        unsigned char *row = table->data + touch->id * bytes;
        if (i + AHEAD_ROWS < fold->n_touches)
            prefetch_row(table->data + touch[AHEAD_ROWS].id * bytes, bytes);
        if (touch->is_first && !fold_row(fold, touch, rule, weight, table->width, row))
            is_in_range &= !seeds_saturate(table->dtype, row, table->width);
    }
    return is_in_range;
}
