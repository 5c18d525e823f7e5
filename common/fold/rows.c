/* A fold groups the rows of all contributions by their id, with a hash table. Each group is then an
 * ordinary fold of one row. */
#include "fold/rows.h"

#include <float.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "fold/kernels.h"
#include "fold/seeds.h"

enum {
    AHEAD_ROWS = 16, /* rows lie far apart, so they are fetched before they are needed */
    LOADED_ROWS = 64,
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
    void *gradient;       /* of one row */
    uint32_t *buckets;    /* 1 + the index of an id's first touch; 0: empty */
};

static_assert(sizeof(struct touch) + sizeof(struct tensor) + 4 * sizeof(uint32_t) +
                  sizeof(uint64_t) <=
              ROW_FOLD_BYTES);

static uint64_t element_bytes(const struct table *table)
{
    return dtype_bytes(table->dtype);
}

static uint64_t row_bytes(const struct table *table)
{
    return table->width * element_bytes(table);
}

static void prefetch_row(const unsigned char *row, uint64_t bytes)
{
    const uintptr_t end = (uintptr_t)row + (bytes < AHEAD_BYTES ? bytes : AHEAD_BYTES);
    for (uintptr_t line = (uintptr_t)row / LINE_BYTES * LINE_BYTES; line < end; line += LINE_BYTES)
        __builtin_prefetch((const void *)line);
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
        if (i + AHEAD_ROWS < n && id_at(ids, i + AHEAD_ROWS) != NO_ROW)
            prefetch_row(table->data + id_at(ids, i + AHEAD_ROWS) * bytes, bytes);
        if (id_at(ids, i) != NO_ROW)
            memcpy(to + i * bytes, table->data + id_at(ids, i) * bytes, bytes);
    }
}

/* -- Folding -- */

struct row_fold *row_fold_new(size_t contributions, uint64_t rows, uint64_t width, uint64_t seed)
{
    const unsigned bucket_bits = 65 - (unsigned)__builtin_clzll(rows | 1); /* at most half full */
    const size_t terms = rows + seeds_max(UINT32_MAX);
    const size_t gradient_bytes = rows == 0 ? 0 : width * sizeof(double);
    struct row_fold *fold = malloc(sizeof *fold + contributions * sizeof *fold->contributions +
                                   rows * sizeof *fold->touches + terms * sizeof *fold->terms +
                                   gradient_bytes + (sizeof *fold->buckets << bucket_bits));
    if (fold == NULL)
        return NULL;
    *fold = (struct row_fold){.seed = seed, .bucket_bits = bucket_bits};
    fold->contributions = (void *)(fold + 1);
    fold->touches = (void *)(fold->contributions + contributions);
    fold->terms = (void *)(fold->touches + rows);
    fold->gradient = fold->terms + terms;
    fold->buckets = (void *)((unsigned char *)fold->gradient + gradient_bytes);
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

/* The values for one row. */
struct row_sum {
    const struct touch *first;
    const struct fold_rule *rule;
    uint64_t divisor;
    uint64_t width;
};

static const struct touch *next_touch(const struct row_fold *fold, const struct touch *touch)
{
    return touch->next == 0 ? nullptr : &fold->touches[touch->next - 1];
}

static const struct tensor *tensor_of(const struct row_fold *fold, const struct touch *touch)
{
    return &fold->contributions[touch->contribution].values;
}

/* Is the result simply the one row of f32 that was pushed? */
static bool is_alone(const struct row_fold *fold, const struct row_sum *sum)
{
    const struct tensor *tensor = tensor_of(fold, sum->first);
    return sum->first->next == 0 && tensor->weight == sum->divisor && tensor->dtype == DTYPE_F32 &&
           sum->rule->dtype == DTYPE_F32;
}

/* The usual case of sum_row(), without the fixed costs of a fold: doubles hold the sums exactly.
 * Returns false, and has written nothing, in other cases. */
static bool sum_in_doubles(const struct row_fold *fold, const struct row_sum *sum, bool adds,
                           void *out)
{
    const struct kernels *kernels = kernels_chosen();
    if (sum->rule->dtype != DTYPE_F32 || sum->width > FOLD_BLOCK || sum->divisor > DIVISOR_MAX)
        return false;
    const size_t padded = (sum->width + CHUNK - 1) / CHUNK * CHUNK;
    double sums[FOLD_BLOCK];
    memset(sums, 0, padded * sizeof *sums);
    if (adds && !kernels->add_row(sums, out, (double)sum->divisor, sum->width))
        return false;
    for (const struct touch *touch = sum->first; touch != nullptr;
         touch = next_touch(fold, touch)) {
        const struct tensor *tensor = tensor_of(fold, touch);
        if (tensor->dtype != DTYPE_F32 ||
            !kernels->add_row(sums, touch->values, (double)tensor->weight, sum->width))
            return false;
    }
    float rounded[FOLD_BLOCK];
    kernels->of[DTYPE_F32].finish(sums, nullptr, rounded, padded, sum->divisor);
    memcpy(out, rounded, sum->width * sizeof *rounded);
    return true;
}

/* Writes the sum or mean to `out`, or adds it. The result may have infinities. */
static void sum_row(struct row_fold *fold, const struct row_sum *sum, bool adds, void *out)
{
    if (sum_in_doubles(fold, sum, adds, out))
        return;
    size_t n = adds ? seeds_write(sum->rule, out, sum->divisor, fold->terms) : 0;
    for (const struct touch *touch = sum->first; touch != nullptr;
         touch = next_touch(fold, touch)) {
        fold->terms[n] = *tensor_of(fold, touch);
        fold->terms[n++].data = touch->values;
    }
    const struct terms terms = {
        .tensors = fold->terms, .count = n, .weight = sum->divisor, .are_partial_sums = true};
    must(fold_read(sum->rule, nullptr, &terms, n, sum->width, out, 0, fold_blocks(sum->width)));
}

static bool add_to_row(struct row_fold *fold, const struct row_sum *sum, void *row)
{
    if (!is_alone(fold, sum))
        sum_row(fold, sum, true, row);
    else if (add_floats(row, sum->first->values, sum->width))
        return true;
    return !seeds_saturate(sum->rule->dtype, row, sum->width);
}

static bool replace_row(struct row_fold *fold, struct row_sum sum, void *row)
{
    sum.divisor = 0;
    for (const struct touch *touch = sum.first; touch != nullptr; touch = next_touch(fold, touch))
        sum.divisor += tensor_of(fold, touch)->weight;
    if (sum.divisor > UINT32_MAX)
        return false;
    sum_row(fold, &sum, false, row);
    return true;
}

static struct updated row_at(const struct table *table, uint64_t id)
{
    const uint64_t state_bytes = table->state_width * element_bytes(table);
    struct updated row = {.weights = table->data + id * row_bytes(table), .n = table->width};
    for (size_t k = 0; k < 2 && table->states[k] != nullptr; k++)
        row.states[k] = table->states[k] + id * state_bytes;
    return row;
}

static bool fold_row(struct row_fold *fold, const struct row_sum *sum,
                     const struct formula *formula, const struct updated *row)
{
    if (formula->optimizer->kind == OPTIMIZER_REPLACE)
        return replace_row(fold, *sum, row->weights);
    if (!optimizer_takes_gradients(formula->optimizer->kind))
        return add_to_row(fold, sum, row->weights);
    if (is_alone(fold, sum))
        return formula_apply(formula, sum->first->values, row);
    sum_row(fold, sum, false, fold->gradient);
    return formula_apply(formula, fold->gradient, row);
}

static void load_row(const volatile unsigned char *row, uint64_t bytes)
{
    for (uint64_t at = 0; at < bytes && at < AHEAD_BYTES; at += LINE_BYTES)
        (void)row[at];
}

/* Brings the next rows and their states to the cache. A CPU overlaps only those misses that follow
 * each other closely, and it drops prefetches in such a burst. */
static void load_rows(const struct row_fold *fold, const struct table *table, uint32_t first)
{
    const uint32_t left = fold->n_touches - first;
    const struct touch *end = fold->touches + first + (left < LOADED_ROWS ? left : LOADED_ROWS);
    const uint64_t bytes = row_bytes(table),
                   state_bytes = table->state_width * element_bytes(table);
    for (const struct touch *touch = fold->touches + first; touch < end; touch++)
        load_row(table->data + touch->id * bytes, bytes);
    for (size_t k = 0; k < 2 && table->states[k] != nullptr; k++)
        for (const struct touch *touch = fold->touches + first; touch < end; touch++)
            load_row(table->states[k] + touch->id * state_bytes, state_bytes);
}

bool row_fold_run(struct row_fold *fold, const struct fold_rule *rule, uint64_t weight,
                  const struct formula *formula, const struct table *table)
{
    struct row_sum sum = {.rule = rule,
                          .divisor = rule->reduction == REDUCTION_MEAN ? weight : 1,
                          .width = table->width};
    bool is_in_range = true;
    memset(fold->buckets, 0, sizeof *fold->buckets << fold->bucket_bits);
    for (uint32_t k = 0; k < fold->n_contributions && table->width > 0; k++)
        list_touches(fold, k, table->width);
    for (uint32_t i = 0; i < fold->n_touches; i++) {
        sum.first = &fold->touches[i];
        if (i % LOADED_ROWS == 0)
            load_rows(fold, table, i);
        if (!sum.first->is_first)
            continue;
        const struct updated row = row_at(table, sum.first->id);
        is_in_range &= fold_row(fold, &sum, formula, &row);
    }
    return is_in_range;
}
