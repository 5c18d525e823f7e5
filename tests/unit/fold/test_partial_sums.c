/* Tests exact_floats.c, exact_integers.c. */
/* The mean of the terms of partial sums has the bits of the mean of the contributions.
 *
 * A trial cuts its contributions into shares, as the workers of an elastic job do, and folds their
 * terms as the server does. GMP gives the expected bits. */

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "cmocka_all.h"
#include "fold/fold.h"
#include "oracle.h"
#include "values.h"

enum {
    CONTRIBUTIONS_MAX = 256, /* with the largest weights, they reach UINT32_MAX */
    TERMS_MAX = CONTRIBUTIONS_MAX * FOLD_TERMS_MAX,
    TRIALS = 600
};

struct split_trial {
    uint64_t seed;
    struct random random;
    struct fold_rule rule;
    struct budget budget;
    uint64_t elements;
    unsigned n;
    uint64_t weight;
    struct tensor raw[CONTRIBUTIONS_MAX];
    struct tensor terms[TERMS_MAX];
    size_t n_terms;
    void *owned[CONTRIBUTIONS_MAX + TERMS_MAX + 3];
    size_t n_owned;
    unsigned n_high_components; /* of all trials */
};

static void *new_tensor(struct split_trial *t, enum dtype dtype)
{
    void *data = malloc(dtype_array_bytes(dtype, t->elements));
    assert_non_null(data);
    return t->owned[t->n_owned++] = data;
}

static void choose_weights(struct split_trial *t)
{
    struct random *r = &t->random;
    const bool is_heaviest = random_one_in(r, 12);
    const uint64_t limits[] = {1, 1, 7, 4096, FOLD_WEIGHT_MAX};
    const uint64_t limit = limits[random_below(r, 5)];
    t->n = is_heaviest ? CONTRIBUTIONS_MAX : 1 + (unsigned)random_below(r, 24);
    t->weight = 0;
    for (unsigned k = 0; k < t->n; k++) {
        t->raw[k].weight = is_heaviest ? FOLD_WEIGHT_MAX - (k == 0u) : 1 + random_below(r, limit);
        t->weight += t->raw[k].weight;
    }
}

/* Some elements have one value in all contributions, so that their sums grow as far as they can. */
static void choose_values(struct split_trial *t)
{
    struct random *r = &t->random;
    const enum dtype dtype = t->rule.dtype;
    const enum values usual = (enum values)random_below(r, VALUES_COUNT);
    const bool is_mixed = random_one_in(r, 3);
    enum dtype from[CONTRIBUTIONS_MAX];
    unsigned char *data[CONTRIBUTIONS_MAX];
    uint64_t bits[CONTRIBUTIONS_MAX];
    for (unsigned k = 0; k < t->n; k++) {
        t->raw[k].dtype = from[k] = dtype;
        t->raw[k].data = data[k] = new_tensor(t, dtype);
    }
    for (uint64_t i = 0; i < t->elements; i++) {
        const enum values kind = is_mixed ? (enum values)random_below(r, VALUES_COUNT) : usual;
        const bool is_constant = random_one_in(r, 8);
        values_fill(r, kind, dtype, from, bits, t->n);
        for (unsigned k = 0; k < t->n; k++)
            bits_store(dtype, data[k], i, bits[is_constant ? 0 : k]);
    }
}

static bool take_term(struct split_trial *t, struct accumulator *acc, bool is_high)
{
    const enum dtype dtype = fold_term_dtype(t->rule.dtype);
    void *data = new_tensor(t, dtype);
    t->terms[t->n_terms++] = (struct tensor){data, dtype, .weight = is_high ? FOLD_HIGH_FACTOR : 1};
    t->n_high_components += is_high;
    return accumulator_take(acc, is_high, data);
}

static void add_share(struct split_trial *t, struct accumulator *acc, unsigned first, unsigned n)
{
    const size_t limit = t->n_terms + FOLD_TERMS_MAX;
    accumulator_clear(acc);
    for (unsigned k = 0; k < n; k++) {
        const struct terms one = {.tensors = &t->raw[first + k], .count = 1, .first = k};
        assert_true(accumulator_add(acc, &one, 0, fold_blocks(t->elements)));
    }
    while (accumulator_is_large(acc)) {
        take_term(t, acc, true);
        assert_true(t->n_terms < limit);
    }
    while (take_term(t, acc, false))
        assert_true(t->n_terms < limit);
}

static void cut_into_shares(struct split_trial *t)
{
    struct accumulator *acc = accumulator_new(&t->rule, t->elements, &t->budget);
    assert_non_null(acc);
    t->n_terms = 0;
    for (unsigned first = 0, n; first < t->n; first += n) {
        n = random_one_in(&t->random, 4) ? t->n - first
                                         : 1 + (unsigned)random_below(&t->random, t->n - first);
        if (n == 1)
            t->terms[t->n_terms++] = t->raw[first];
        else
            add_share(t, acc, first, n);
    }
    accumulator_free(acc);
}

/* The first n_early tensors go through an accumulator. */
static const unsigned char *fold_mean(struct split_trial *t, struct terms terms, size_t n_early)
{
    const uint64_t n = terms.count, n_blocks = fold_blocks(t->elements);
    unsigned char *out = new_tensor(t, t->rule.dtype);
    struct accumulator *acc = NULL;
    terms.weight = t->weight;
    if (n_early > 0) {
        struct terms early = terms;
        early.count = n_early;
        assert_non_null(acc = accumulator_new(&t->rule, t->elements, &t->budget));
        assert_true(accumulator_add(acc, &early, 0, n_blocks));
        terms.tensors += n_early;
        terms.count -= n_early;
        terms.first = n_early;
    }
    assert_true(fold_read(&t->rule, acc, &terms, n, t->elements, out, 0, n_blocks));
    accumulator_free(acc);
    return out;
}

static void check_means(struct split_trial *t)
{
    static const char *const ways[] = {"the contributions", "the terms", "terms folded early"};
    const enum dtype dtype = t->rule.dtype;
    const struct terms terms = {.tensors = t->terms, .count = t->n_terms, .are_partial_sums = true};
    const size_t n_early = 1 + random_below(&t->random, t->n_terms);
    const unsigned char *means[] = {
        fold_mean(t, (struct terms){.tensors = t->raw, .count = t->n}, 0),
        fold_mean(t, terms, 0),
        fold_mean(t, terms, n_early),
    };
    struct oracle oracle;
    oracle_init(&oracle, dtype);
    for (uint64_t i = 0; i < t->elements; i++) {
        bool in_range;
        oracle_reset(&oracle);
        for (unsigned k = 0; k < t->n; k++) {
            oracle.weight = (uint32_t)t->raw[k].weight;
            oracle_add_element(&oracle, dtype, t->raw[k].data, t->elements, i);
        }
        const uint64_t expected = oracle_round(&oracle, t->weight, &in_range);
        for (size_t way = 0; way < 3; way++)
            if (bits_load(dtype, means[way], i) != expected)
                fail_msg("%s, seed %" PRIu64 ": element %" PRIu64 " of the mean of %s is %" PRIx64
                         ", not %" PRIx64,
                         dtype_name((int)dtype), t->seed, i, ways[way],
                         bits_load(dtype, means[way], i), expected);
    }
    oracle_clear(&oracle);
}

static void shares_do_not_change_the_mean(void **state)
{
    static const char *const kernels[] = {"scalar", "avx2", "avx512"};
    struct split_trial *t = calloc(1, sizeof *t);
    assert_non_null(t);
    t->rule =
        (struct fold_rule){*(enum dtype *)*state, ACCUMULATION_EXACT, REDUCTION_MEAN, ROUNDING_OFF};
    budget_init(&t->budget, UINT64_MAX);
    for (t->seed = 0; t->seed < TRIALS; t->seed++) {
        t->random = random_seeded(t->seed);
        fold_kernels_choose(kernels[t->seed % 3]);
        t->elements = random_one_in(&t->random, 40) ? FOLD_BLOCK : 0;
        t->elements += 1 + random_below(&t->random, random_one_in(&t->random, 2) ? 3 : 70);
        choose_weights(t);
        choose_values(t);
        cut_into_shares(t);
        check_means(t);
        while (t->n_owned > 0)
            free(t->owned[--t->n_owned]);
        assert_int_equal(budget_left(&t->budget), UINT64_MAX);
    }
    assert_true(t->n_high_components > 0 || t->rule.dtype == DTYPE_F16); /* its sums fit an f32 */
    free(t);
}

#define FOR_DTYPE(name)                                                                       \
    {                                                                                         \
        "shares_do_not_change_the_mean of " #name, shares_do_not_change_the_mean, NULL, NULL, \
            &(enum dtype)                                                                     \
        {                                                                                     \
            DTYPE_##name                                                                      \
        }                                                                                     \
    }

int main(void)
{
    const struct CMUnitTest tests[] = {FOR_DTYPE(F16), FOR_DTYPE(BF16), FOR_DTYPE(F32),
                                       FOR_DTYPE(F64), FOR_DTYPE(I32),  FOR_DTYPE(I64)};
    return cmocka_run_group_tests_name("partial_sums", tests, NULL, NULL);
}
