/* EXACT for integers: i32 is summed in 64 bits, i64 in 128 bits, so no addition can overflow. A sum
 * that does not fit the node's dtype is reported when it is read. The proved arithmetic is in
 * integers.c.
 *
 * accumulator.state holds the low 64 bits of all elements; for i64, the high 64 bits follow. */

#include <string.h>

#include "fold/integers.h"
#include "fold/policy.h"

static unsigned integer_state_bytes(enum dtype node)
{
    return node == DTYPE_I64 ? 2 * sizeof(int64_t) : sizeof(int64_t);
}

__extension__ typedef __int128 i128;
__extension__ typedef unsigned __int128 u128;

/* Adds contribution `number` × its weight to the sums of a span. high NULL: sums of 64 bits, which
 * have room for a weight of 2^32 in all. */
static void add_weighted(int64_t *low, int64_t *high, const struct terms *terms, uint64_t number,
                         struct block_span span)
{
    const enum dtype dtype = terms->tensors[number - terms->first].dtype;
    const unsigned char *data = term_at(terms, number, span.first);
    const i128 weight = term_weight(terms, number);
    for (unsigned i = 0; i < span.n; i++) {
        u128 sum = (uint64_t)low[i] + (u128)(integer_at(dtype, data, i) * weight);
        if (high != NULL) {
            sum += (u128)(uint64_t)high[i] << 64;
            high[i] = (int64_t)(sum >> 64);
        }
        low[i] = (int64_t)sum;
    }
}

/* Adds the contributions from … end - 1 to the sums of a span. */
static void add_terms(enum dtype node, int64_t *low, int64_t *high, const struct terms *terms,
                      uint64_t from, uint64_t end, struct block_span span)
{
    while (from < end) {
        uint64_t next = from;
        /* Only add_weighted() is defined if a client's partial sums overflow. */
        while (next < end && term_weight(terms, next) == 1 && !terms->are_partial_sums)
            next++;
        if (node == DTYPE_I32)
            sums_add_terms_i32(low, terms, from, next, span.first, span.n);
        else
            sums_add_terms((uint64_t *)low, high, terms, from, next, span.first, span.n);
        if (next < end)
            add_weighted(low, node == DTYPE_I32 ? NULL : high, terms, next++, span);
        from = next;
    }
}

static bool add_integers(struct accumulator *acc, uint64_t block, const struct terms *terms,
                         uint64_t end)
{
    struct block_span all = {.first = block * FOLD_BLOCK,
                             .n = block_elements(acc->elements, block)};
    int64_t *low = (int64_t *)acc->state + all.first;
    int64_t *high = acc->rule.dtype == DTYPE_I64 ? low + acc->padded : NULL;
    add_terms(acc->rule.dtype, low, high, terms, acc->blocks[block].held, end, all);
    acc->blocks[block].held = end;
    return true;
}

static bool round_integers(const struct readout *r, const int64_t *low, const int64_t *high,
                           unsigned n, unsigned char *out)
{
    bool i32 = r->rule->dtype == DTYPE_I32;
    bool in_range = true;
    for (unsigned i = 0; i < n; i++) {
        int64_t x = low[i];
        if (r->divisor > 1)
            x = integer_mean(i32 ? x >> 63 : high[i], (uint64_t)x, r->divisor);
        else
            in_range &= i32 ? sum_fits_i32(x) : sum_fits_i64(high[i], (uint64_t)x);
        int32_t narrow = (int32_t)x;
        if (i32)
            memcpy(out + sizeof narrow * i, &narrow, sizeof narrow);
        else
            memcpy(out + sizeof x * i, &x, sizeof x);
    }
    return in_range;
}

static bool read_integers(const struct readout *r, uint64_t block, struct block_span span,
                          void *out)
{
    int64_t low[FOLD_BLOCK] = {0};
    int64_t high[FOLD_BLOCK] = {0};
    if (r->acc != NULL) {
        const int64_t *state = (const int64_t *)r->acc->state + span.first;
        memcpy(low, state, span.n * sizeof *low);
        if (r->rule->dtype == DTYPE_I64)
            memcpy(high, state + r->acc->padded, span.n * sizeof *high);
    }
    add_terms(r->rule->dtype, low, high, r->terms, readout_held(r, block), r->n, span);
    return round_integers(r, low, high, span.n, out);
}

/* -- Partial sums -- */

static i128 integer_sum(const struct accumulator *acc, uint64_t element)
{
    const int64_t *low = (const int64_t *)acc->state + element;
    return acc->rule.dtype == DTYPE_I32
               ? *low
               : (i128)((u128)(uint64_t)low[acc->padded] << 64 | (uint64_t)*low);
}

static bool integers_are_large(const struct accumulator *acc, uint64_t block)
{
    for (unsigned i = 0; i < block_elements(acc->elements, block); i++) {
        const i128 sum = integer_sum(acc, block * FOLD_BLOCK + i);
        if (sum != (acc->rule.dtype == DTYPE_I32 ? (int32_t)sum : (int64_t)sum))
            return true;
    }
    return false;
}

/* A high term leaves the lowest 32 bits of a sum, as a number with a sign. */
static bool take_integers(struct accumulator *acc, uint64_t block, bool is_high, void *term)
{
    const uint64_t first = block * FOLD_BLOCK;
    int64_t *low = acc->state;
    for (uint64_t i = first; i < first + block_elements(acc->elements, block); i++) {
        const i128 sum = integer_sum(acc, i);
        low[i] = is_high ? (int32_t)sum : 0;
        const int64_t taken = (int64_t)(is_high ? (sum - low[i]) / FOLD_HIGH_FACTOR : sum);
        if (acc->rule.dtype == DTYPE_I32) {
            ((int32_t *)term)[i] = (int32_t)taken;
        } else {
            ((int64_t *)term)[i] = taken;
            low[acc->padded + i] = low[i] < 0 ? -1 : 0;
        }
    }
    return is_high;
}

const struct policy policy_exact_integers = {.state_bytes = integer_state_bytes,
                                             .add = add_integers,
                                             .read = read_integers,
                                             .is_large = integers_are_large,
                                             .take = take_integers};
