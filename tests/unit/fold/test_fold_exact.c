/* Tests exact_floats.c, exact_integers.c, fold/integers.c, wide.c. */
/* Exact sums against the oracle: random sets, orders, batches, ranges, budgets and kernels. */

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "cmocka_all.h"
#include "oracle.h"
#include "trial.h"

#define EXACT(d, D, checks)                                                       \
    static void exact_##d##_is_the_correctly_rounded_sum_of_the_set(void **state) \
    {                                                                             \
        (void)state;                                                              \
        assert_true(trials_run(DTYPE_##D, ACCUMULATION_EXACT, checks));           \
    }

EXACT(f32, F32, 4500000)
EXACT(f64, F64, 2500000)
EXACT(f16, F16, 1500000)
EXACT(bf16, BF16, 1500000)
EXACT(i32, I32, 600000)
EXACT(i64, I64, 600000)
EXACT(i8_block, I8_BLOCK, 1500000)
EXACT(i4_block, I4_BLOCK, 750000)

enum {
    MEANS = FOLD_BLOCK,
    PARTS = 3,
    CONTRIBUTIONS = 299
};

/* A block of n contributions; all but three are zero. */
static void check_means(struct random *r, struct oracle *o, unsigned n)
{
    static double values[PARTS][MEANS];
    static const double zeros[MEANS];
    enum dtype from[CONTRIBUTIONS];
    uint64_t bits[CONTRIBUTIONS];
    struct tensor tensors[CONTRIBUTIONS];
    double out[MEANS];
    bool in_range;
    for (unsigned k = 0; k < n; k++) {
        from[k] = DTYPE_F64;
        tensors[k] = (struct tensor){.data = k < PARTS ? values[k] : zeros, .dtype = DTYPE_F64};
    }
    for (unsigned i = 0; i < MEANS; i++) {
        values_fill(r, VALUES_NEAR_MEAN_TIE, DTYPE_F64, from, bits, n);
        for (unsigned k = 0; k < PARTS; k++)
            bits_store(DTYPE_F64, (unsigned char *)values[k], i, bits[k]);
    }
    struct fold_rule mean = {DTYPE_F64, ACCUMULATION_EXACT, REDUCTION_MEAN, ROUNDING_OFF};
    struct terms terms = {.tensors = tensors, .count = n, .first = 0};
    assert_true(fold_read(&mean, NULL, &terms, n, MEANS, out, 0, 1));
    for (unsigned i = 0; i < MEANS; i++) {
        oracle_reset(o);
        for (unsigned k = 0; k < PARTS; k++)
            oracle_add(o, DTYPE_F64, bits_load(DTYPE_F64, (unsigned char *)values[k], i));
        assert_int_equal(bits_load(DTYPE_F64, (unsigned char *)out, i),
                         oracle_round(o, n, &in_range));
    }
}

/* Means that the quotient of two doubles cannot decide. */
static void f64_means_next_to_ties_are_exact(void **state)
{
    (void)state;
    struct random r = random_seeded(run_seed());
    struct oracle o;
    uint64_t checked = 0;
    oracle_init(&o, DTYPE_F64);
    for (unsigned n = PARTS; n <= CONTRIBUTIONS; n += 2) {
        check_means(&r, &o, n);
        checked += MEANS;
    }
    oracle_clear(&o);
    printf("f64  means next to ties: %" PRIu64 " compared with the oracle\n", checked);
}

/* 8388640 × 127 lies halfway between two floats. The other code is too small for a double of that
 * size, but decides which of the two is right. */
static void codes_of_scales_far_apart_are_summed_exactly(void **state)
{
    (void)state;
    static const char *const kernels[] = {"scalar", "avx2", "avx512"};
    const float scales[] = {8388640, 0x1p-25F};
    const signed char codes[] = {127, -1};
    unsigned char data[2][sizeof(float) + 1];
    struct tensor tensors[2];
    for (unsigned k = 0; k < 2; k++) {
        memcpy(data[k], &scales[k], sizeof(float));
        memcpy(data[k] + sizeof(float), &codes[k], 1);
        tensors[k] = (struct tensor){.data = data[k], .dtype = DTYPE_I8_BLOCK};
    }
    struct fold_rule sum = {DTYPE_F32, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
    struct terms terms = {.tensors = tensors, .count = 2, .first = 0};
    for (unsigned i = 0; i < KERNELS_MAX; i++) {
        float out = 0;
        if (fold_kernels_choose(kernels[i]) == NULL)
            continue;
        assert_true(fold_read(&sum, NULL, &terms, 2, 1, &out, 0, 1));
        assert_true(out == 1065357248);
    }
    fold_kernels_choose(NULL);
}

/* Code × scale × weight has 55 bits here. The second product takes away all but the last ones. */
static void codes_with_large_weights_are_summed_exactly(void **state)
{
    (void)state;
    const float scale = 0x1p24F - 1;
    unsigned char data[2][sizeof(float) + 1];
    struct tensor tensors[2];
    for (unsigned k = 0; k < 2; k++) {
        memcpy(data[k], &scale, sizeof scale);
        data[k][sizeof scale] = (unsigned char)(k == 0 ? 127 : -127);
        tensors[k] = (struct tensor){data[k], DTYPE_I8_BLOCK, .weight = FOLD_WEIGHT_MAX - 1 - k};
    }
    struct fold_rule sum = {DTYPE_F64, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
    struct terms terms = {.tensors = tensors, .count = 2, .weight = 2 * FOLD_WEIGHT_MAX - 3};
    double out = 0;
    assert_true(fold_read(&sum, NULL, &terms, 2, 1, &out, 0, 1));
    assert_true(out == 127 * (double)scale);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(exact_f32_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(exact_f64_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(f64_means_next_to_ties_are_exact),
        cmocka_unit_test(exact_f16_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(exact_bf16_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(exact_i32_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(exact_i64_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(codes_of_scales_far_apart_are_summed_exactly),
        cmocka_unit_test(codes_with_large_weights_are_summed_exactly),
        cmocka_unit_test(exact_i8_block_is_the_correctly_rounded_sum_of_the_set),
        cmocka_unit_test(exact_i4_block_is_the_correctly_rounded_sum_of_the_set),
    };
    return cmocka_run_group_tests_name("fold exact", tests, NULL, NULL);
}
