/* The policy EXACT for floats. Its result is the exact real sum, correctly rounded. The result
 * therefore depends only on the set of contributions, and not on their order, or on batches,
 * threads, instruction sets or retries.
 *
 * Adding. The sums of a block are kept in one of three forms, or *tiers*, and are always exact.
 * Gradients of similar size stay in tier 0, which costs little more than plain additions.
 *
 *   tier 0   hi         one double          as long as every addition to hi was exact
 *   tier 1   hi + lo    two doubles         lo collects the exact rounding errors of hi
 *   tier 2   integer    320 bits or more    holds any sum of finite values (wide.h)
 *
 * 1. A kernel adds up to eight contributions to a copy of a block's sums, and detects whether any
 *    addition was inexact.
 * 2. If all additions were exact, the copy replaces the block's sums.
 * 3. Otherwise, the block is converted to the next tier, and step 1 is repeated. If there is no
 *    memory for that tier, the block stays unchanged, and the caller must keep the tensors.
 *
 * Reading. What the direct sum (direct.h) does not cover is added and rounded once, by the fastest
 * of three methods that is exact:
 *
 *   one pass   adds in registers. It requires that there is no accumulator, and at most eight
 *              tensors of the node's dtype, whose weights are 1 or cancel in a mean
 *   scratch    adds the accumulator and the other tensors in a buffer that fits the L1 cache
 *   wide       adds a chunk again in integers, if it needs tier 2
 *
 * Weights. Multiplying an element by its contribution's weight is exact, because the product of
 * two 24-bit significands fits a double. An f64 is split, and multiplied in two halves.
 *
 * Quantized tensors. An element is a code times a scale, and has at most 31 significant bits. If
 * the scales of a block prove that all additions are exact, the kernel skips the checks. Such a
 * sum is faster than one of f32.
 *
 * Special cases:
 * - If a sum becomes infinite or NaN, hi keeps that value. lo and the integer ignore such values.
 * - f64 begins in tier 1. It needs tier 2 for values of 2^1000 or more, or for more than
 *   TIER1_F64_MAX contributions, because the error of an addition that overflows is unknown.
 * - `out` may be one of the tensors, because a chunk is stored only after its inputs were read.
 * - Each method reads the tensors again, and uses no result of a method that has failed, because
 *   another process may be writing to the tensors. */

#include <float.h>
#include <limits.h>
#include <math.h>
#include <string.h>

#include "fold/kernels.h"
#include "fold/policy.h"
#include "fold/wide.h"

/* accumulator.state holds `hi` of all elements; for f64, `lo` of all elements follows. */
static unsigned float_state_bytes(enum dtype node)
{
    return node == DTYPE_F64 ? 2 * sizeof(double) : sizeof(double);
}

static double *state_hi(const struct accumulator *acc, uint64_t element)
{
    return (double *)acc->state + element;
}

/* The low parts of sums that need two doubles, from `offset` on. Except for f64, in block.extra. */
static double *state_lo(const struct accumulator *acc, uint64_t block, unsigned offset)
{
    if (acc->rule.dtype == DTYPE_F64)
        return state_hi(acc, acc->padded + block * FOLD_BLOCK + offset);
    return (double *)acc->blocks[block].extra + offset;
}

/* The integers of a block with wide-integer sums, from an element of the block on. */
static uint64_t *state_words(const struct accumulator *acc, uint64_t block, unsigned offset)
{
    size_t words = wide_format(acc->rule.dtype).words;
    return (uint64_t *)acc->blocks[block].extra + offset * words;
}

/* -- Adding ------------------------------------------------------------------------------------ */

static uint32_t tier_bytes(const struct accumulator *acc, uint64_t block, unsigned tier)
{
    unsigned n = block_elements(acc->elements, block);
    if (tier == 2)
        return n * wide_format(acc->rule.dtype).words * (uint32_t)sizeof(uint64_t);
    return (n + CHUNK - 1) / CHUNK * CHUNK * (uint32_t)sizeof(double);
}

/* Moves hi and lo into the integers. */
static void move_to_words(struct accumulator *acc, uint64_t block, uint64_t *words)
{
    struct wide_format format = wide_format(acc->rule.dtype);
    double *hi = state_hi(acc, block * FOLD_BLOCK);
    const double *lo = state_lo(acc, block, 0);
    for (unsigned i = 0; i < block_elements(acc->elements, block); i++) {
        if (!isfinite(hi[i]))
            continue;
        wide_add(words + (size_t)i * format.words, format, hi[i]);
        wide_add(words + (size_t)i * format.words, format, lo[i]);
        hi[i] = 0;
    }
}

/* Moves a block to the next tier. Returns false when memory is lacking. */
static bool block_promote(struct accumulator *acc, uint64_t block)
{
    struct block *b = &acc->blocks[block];
    unsigned tier = b->tier + 1U;
    uint32_t bytes = tier_bytes(acc, block, tier);
    void *extra = budget_take(acc->budget, bytes);
    if (extra == NULL)
        return false;
    if (tier == 2)
        move_to_words(acc, block, extra);
    budget_give(acc->budget, b->extra, b->extra_bytes);
    b->extra = extra;
    b->extra_bytes = bytes;
    b->tier = (uint8_t)tier;
    return true;
}

/* The same contributions to both spans of a block. */
struct block_group {
    struct block_span spans[2];
    struct group groups[2];
    unsigned count; /* number of spans */
};

/* This and add_tier1() return false, with the state unchanged, if an addition would be inexact. */
static bool add_tier0(struct accumulator *acc, const struct block_group *g)
{
    double sums[FOLD_BLOCK];
    for (unsigned i = 0; i < g->count; i++) {
        const struct group *group = &g->groups[i];
        unsigned n = span_padded(g->spans[i]);
        double *out = sums + g->spans[i].first % FOLD_BLOCK;
        const double *hi = state_hi(acc, g->spans[i].first);
        if (kernels_chosen()->of[group->dtype].add(hi, out, group, 0, n) < n)
            return false;
    }
    for (unsigned i = 0; i < g->count; i++)
        memcpy(state_hi(acc, g->spans[i].first), sums + g->spans[i].first % FOLD_BLOCK,
               span_padded(g->spans[i]) * sizeof *sums);
    return true;
}

static bool add_tier1(struct accumulator *acc, uint64_t block, const struct block_group *g)
{
    double hi[FOLD_BLOCK];
    double lo[FOLD_BLOCK];
    if (acc->rule.dtype == DTYPE_F64 &&
        acc->blocks[block].held + g->groups[0].count > TIER1_F64_MAX)
        return false;
    for (unsigned i = 0; i < g->count; i++) {
        const struct group *group = &g->groups[i];
        unsigned n = span_padded(g->spans[i]);
        unsigned at = g->spans[i].first % FOLD_BLOCK;
        const double *const in[2] = {state_hi(acc, g->spans[i].first), state_lo(acc, block, at)};
        double *const out[2] = {hi + at, lo + at};
        if (kernels_chosen()->of[group->dtype].add_pair(in, out, group, 0, n) < n)
            return false;
    }
    for (unsigned i = 0; i < g->count; i++) {
        unsigned at = g->spans[i].first % FOLD_BLOCK;
        size_t bytes = span_padded(g->spans[i]) * sizeof *hi;
        memcpy(state_hi(acc, g->spans[i].first), hi + at, bytes);
        memcpy(state_lo(acc, block, at), lo + at, bytes);
    }
    return true;
}

/* The chunk that begins at element `at` of the span. */
static struct block_span span_chunk(struct block_span span, unsigned at)
{
    span.first += at;
    span.n = span.n - at < CHUNK ? span.n - at : CHUNK;
    return span;
}

static void add_tier2(struct accumulator *acc, uint64_t block, struct block_span span,
                      const struct terms *terms, uint64_t end)
{
    for (unsigned at = 0; at < span.n; at += CHUNK) {
        struct block_span part = span_chunk(span, at);
        wide_add_terms(state_words(acc, block, part.first % FOLD_BLOCK), state_hi(acc, part.first),
                       wide_format(acc->rule.dtype), terms, acc->blocks[block].held, end, part);
    }
}

static bool add_floats(struct accumulator *acc, uint64_t block, const struct terms *terms,
                       uint64_t end)
{
    struct block *b = &acc->blocks[block];
    struct block_group g;
    if (acc->rule.dtype == DTYPE_F64 && b->tier == 0)
        b->tier = 1;
    g.count = block_spans(acc->elements, block, g.spans);
    while (b->held < end && b->tier < 2) {
        uint64_t next = end;
        for (unsigned i = 0; i < g.count; i++)
            next = group_take(&g.groups[i], terms, b->held, end, g.spans[i]);
        if (b->tier == 0 ? add_tier0(acc, &g) : add_tier1(acc, block, &g))
            b->held = next;
        else if (!block_promote(acc, block))
            return false;
    }
    if (b->held >= end)
        return true;
    for (unsigned i = 0; i < g.count; i++)
        add_tier2(acc, block, g.spans[i], terms, end);
    b->held = end;
    return true;
}

/* -- Reading ----------------------------------------------------------------------------------- */

static unsigned char *out_at(const struct readout *r, void *out, unsigned element)
{
    return (unsigned char *)out + element * dtype_size(r->rule->dtype);
}

/* Adds what the accumulator holds of a chunk to the chunk's integers. */
static void add_state(struct wide_chunk *chunk, const struct accumulator *acc, uint64_t block,
                      struct block_span span)
{
    unsigned at = span.first % FOLD_BLOCK;
    const double *hi = state_hi(acc, span.first);
    uint8_t tier = acc->blocks[block].tier;
    if (tier == 2)
        memcpy(chunk->words, state_words(acc, block, at),
               span.n * chunk->format.words * sizeof *chunk->words);
    for (unsigned i = 0; i < span.n; i++)
        wide_chunk_add(chunk, i, hi[i]);
    for (unsigned i = 0; i < span.n && tier == 1; i++)
        if (isfinite(hi[i]))
            wide_chunk_add(chunk, i, state_lo(acc, block, at)[i]);
}

/* Reads the chunk that begins at element `at` of the span, in integers. */
static void read_wide(const struct readout *r, uint64_t block, struct block_span span, unsigned at,
                      void *out)
{
    double values[CHUNK];
    struct block_span part = span_chunk(span, at);
    uint64_t held = readout_held(r, block);
    uint64_t divisor = r->divisor;
    if (r->rule->dtype != DTYPE_F64 && held == 0 && r->n <= PLANE_ADDS_MAX &&
        divisor <= DIVISOR_MAX) {
        wide_sum_few(r->terms, r->n, part, values);
    } else {
        struct wide_chunk chunk;
        wide_chunk_init(&chunk, r->rule->dtype);
        if (r->acc != NULL)
            add_state(&chunk, r->acc, block, part);
        wide_add_terms(chunk.words, chunk.special, chunk.format, r->terms, held, r->n, part);
        wide_chunk_round(&chunk, part.n, divisor, values);
        divisor = 1;
    }
    kernels_chosen()->of[r->rule->dtype].finish(values, NULL, out_at(r, out, at), CHUNK, divisor);
}

/* Divides the sum of the group's elements, without their weights, by `divisor`. */
static void read_one_pass(const struct readout *r, uint64_t block, struct block_span span,
                          const struct group *g, uint64_t divisor, void *out)
{
    const struct float_kernels *kernels = &kernels_chosen()->of[r->rule->dtype];
    unsigned n = span_padded(span);
    unsigned at = 0;
    while ((at = (unsigned)kernels->sum(g, out, at, n, divisor)) < n) {
        read_wide(r, block, span, at, out);
        at += CHUNK;
    }
}

/* Sums of codes × scales. Each is a multiple of 2^unit, and none is larger than `limit`. */
struct code_sums {
    int unit;
    double limit;
    bool inexact; /* a sum may be inexact, or other terms were added */
};

/* The exponent field of a double. */
static int exponent_field(uint64_t bits)
{
    return (int)(bits >> 52 & 0x7ff);
}

/* The exponent of the lowest bit of x that is set. x must be a normal number. */
static int lowest_bit(double x)
{
    uint64_t bits;
    memcpy(&bits, &x, sizeof bits);
    return exponent_field(bits) - 1075 + __builtin_ctzll(bits | (uint64_t)1 << 52);
}

/* The exponent of the highest bit of x that is set. x must be a normal number. */
static int highest_bit(double x)
{
    uint64_t bits;
    memcpy(&bits, &x, sizeof bits);
    return exponent_field(bits) - 1023;
}

/* Do the scales show that adding the group to the sums is exact? */
static bool code_sums_are_exact(struct code_sums *s, const struct group *g)
{
    if (s->inexact || !dtype_has_scales(g->dtype)) {
        s->inexact = true;
        return false;
    }
    for (unsigned k = 0; k < g->count; k++) {
        for (unsigned row = 0; row < g->rows; row++) {
            int unit = g->scales[row][k] == 0 ? INT_MAX : lowest_bit(g->scales[row][k]);
            s->unit = unit < s->unit ? unit : s->unit;
            s->limit += (1 << (dtype_code_bits(g->dtype) - 1)) * fabs(g->scales[row][k]);
        }
    }
    /* A double has 53 bits. One is kept free, since the limit itself is rounded. */
    s->inexact = !isfinite(s->limit) || (s->limit > 0 && highest_bit(s->limit) + 2 - s->unit > 53);
    return !s->inexact;
}

/* The sums of a span, as one or two doubles each. */
struct scratch {
    double hi[FOLD_BLOCK];
    double lo[FOLD_BLOCK]; /* only when `pair` is set */
    bool pair;             /* the sums need two doubles */
    uint32_t wide;         /* one bit a chunk: the chunk needs wide integers */
    struct code_sums codes;
};

static void scratch_init(struct scratch *s, const struct readout *r, uint64_t block,
                         struct block_span span)
{
    unsigned n = span_padded(span);
    s->wide = 0;
    s->pair = r->rule->dtype == DTYPE_F64 || (r->acc != NULL && r->acc->blocks[block].tier == 1);
    s->codes = (struct code_sums){.unit = INT_MAX, .inexact = readout_held(r, block) > 0};
    if (s->pair)
        memset(s->lo, 0, n * sizeof *s->lo);
    if (r->acc == NULL) {
        memset(s->hi, 0, n * sizeof *s->hi);
        return;
    }
    memcpy(s->hi, state_hi(r->acc, span.first), n * sizeof *s->hi);
    if (s->pair)
        memcpy(s->lo, state_lo(r->acc, block, span.first % FOLD_BLOCK), n * sizeof *s->lo);
}

static void scratch_add(struct scratch *s, const struct group *g, unsigned n)
{
    const struct float_kernels *kernels = &kernels_chosen()->of[g->dtype];
    double *const pair[2] = {s->hi, s->lo};
    size_t at = 0;
    if (code_sums_are_exact(&s->codes, g)) {
        kernels->add_codes(s->hi, g, n);
        return;
    }
    if (!s->pair) {
        at = kernels->add(s->hi, s->hi, g, 0, n);
        s->pair = at < n;
        if (s->pair)
            memset(s->lo, 0, n * sizeof *s->lo);
    }
    while (at < n) {
        at = kernels->add_pair((const double *const *)pair, pair, g, at, n);
        if (at < n) {
            s->wide |= (uint32_t)1 << at / CHUNK;
            at += CHUNK;
        }
    }
}

static void scratch_read(const struct scratch *s, const struct readout *r, uint64_t block,
                         struct block_span span, void *out)
{
    const struct float_kernels *kernels = &kernels_chosen()->of[r->rule->dtype];
    for (unsigned at = 0; at < span.n; at += CHUNK) {
        if ((s->wide >> at / CHUNK & 1) != 0)
            read_wide(r, block, span, at, out);
        else
            kernels->finish(s->hi + at, s->pair ? s->lo + at : NULL, out_at(r, out, at), CHUNK,
                            r->divisor);
    }
}

/* Is a readout beyond what two doubles can add or divide exactly? */
static bool needs_wide(const struct readout *r, uint64_t block)
{
    if (r->acc != NULL && r->acc->blocks[block].tier == 2)
        return true;
    if (r->rule->dtype == DTYPE_F64)
        return r->n > TIER1_F64_MAX;
    return r->divisor > DIVISOR_MAX;
}

/* Takes the contributions from *next on, as many as fit. After the last one, the group is empty. */
static void next_group(const struct readout *r, struct block_span span, uint64_t *next,
                       struct group *g)
{
    g->count = 0;
    if (*next < r->n)
        *next = group_take(g, r->terms, *next, r->n, span);
}

/* Is the result a mean in which all contributions have one weight, as when all machines have
 * equally many ranks? The group has all contributions, and no scales. */
static bool weights_cancel(const struct readout *r, const struct group *g)
{
    for (unsigned k = 0; k < g->count; k++)
        if (g->scales[0][k] * g->count != (double)r->divisor)
            return false;
    return true;
}

/* The group has all contributions. Returns false if no kernel can sum them in one pass. */
static bool read_whole_group(const struct readout *r, uint64_t block, struct block_span span,
                             const struct group *g, void *out)
{
    struct code_sums codes = {.unit = INT_MAX};
    if (g->dtype == r->rule->dtype && !g->scaled)
        read_one_pass(r, block, span, g, r->divisor, out);
    else if (g->dtype == r->rule->dtype && weights_cancel(r, g))
        read_one_pass(r, block, span, g, g->count, out);
    else if (r->rule->dtype == DTYPE_F32 && r->divisor == 1 && code_sums_are_exact(&codes, g))
        kernels_chosen()->of[g->dtype].sum_codes(g, out, span_padded(span));
    else
        return false;
    return true;
}

/* Chooses one of the three ways of reading that the head of this file describes. */
static bool read_floats(const struct readout *r, uint64_t block, struct block_span span, void *out)
{
    if (needs_wide(r, block)) {
        for (unsigned at = 0; at < span.n; at += CHUNK)
            read_wide(r, block, span, at, out);
        return true;
    }
    struct group g;
    struct scratch s;
    uint64_t next = readout_held(r, block);
    next_group(r, span, &next, &g);
    if (readout_held(r, block) == 0 && next == r->n && read_whole_group(r, block, span, &g, out))
        return true;
    scratch_init(&s, r, block, span);
    for (; g.count > 0; next_group(r, span, &next, &g))
        scratch_add(&s, &g, span_padded(span));
    scratch_read(&s, r, block, span, out);
    return true;
}

/* -- Partial sums ---------------------------------------------------------------------------------
 *
 * A term is the leading bits of each sum. Subtracting it is exact, and leaves the following bits. */

/* Makes hi the sum of hi and lo, rounded, and lo the rest (Knuth's TwoSum). */
static void normalize_pair(double *hi, double *lo)
{
    const double sum = *hi + *lo, from_lo = sum - *hi;
    *lo = (*hi - (sum - from_lo)) + (*lo - from_lo);
    *hi = sum;
}

/* The sum of element i of a block, divided by 2^shift and rounded to a double. */
static double leading_bits(const struct accumulator *acc, uint64_t block, unsigned i, int shift)
{
    const double hi = *state_hi(acc, block * FOLD_BLOCK + i);
    struct wide_format format = wide_format(acc->rule.dtype);
    format.unit -= shift;
    if (acc->blocks[block].tier == 2)
        return wide_value(state_words(acc, block, i), format);
    return (acc->blocks[block].tier == 1 ? hi + *state_lo(acc, block, i) : hi) /
           (double)(UINT64_C(1) << shift);
}

static bool element_is_large(const struct accumulator *acc, uint64_t block, unsigned i)
{
    return isfinite(*state_hi(acc, block * FOLD_BLOCK + i)) &&
           fabs(leading_bits(acc, block, i, 0)) >
               (acc->rule.dtype == DTYPE_F64 ? DBL_MAX : FLT_MAX);
}

/* Does an element of a block of one-double sums have an exponent of at least that of FLT_MAX? Integer
 * operations let the compiler use vectors. */
static bool may_be_large(const double *hi, unsigned n)
{
    uint64_t any = 0;
    for (unsigned i = 0; i < n; i++) {
        uint64_t bits;
        memcpy(&bits, &hi[i], sizeof bits);
        any |= (bits << 1 >> 53) + (2048 - 1023 - (FLT_MAX_EXP - 1));
    }
    return (any & 2048) != 0;
}

static bool floats_are_large(const struct accumulator *acc, uint64_t block)
{
    const unsigned n = block_elements(acc->elements, block);
    if (acc->blocks[block].tier == 0 && !may_be_large(state_hi(acc, block * FOLD_BLOCK), n))
        return false;
    for (unsigned i = 0; i < n; i++)
        if (element_is_large(acc, block, i))
            return true;
    return false;
}

/* The usual case of take_floats(): finite one-double sums, and a term of f32 that is not high. */
static bool take_tier0(double *restrict hi, float *restrict term, unsigned n)
{
    uint64_t any = 0;
    for (unsigned i = 0; i < n; i++) {
        uint64_t bits;
        term[i] = (float)hi[i];
        hi[i] -= term[i];
        memcpy(&bits, &hi[i], sizeof bits);
        any |= bits;
    }
    return any << 1 != 0;
}

/* Subtracts the next term from one element, and returns the term. */
static double take_element(struct accumulator *acc, uint64_t block, unsigned i, bool is_high)
{
    const uint8_t tier = acc->blocks[block].tier;
    struct wide_format format = wide_format(acc->rule.dtype);
    double *hi = state_hi(acc, block * FOLD_BLOCK + i);
    double term = *hi;
    if (is_high && !element_is_large(acc, block, i))
        return 0;
    if (!isfinite(term)) { /* a NaN or an infinity overrides the finite contributions */
        *hi = 0;
        if (tier == 1)
            *state_lo(acc, block, i) = 0;
        if (tier == 2)
            memset(state_words(acc, block, i), 0, format.words * sizeof(uint64_t));
        return isnan(term) ? NAN : term; /* which of two NaNs a sum keeps depends on the kernel */
    }
    const int shift = is_high ? __builtin_ctzll(FOLD_HIGH_FACTOR) : 0;
    term = leading_bits(acc, block, i, shift);
    if (acc->rule.dtype != DTYPE_F64)
        term = (float)term;
    format.unit -= shift;
    if (tier == 1)
        normalize_pair(hi, state_lo(acc, block, i));
    if (tier == 2)
        wide_add(state_words(acc, block, i), format, -term);
    else
        *hi -= term * (double)(UINT64_C(1) << shift);
    return term;
}

static bool take_floats(struct accumulator *acc, uint64_t block, bool is_high, void *term)
{
    const uint64_t first = block * FOLD_BLOCK;
    const unsigned n = block_elements(acc->elements, block);
    const bool is_f64 = acc->rule.dtype == DTYPE_F64;
    if (acc->blocks[block].tier == 0 && !is_f64 && !is_high &&
        !may_be_large(state_hi(acc, first), n))
        return take_tier0(state_hi(acc, first), (float *)term + first, n);
    bool has_rest = false;
    for (unsigned i = 0; i < n; i++) {
        const double taken = take_element(acc, block, i, is_high);
        if (is_f64)
            ((double *)term)[first + i] = taken;
        else
            ((float *)term)[first + i] = (float)taken;
        has_rest =
            has_rest || *state_hi(acc, first + i) != 0 || leading_bits(acc, block, i, 0) != 0;
    }
    return has_rest;
}

const struct policy policy_exact_floats = {.state_bytes = float_state_bytes,
                                           .add = add_floats,
                                           .read = read_floats,
                                           .is_large = floats_are_large,
                                           .take = take_floats};
