#include "trial.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "expect.h"
#include "fold/policy.h"
#include "oracle.h"

static const enum dtype all_dtypes[] = {DTYPE_F32, DTYPE_F64, DTYPE_F16,      DTYPE_BF16,
                                        DTYPE_I32, DTYPE_I64, DTYPE_I8_BLOCK, DTYPE_I4_BLOCK};

static void *must_alloc(size_t bytes)
{
    void *memory = malloc(bytes);
    if (memory == NULL)
        abort();
    return memory;
}

/* Draws sizes around those of chunks and blocks, and limits the work of a trial. */
static void draw_sizes(struct trial *t)
{
    struct random *r = &t->random;
    switch (random_below(r, 6)) {
    case 0:
        t->elements = 1 + random_below(r, 70);
        break;
    case 1:
        t->elements = FOLD_BLOCK - 33 + random_below(r, 67);
        break;
    case 2:
        t->elements = 1 + random_below(r, 4 * FOLD_BLOCK);
        break;
    case 3:
        t->elements = (1 + random_below(r, 3)) * FOLD_BLOCK;
        break;
    default:
        t->elements = 1 + random_below(r, 2 * FOLD_BLOCK);
    }
    if (t->elements < 100 && random_one_in(r, 2))
        t->n = 1 + (unsigned)random_below(r, TRIAL_CONTRIBUTIONS_MAX);
    else if (random_one_in(r, 2))
        t->n = 1 + (unsigned)random_below(r, 9);
    else
        t->n = 1 + (unsigned)random_below(r, 40);
}

static void draw_tensors(struct trial *t)
{
    struct random *r = &t->random;
    bool mixed = random_one_in(r, 3);
    enum dtype coded = random_one_in(r, 2) ? DTYPE_I8_BLOCK : DTYPE_I4_BLOCK;
    bool codes = dtype_widens(coded, t->rule.dtype) && random_one_in(r, 4);
    for (unsigned k = 0; k < t->n; k++) {
        enum dtype from = codes ? coded : t->rule.dtype;
        if (mixed && !codes)
            do
                from = all_dtypes[random_below(r, 8)];
            while (!dtype_widens(from, t->rule.dtype));
        size_t offset = random_below(r, 16);
        t->memory[k] = must_alloc(offset + dtype_array_bytes(from, t->elements));
        t->tensors[k].data = (unsigned char *)t->memory[k] + offset;
        t->tensors[k].dtype = from;
    }
}

/* Half of the trials have weights: small ones, or up to the limits of a push and of a node. */
static void draw_weights(struct trial *t)
{
    struct random *r = &t->random;
    const bool weighted = t->rule.accumulation == ACCUMULATION_EXACT && random_one_in(r, 2);
    const uint64_t limit = UINT32_MAX / t->n;
    uint64_t max = random_one_in(r, 2) ? FOLD_WEIGHT_MAX : (uint64_t)1 << random_below(r, 24);
    if (max > limit)
        max = limit;
    for (unsigned k = 0; k < t->n; k++) {
        uint32_t weight = (uint32_t)(max - random_below(r, random_one_in(r, 4) ? 1 : max));
        t->tensors[k].weight = weighted ? weight : 1;
        t->weight += t->tensors[k].weight;
    }
    t->coverage->weighted += weighted;
}

/* Fills the tensors of one dtype. The exponents of the scales span 0 to 254 binades. Some tensors
 * are the negative of the one before, so that sums cancel. */
static void draw_codes(struct trial *t, enum dtype dtype)
{
    static const unsigned spans[] = {0, 12, 20, 22, 24, 50, 90, 254};
    struct random *r = &t->random;
    const unsigned span = spans[random_below(r, 8)];
    const uint64_t highest = span + random_below(r, 255 - span);
    const bool special = random_one_in(r, 6);
    const uint64_t scales_bytes = dtype_scales_bytes(dtype, t->elements);
    const uint64_t bytes = dtype_array_bytes(dtype, t->elements);
    const unsigned char *before = NULL;
    for (unsigned k = 0; k < t->n; k++) {
        unsigned char *data = (unsigned char *)(uintptr_t)t->tensors[k].data;
        if (t->tensors[k].dtype != dtype)
            continue;
        for (uint64_t i = 0; i < scales_bytes / sizeof(float); i++) {
            uint64_t exponent = highest - random_below(r, span + 1);
            uint64_t bits = exponent << 23 | (random_bits(r) & 0x807fffff);
            if (random_one_in(r, 3))
                bits &= ~(uint64_t)0x7fffff; /* a power of two */
            if (random_one_in(r, 20))
                bits = 0;
            if (special && random_one_in(r, 4))
                bits = 0x7f800000 | (random_one_in(r, 2) ? bits & 0x80000000 : 1);
            bits_store(DTYPE_F32, data, i, bits);
        }
        for (uint64_t i = scales_bytes; i < bytes; i++)
            data[i] = (unsigned char)random_bits(r);
        if (before != NULL && random_one_in(r, 4)) {
            memcpy(data, before, bytes);
            for (uint64_t i = 0; i < scales_bytes / sizeof(float); i++)
                data[i * sizeof(float) + 3] ^= 0x80;
        }
        before = data;
    }
}

/* Fills a trial with one kind of values. Some trials also get a few elements of other kinds, so
 * that single chunks need another tier. */
static void draw_values(struct trial *t)
{
    struct random *r = &t->random;
    enum dtype from[TRIAL_CONTRIBUTIONS_MAX];
    uint64_t bits[TRIAL_CONTRIBUTIONS_MAX];
    enum values kind = (enum values)random_below(r, VALUES_COUNT);
    bool strewn = random_one_in(r, 3);
    for (unsigned k = 0; k < t->n; k++)
        from[k] = dtype_has_scales(t->tensors[k].dtype) ? DTYPE_BF16 : t->tensors[k].dtype;
    for (uint64_t i = 0; i < t->elements; i++) {
        enum values here = kind;
        if (strewn && random_one_in(r, 200))
            here = (enum values)random_below(r, VALUES_COUNT);
        values_fill(r, here, sums_dtype(t->rule.dtype), from, bits, t->n);
        for (unsigned k = 0; k < t->n; k++)
            if (!dtype_has_scales(t->tensors[k].dtype))
                bits_store(from[k], (unsigned char *)(uintptr_t)t->tensors[k].data, i, bits[k]);
    }
    draw_codes(t, DTYPE_I8_BLOCK);
    draw_codes(t, DTYPE_I4_BLOCK);
}

void trial_make(struct trial *t, uint64_t seed, enum dtype node, enum accumulation accumulation,
                struct coverage *coverage)
{
    *t = (struct trial){.seed = seed, .random = random_seeded(seed), .coverage = coverage};
    t->rule.dtype = node;
    t->rule.accumulation = accumulation;
    t->rule.reduction = random_one_in(&t->random, 2) ? REDUCTION_SUM : REDUCTION_MEAN;
    draw_sizes(t);
    draw_tensors(t);
    draw_weights(t);
    draw_values(t);
    t->expected = must_alloc(t->elements * sizeof(uint64_t));
    t->in_range = must_alloc(fold_blocks(t->elements) * sizeof *t->in_range);
    memset(t->in_range, true, fold_blocks(t->elements) * sizeof *t->in_range);
    if (accumulation == ACCUMULATION_EXACT)
        expect_exact(t);
    else
        expect_in_order(t);
    coverage->trials++;
    coverage->sums += t->elements;
}

void trial_free(struct trial *t)
{
    for (unsigned k = 0; k < t->n; k++)
        free(t->memory[k]);
    free(t->expected);
    free(t->in_range);
}

static void shuffle(struct trial *t)
{
    for (unsigned k = t->n; k > 1; k--) {
        unsigned other = (unsigned)random_below(&t->random, k);
        struct tensor tensor = t->tensors[k - 1];
        void *memory = t->memory[k - 1];
        t->tensors[k - 1] = t->tensors[other];
        t->memory[k - 1] = t->memory[other];
        t->tensors[other] = tensor;
        t->memory[other] = memory;
    }
}

static void draw_kernels(struct trial *t)
{
    static const char *const names[KERNELS_MAX] = {"scalar", "avx2", "avx512"};
    for (;;) {
        uint64_t i = random_below(&t->random, KERNELS_MAX);
        if (fold_kernels_choose(names[i]) == NULL)
            continue;
        t->coverage->by_kernels[i]++;
        return;
    }
}

/* Adds contributions in batches to ranges of blocks, until some are left for the read-out or none.
 */
static void accumulate(struct trial *t, struct accumulator *acc, struct budget *budget)
{
    struct random *r = &t->random;
    uint64_t blocks = fold_blocks(t->elements);
    unsigned calls = 1 + (unsigned)random_below(r, 6);
    for (unsigned call = 0; call < calls; call++) {
        uint64_t first = accumulator_floor(acc);
        struct terms terms = {.tensors = t->tensors + first,
                              .count = random_below(r, t->n - first + 1),
                              .first = first};
        uint64_t block = random_below(r, blocks);
        uint64_t count = 1 + random_below(r, blocks - block);
        if (random_one_in(r, 2)) {
            block = 0;
            count = blocks;
        }
        if (accumulator_add(acc, &terms, block, count))
            continue;
        t->coverage->refused++;
        if (random_one_in(r, 3)) {
            budget->bytes_max = UINT64_MAX;
            if (!accumulator_add(acc, &terms, block, count))
                abort();
        }
    }
    for (uint64_t b = 0; b < blocks; b++)
        t->coverage->tiers[acc->blocks[b].tier]++;
}

static struct accumulator *draw_accumulator(struct trial *t, struct budget *budget)
{
    struct random *r = &t->random;
    budget_init(budget, UINT64_MAX);
    struct accumulator *acc = accumulator_new(&t->rule, t->elements, budget);
    if (acc == NULL)
        abort();
    if (random_one_in(r, 2))
        budget->bytes_max = budget->bytes_used + random_below(r, 80 * t->elements);
    accumulate(t, acc, budget);
    return acc;
}

static bool wrong_element(const struct trial *t, const unsigned char *out, uint64_t i,
                          const struct terms *terms)
{
    enum dtype dtype = t->rule.dtype;
    fprintf(stderr,
            "seed %" PRIu64 ": %s %s element %" PRIu64 " of %" PRIu64 ": %016" PRIx64
            ", expected %016" PRIx64 "; %u contributions, %" PRIu64 " in the accumulator\n",
            t->seed, dtype_name(dtype), t->rule.reduction == REDUCTION_MEAN ? "mean" : "sum", i,
            t->elements, bits_load(dtype, out, i), bits_load(dtype, t->expected, i), t->n,
            terms->first);
    for (unsigned k = 0; k < t->n && k < 12; k++)
        fprintf(stderr, "  %s %016" PRIx64 " × %" PRIu64 "\n", dtype_name(t->tensors[k].dtype),
                bits_load(t->tensors[k].dtype, t->tensors[k].data, i), t->tensors[k].weight);
    return false;
}

static bool compare(struct trial *t, const unsigned char *out, const struct terms *terms)
{
    size_t size = dtype_size(t->rule.dtype);
    uint64_t scales_bytes = dtype_scales_bytes(t->rule.dtype, t->elements);
    if (memcmp(out, t->expected, scales_bytes) != 0) {
        fprintf(stderr, "seed %" PRIu64 ": a scale is wrong\n", t->seed);
        t->coverage->wrong++;
        return false;
    }
    for (uint64_t i = scales_bytes; i < scales_bytes + dtype_items(t->rule.dtype, t->elements);
         i++) {
        if (!t->in_range[(i - scales_bytes) / FOLD_BLOCK])
            continue;
        if (memcmp(out + i * size, t->expected + i * size, size) != 0) {
            t->coverage->wrong++;
            return wrong_element(t, out, i, terms);
        }
        t->coverage->checked++;
    }
    return true;
}

/* Reads random ranges of blocks. Returns false if a range error is missing or wrong. */
static bool read_ranges(struct trial *t, const struct accumulator *acc, const struct terms *terms,
                        unsigned char *out)
{
    uint64_t blocks = fold_blocks(t->elements);
    for (uint64_t block = 0; block < blocks;) {
        uint64_t count = 1 + random_below(&t->random, blocks - block);
        bool expected = true;
        for (uint64_t b = block; b < block + count; b++)
            expected &= t->in_range[b];
        if (fold_read(&t->rule, acc, terms, t->n, t->elements, out, block, count) != expected) {
            fprintf(stderr, "seed %" PRIu64 ": in range: expected %d\n", t->seed, expected);
            t->coverage->wrong++;
            return false;
        }
        block += count;
    }
    return true;
}

enum {
    GUARD = 40,
    GUARD_BYTE = 0xa5
};

static bool guards_hold(const struct trial *t, const unsigned char *memory, size_t before,
                        size_t bytes)
{
    for (size_t i = 0; i < before; i++)
        if (memory[i] != GUARD_BYTE || memory[before + bytes + i] != GUARD_BYTE) {
            fprintf(stderr, "seed %" PRIu64 ": written beside the output\n", t->seed);
            return false;
        }
    return true;
}

static bool read_and_compare(struct trial *t, const struct accumulator *acc)
{
    struct random *r = &t->random;
    size_t bytes = dtype_array_bytes(t->rule.dtype, t->elements);
    uint64_t first = acc == NULL ? 0 : accumulator_floor(acc);
    struct terms terms = {
        .tensors = t->tensors + first, .count = t->n - first, .first = first, .weight = t->weight};
    size_t before = GUARD + random_below(r, 16);
    unsigned char *memory = must_alloc(bytes + 2 * before);
    unsigned char *out = memory + before;
    memset(memory, GUARD_BYTE, bytes + 2 * before);
    unsigned over = (unsigned)random_below(r, 2 * t->n);
    const void *overwritten = NULL;
    if (over < t->n && t->tensors[over].dtype == t->rule.dtype) {
        memcpy(out, t->tensors[over].data, bytes);
        overwritten = t->tensors[over].data;
        t->tensors[over].data = out;
        t->coverage->overlapped++;
    }
    bool right = read_ranges(t, acc, &terms, out);
    if (overwritten != NULL)
        t->tensors[over].data = overwritten;
    right = right && compare(t, out, &terms) && guards_hold(t, memory, before, bytes);
    free(memory);
    return right;
}

bool trial_check(struct trial *t)
{
    struct budget budget;
    struct accumulator *acc = NULL;
    draw_kernels(t);
    if (t->rule.accumulation == ACCUMULATION_EXACT)
        shuffle(t);
    if (!random_one_in(&t->random, 3))
        acc = draw_accumulator(t, &budget);
    bool right = read_and_compare(t, acc);
    accumulator_free(acc);
    if (acc != NULL && budget.bytes_used != 0) {
        fprintf(stderr, "seed %" PRIu64 ": budget not given back\n", t->seed);
        right = false;
    }
    return right;
}
