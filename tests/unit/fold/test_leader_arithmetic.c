/* Tests collectives/arithmetic.c, fused.c. */
/* What a communicator computes with fused kernels has the bits of the separate, general steps. */

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "cmocka_all.h"
#include "collectives/arithmetic.h"
#include "fold/fused.h"
#include "gradfold/gradfold.h"
#include "oracle.h"
#include "trial.h"

enum {
    COUNT_MAX = 3 * FUSED_BATCH,
    RANKS_MAX = FUSED_TERMS_MAX + 1
};

/* Memory that is not aligned, and ends where AddressSanitizer notices. */
static uint8_t *odd_new(gf_dtype dtype, size_t count)
{
    uint8_t *memory = calloc(1, 1 + (size_t)gf_dtype_bytes(dtype, count));
    assert_non_null(memory);
    return memory + 1;
}

static void odd_free(uint8_t *memory)
{
    free(memory - 1);
}

/* Values of one kind, and one in `rarity` of any kind. */
static void draw_inputs(struct random *r, gf_dtype dtype, uint8_t *const *inputs, size_t n_inputs,
                        size_t count, uint64_t rarity)
{
    const enum values usual =
        random_one_in(r, 2) ? VALUES_SAME_SCALE : (enum values)random_below(r, VALUES_COUNT);
    enum dtype from[RANKS_MAX];
    uint64_t bits[RANKS_MAX];
    for (size_t k = 0; k < RANKS_MAX; k++)
        from[k] = (enum dtype)dtype;
    for (size_t i = 0; i < count; i++) {
        const enum values rare = (enum values)random_below(r, VALUES_COUNT);
        values_fill(r, random_one_in(r, rarity) ? rare : usual, from[0], from, bits,
                    (unsigned)n_inputs);
        for (size_t k = 0; k < n_inputs; k++)
            bits_store(from[0], inputs[k], i, bits[k]);
    }
}

static void check_sum(gf_dtype dtype, gf_reduction reduction, uint8_t *const *inputs,
                      size_t n_inputs, size_t count)
{
    const size_t width = (size_t)gf_dtype_bytes(dtype, 1);
    const uint8_t *terms[RANKS_MAX];
    uint8_t *expected = odd_new(dtype, count);
    for (size_t i = 0; i < count; i++) { /* a single element takes the general code */
        for (size_t k = 0; k < n_inputs; k++)
            terms[k] = inputs[k] + i * width;
        arithmetic_reduce(dtype, reduction, terms, n_inputs, 1, expected + i * width);
    }
    for (size_t k = 0; k < n_inputs; k++)
        terms[k] = inputs[k];
    arithmetic_reduce(dtype, reduction, terms, n_inputs, count, inputs[0]);
    for (size_t i = 0; i < count; i++) {
        float got, wanted;
        arithmetic_to_floats(dtype, inputs[0] + i * width, 1, &got);
        arithmetic_to_floats(dtype, expected + i * width, 1, &wanted);
        if (!isnan(got) || !isnan(wanted)) /* the compiler chooses which NaN a sum of two keeps */
            assert_memory_equal(&got, &wanted, sizeof got);
    }
    odd_free(expected);
}

static void the_sum_of_a_machine_is_that_of_float64(void **state)
{
    (void)state;
    struct random r = random_seeded(run_seed());
    for (unsigned trial = 0; trial < 2000 * run_scale(); trial++) {
        const gf_dtype dtype = random_one_in(&r, 3) ? GF_F32 : GF_BF16;
        const size_t n_inputs = random_one_in(&r, 2) ? 2 : 1 + random_below(&r, RANKS_MAX);
        const size_t count = 1 + random_below(&r, 400);
        uint8_t *inputs[RANKS_MAX] = {NULL};
        for (size_t k = 0; k < n_inputs; k++)
            inputs[k] = odd_new(dtype, count);
        draw_inputs(&r, dtype, inputs, n_inputs, count, 20);
        check_sum(dtype, trial % 2 == 0 ? GF_SUM : GF_MEAN, inputs, n_inputs, count);
        for (size_t k = 0; k < n_inputs; k++)
            odd_free(inputs[k]);
    }
}

static void check_dequantization(gf_dtype format, gf_dtype dtype, const uint8_t *wire, size_t count)
{
    static float floats[COUNT_MAX];
    uint8_t *got = odd_new(dtype, count), *expected = odd_new(dtype, count);
    assert_true(gf_dequantize(format, wire, count, floats));
    arithmetic_from_floats(dtype, floats, count, expected);
    assert_true(arithmetic_dequantize(format, dtype, wire, count, got) ==
                arithmetic_largest(floats, count));
    assert_memory_equal(got, expected, gf_dtype_bytes(dtype, count));
    odd_free(got);
    odd_free(expected);
}

/* Several steps, so that the residuals matter. */
static void check_steps(struct random *r, gf_dtype dtype, gf_dtype format, size_t count)
{
    static float floats[2 * COUNT_MAX], residuals[COUNT_MAX], expected_residuals[COUNT_MAX];
    const size_t bytes = (size_t)gf_dtype_bytes(format, count);
    uint8_t *elements = odd_new(dtype, count);
    uint8_t *wire = odd_new(format, count), *expected = odd_new(format, count);
    for (size_t i = 0; i < count; i++)
        residuals[i] = expected_residuals[i] = i % 2 == 0 ? 0.0F : -0.0F;
    for (int step = 0; step < 3; step++) {
        draw_inputs(r, dtype, &elements, 1, count, 1000);
        arithmetic_to_floats(dtype, elements, count, floats);
        assert_true(gf_quantize(format, floats, count, expected_residuals, expected));
        for (size_t i = 0; i < count; i++)
            floats[i] += residuals[i];
        arithmetic_quantize(dtype, format, elements, count, residuals, wire);
        assert_memory_equal(wire, expected, bytes);
        assert_memory_equal(residuals, expected_residuals, count * sizeof(float));
        if (format != GF_BF16) {
            oracle_encode((enum dtype)format, (unsigned char *)floats, count);
            assert_memory_equal(wire, floats, bytes);
        }
        check_dequantization(format, dtype, wire, count);
    }
    for (size_t i = 0; i < bytes; i++) /* a server may send any scales and codes */
        wire[i] = (uint8_t)(random_bits(r) >> 32);
    check_dequantization(format, dtype, wire, count);
    odd_free(elements);
    odd_free(wire);
    odd_free(expected);
}

static void quantization_is_that_of_the_public_functions(void **state)
{
    (void)state;
    static const gf_dtype dtypes[] = {GF_F32, GF_BF16, GF_F32, GF_BF16, GF_F16, GF_F64};
    static const gf_dtype formats[] = {GF_I8_BLOCK, GF_I4_BLOCK, GF_I8_BLOCK, GF_I4_BLOCK, GF_BF16};
    struct random r = random_seeded(run_seed());
    for (unsigned trial = 0; trial < 300 * run_scale(); trial++) {
        const size_t count = random_one_in(&r, 2) ? 1 + random_below(&r, COUNT_MAX)
                                                  : 128 * (1 + random_below(&r, COUNT_MAX / 128));
        check_steps(&r, dtypes[trial % 6], formats[trial % 5], count);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_sum_of_a_machine_is_that_of_float64),
        cmocka_unit_test(quantization_is_that_of_the_public_functions),
    };
    return cmocka_run_group_tests_name("arithmetic of a leader", tests, NULL, NULL);
}
