/* Tests fold.c, exact_floats.c. */
/* The quantization error of a sum is added to the next one. So the total of all results stays
 * close to the total of all exact sums. */

#include <math.h>
#include <string.h>

#include "cmocka_all.h"
#include "fold/fold.h"
#include "random.h"

enum {
    ROUNDS = 1000,
    ELEMENTS = SCALE_ELEMENTS_MAX + 7,
    SMALL = 5
};

/* The result as doubles. */
static void decode(enum dtype dtype, const unsigned char *tensor, double *values)
{
    static float wide[ELEMENTS];
    struct tensor t = {.data = tensor, .dtype = dtype};
    struct terms terms = {.tensors = &t, .count = 1};
    struct fold_rule rule = {DTYPE_F32, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
    assert_true(fold_read(&rule, NULL, &terms, 1, ELEMENTS, wide, 0, fold_blocks(ELEMENTS)));
    for (unsigned i = 0; i < ELEMENTS; i++)
        values[i] = wide[i];
}

/* Sums two contributions in each round: the elements are near 1, except a small one. Returns the
 * largest distance of a total from the exact one. *small: the total of the small element. */
static double play(enum dtype dtype, bool carried, double *small)
{
    static double total[ELEMENTS], exact[ELEMENTS], values[ELEMENTS];
    static float data[2][ELEMENTS], residuals[2][ELEMENTS];
    static unsigned char out[ELEMENTS * 4];
    struct random r = random_seeded(3);
    struct tensor tensors[2];
    struct fold_rule rule = {dtype, ACCUMULATION_EXACT, REDUCTION_MEAN, ROUNDING_OFF};
    memset(total, 0, sizeof total);
    memset(exact, 0, sizeof exact);
    memset(residuals, 0, sizeof residuals);
    for (unsigned round = 0; round < ROUNDS; round++) {
        for (unsigned k = 0; k < 2; k++) {
            for (unsigned i = 0; i < ELEMENTS; i++)
                data[k][i] = 1 - (float)random_below(&r, 1000) / 4096;
            data[k][SMALL] = 1e-4F;
            tensors[k] = (struct tensor){.data = data[k], .dtype = DTYPE_F32};
        }
        for (unsigned i = 0; i < ELEMENTS; i++)
            exact[i] += ((double)data[0][i] + (double)data[1][i]) / 2;
        struct terms terms = {.tensors = tensors, .count = 2};
        struct feedback feedback = {.before = round == 0 ? NULL : residuals[round % 2],
                                    .after = residuals[(round + 1) % 2]};
        if (carried)
            fold_read_with_feedback(&rule, &feedback, NULL, &terms, 2, ELEMENTS, out, 0,
                                    fold_blocks(ELEMENTS));
        else
            assert_true(fold_read(&rule, NULL, &terms, 2, ELEMENTS, out, 0, fold_blocks(ELEMENTS)));
        decode(dtype, out, values);
        for (unsigned i = 0; i < ELEMENTS; i++)
            total[i] += values[i];
    }
    double worst = 0;
    for (unsigned i = 0; i < ELEMENTS; i++) {
        assert_true(!isnan(total[i])); /* fmax() ignores NaN */
        worst = fmax(worst, fabs(total[i] - exact[i]));
    }
    *small = total[SMALL];
    return worst;
}

static void small_values_beside_large_ones_are_not_lost(void **state)
{
    (void)state;
    double small;
    assert_true(play(DTYPE_I8_BLOCK, false, &small) > 0.09);
    assert_true(small == 0);
    assert_true(play(DTYPE_I8_BLOCK, true, &small) < 0.005); /* half a step is 1 / 254 */
    assert_true(fabs(small - 0.1) < 0.005);
    assert_true(play(DTYPE_I4_BLOCK, false, &small) > 1);
    assert_true(small == 0);
    assert_true(play(DTYPE_I4_BLOCK, true, &small) < 0.08); /* half a step is about 1 / 14 */
    assert_true(small > 0);
}

static void the_total_of_halves_stays_close(void **state)
{
    (void)state;
    double small;
    assert_true(play(DTYPE_BF16, true, &small) < 0.0025);
    assert_true(play(DTYPE_F16, true, &small) < 0.0005);
    assert_true(play(DTYPE_BF16, false, &small) > 0.01);
}

static void residuals_stay_without_contributions_and_are_finite(void **state)
{
    (void)state;
    const float x[3] = {1.001F, INFINITY, 70000};
    const float before[3] = {0.25F, 0.5F, 1};
    float after[3] = {9, 9, 9};
    uint16_t out[3] = {9, 9, 9};
    struct tensor tensor = {.data = x, .dtype = DTYPE_F32};
    struct terms terms = {.tensors = &tensor, .count = 1};
    struct terms none = {.tensors = &tensor};
    struct fold_rule rule = {DTYPE_F16, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
    fold_read_with_feedback(&rule, &(struct feedback){before, after}, NULL, &none, 0, 3, out, 0, 1);
    assert_memory_equal(after, before, sizeof after);
    assert_memory_equal(out, (uint16_t[3]){0}, sizeof out);
    fold_read_with_feedback(&rule, &(struct feedback){before, after}, NULL, &terms, 1, 3, out, 0,
                            1);
    assert_true(after[0] != 0 && fabsf(after[0]) < 0.001F);
    assert_true(after[1] == 0 && after[2] == 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(small_values_beside_large_ones_are_not_lost),
        cmocka_unit_test(the_total_of_halves_stays_close),
        cmocka_unit_test(residuals_stay_without_contributions_and_are_finite),
    };
    return cmocka_run_group_tests_name("fold feedback", tests, NULL, NULL);
}
