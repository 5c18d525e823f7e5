/* Tests local_sum.c, pair_sum.c, fold/packed.c, fold/rounding.c. */
/* The components of a worker's sum add up to the oracle's exact sum, and have the same bytes with
 * all kernels. */
#include <stdlib.h>

#include "base/body_hash.h"
#include "cmocka_all.h"
#include "elastic/step/local_sum.h"
#include "oracle.h"
#include "values.h"

enum {
    ELEMENTS_MAX = 90,
    DRAWN_MAX = 12,
    LONG_SUM = 1100, /* more micro-batches than a pair sum takes */
    TRIALS = 3000
};

struct example {
    enum dtype dtype;
    uint64_t elements;
    unsigned n_drawn, n_added; /* a long sum repeats the micro-batches */
    uint32_t weights[DRAWN_MAX];
    unsigned char data[DRAWN_MAX][4 * ELEMENTS_MAX + 1]; /* most are unaligned */
};

static void draw(struct random *r, struct example *e)
{
    static const enum dtype dtypes[] = {DTYPE_F32, DTYPE_F32, DTYPE_BF16, DTYPE_BF16, DTYPE_F16};
    static const int weights_max[] = {1, 3, 4096, FOLD_WEIGHT_MAX};
    enum dtype from[DRAWN_MAX];
    uint64_t bits[DRAWN_MAX];
    e->dtype = dtypes[random_below(r, 5)];
    e->elements = 1 + random_below(r, ELEMENTS_MAX);
    e->n_drawn = (unsigned)random_from(r, 1, DRAWN_MAX);
    e->n_added = random_one_in(r, 100) ? LONG_SUM : e->n_drawn;
    const int weight_max = weights_max[random_below(r, e->n_added == LONG_SUM ? 3 : 4)];
    for (unsigned k = 0; k < e->n_drawn; k++) {
        from[k] = e->dtype;
        e->weights[k] = (uint32_t)random_from(r, 1, weight_max);
    }
    const enum values kind = (enum values)random_below(r, VALUES_COUNT);
    const uint64_t rarity = random_one_in(r, 2) ? 1 : 20;
    for (uint64_t i = 0; i < e->elements; i++) {
        values_fill(r, random_one_in(r, rarity) ? kind : VALUES_SAME_SCALE, e->dtype, from, bits,
                    e->n_drawn);
        for (unsigned k = 0; k < e->n_drawn; k++)
            bits_store(e->dtype, e->data[k], i, bits[k]);
    }
}

/* Reads a packed component by the words of the protocol's page. */
static uint64_t component_bits(const gf_tensor *component, uint64_t elements, uint64_t i)
{
    if (component->dtype == GF_F32)
        return bits_load(DTYPE_F32, component->data, i);
    const uint64_t words = component->shape[0];
    const bool has_halves = 2 * words >= elements;
    assert_in_range(words, 1, elements - 1);
    for (uint64_t at = has_halves ? (elements + 1) / 2 : 0; at < words; at += 2)
        if (bits_load(DTYPE_F32, component->data, at) == i)
            return bits_load(DTYPE_F32, component->data, at + 1);
    return has_halves ? bits_load(DTYPE_BF16, component->data, i) << 16 : 0;
}

static void check_element(const struct example *e, const struct local_sum *sum, uint64_t i)
{
    struct oracle wanted, got;
    bool in_range;
    oracle_init(&wanted, DTYPE_F32);
    oracle_init(&got, DTYPE_F32);
    oracle_reset(&wanted);
    oracle_reset(&got);
    for (unsigned k = 0; k < e->n_added; k++) {
        wanted.weight = e->weights[k % e->n_drawn];
        oracle_add(&wanted, e->dtype, bits_load(e->dtype, e->data[k % e->n_drawn], i));
    }
    for (size_t c = 0; c < sum->n_components; c++) {
        oracle_add(&got, DTYPE_F32, component_bits(&sum->components[c], e->elements, i));
        if (c + 1 == sum->n_high_components)
            mpz_mul_ui(got.sum, got.sum, FOLD_HIGH_FACTOR);
    }
    if (!wanted.nan && !wanted.plus && !wanted.minus)
        assert_true(mpz_cmp(wanted.sum, got.sum) == 0 && !got.nan && !got.plus && !got.minus);
    assert_int_equal(oracle_round(&wanted, 1, &in_range), oracle_round(&got, 1, &in_range));
    oracle_clear(&wanted);
    oracle_clear(&got);
}

/* Returns a hash of the components. */
static uint64_t add_and_check(const struct example *e, struct local_sum *sum)
{
    struct component_memory memory = {0};
    uint64_t hash = 0;
    for (unsigned k = 0; k < e->n_added; k++) {
        const void *array = e->data[k % e->n_drawn];
        assert_true(local_sum_add(sum, 0, &array, e->weights[k % e->n_drawn]));
    }
    assert_true(local_sum_take(sum, 0, &(const void *){NULL}, 0, &memory));
    assert_in_range(sum->n_components, 1, FOLD_TERMS_MAX);

    /* The next assignment must not touch the components, and leaves no trace if it is dropped. */
    assert_true(local_sum_add(sum, 0, &(const void *){e->data[0]}, 5));
    local_sum_clear(sum);

    for (uint64_t i = 0; i < e->elements; i++)
        check_element(e, sum, i);
    for (size_t c = 0; c < sum->n_components; c++)
        hash = 31 * hash + body_hash(sum->components[c].data, 0, 4 * sum->components[c].shape[0]);
    local_sum_recycle(sum, 0, &memory);
    return hash;
}

static void components_are_exact_and_equal_with_all_kernels(void **state)
{
    (void)state;
    for (uint64_t seed = 0; seed < TRIALS; seed++) {
        struct random r = random_seeded(seed);
        struct example e;
        struct local_sum sum;
        draw(&r, &e);
        gf_array array = {.name = "w", .dtype = (gf_dtype)e.dtype, .shape = &e.elements, .ndim = 1};
        struct slice slice = {.elements = e.elements, .bytes = e.elements * dtype_size(e.dtype)};
        const struct layout layout = {.arrays = &array,
                                      .slices = &slice,
                                      .n_slices = 1,
                                      .chunk_begins = (uint32_t[]){0, 1},
                                      .n_chunks = 1};
        assert_true(local_sum_init(&sum, &layout));
        assert_non_null(fold_kernels_choose("scalar"));
        const uint64_t hash = add_and_check(&e, &sum);
        if (fold_kernels_choose("avx2") != NULL)
            assert_int_equal(add_and_check(&e, &sum), hash);
        local_sum_trim(&sum);
        if (fold_kernels_choose("avx512") != NULL)
            assert_int_equal(add_and_check(&e, &sum), hash);
        local_sum_free(&sum);
    }
}

/* test_elastic_rounding.py compares the fastest kernel with the oracle. */
static void rounding_has_the_same_bits_with_all_kernels(void **state)
{
    static const char *const kernels[] = {"avx2", "avx512"};
    (void)state;
    for (uint64_t seed = 0; seed < TRIALS; seed++) {
        struct random r = random_seeded(seed);
        struct example e;
        float wanted[ELEMENTS_MAX], got[ELEMENTS_MAX];
        draw(&r, &e);
        const enum rounding rounding = seed % 2 == 0 ? ROUNDING_COARSE : ROUNDING_FINE;
        const struct tensor tensor = {.data = e.data[0],
                                      .dtype = e.dtype == DTYPE_F32 ? DTYPE_F32 : DTYPE_BF16,
                                      .weight = e.weights[0]};
        assert_non_null(fold_kernels_choose("scalar"));
        round_gradient(rounding, &tensor, e.elements, rounding_key(seed, 1, 2), wanted);
        for (size_t k = 0; k < 2 && fold_kernels_choose(kernels[k]) != NULL; k++) {
            round_gradient(rounding, &tensor, e.elements, rounding_key(seed, 1, 2), got);
            assert_memory_equal(got, wanted, e.elements * sizeof *got);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(components_are_exact_and_equal_with_all_kernels),
        cmocka_unit_test(rounding_has_the_same_bits_with_all_kernels)};
    return cmocka_run_group_tests_name("local_sum", tests, NULL, NULL);
}
