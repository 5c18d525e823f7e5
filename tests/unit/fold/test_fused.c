/* Tests fused.c, fold.c, exact_floats.c. */
/* The fused kernels give the bits of the general code and of the oracle. The kernels "scalar" are
 * the general code. */

#include <stdlib.h>
#include <string.h>

#include "cmocka_all.h"
#include "fold/fused.h"
#include "oracle.h"
#include "trial.h"

enum {
    ELEMENTS_MAX = 3 * FUSED_BATCH,
    BYTES_MAX = 5 * ELEMENTS_MAX + 16
};

static const char *const kernel_names[] = {"scalar", "avx2", "avx512"};

/* Contributions to a node. Their data are not aligned. */
struct sample {
    struct fold_rule rule;
    uint64_t elements;
    struct tensor tensors[FUSED_TERMS_MAX];
    struct terms terms;
    unsigned char memory[FUSED_TERMS_MAX][BYTES_MAX];
};

static struct sample *sample_new(struct random *r, enum dtype dtype, uint64_t elements)
{
    struct sample *s = calloc(1, sizeof *s);
    assert_non_null(s);
    s->rule =
        (struct fold_rule){dtype, ACCUMULATION_EXACT,
                           random_one_in(r, 3) ? REDUCTION_SUM : REDUCTION_MEAN, ROUNDING_OFF};
    s->elements = elements;
    s->terms.tensors = s->tensors;
    s->terms.count = random_one_in(r, 2) ? 2 : 1 + random_below(r, FUSED_TERMS_MAX);
    s->terms.weight = s->terms.count;
    for (size_t k = 0; k < s->terms.count; k++)
        s->tensors[k] = (struct tensor){s->memory[k] + 1 + k, dtype, .weight = 1};
    return s;
}

static void sample_expect(const struct sample *s, unsigned char *expected)
{
    const enum dtype dtype = sums_dtype(s->rule.dtype);
    struct oracle o;
    bool in_range;
    oracle_init(&o, dtype);
    for (uint64_t i = 0; i < s->elements; i++) {
        oracle_reset(&o);
        for (size_t k = 0; k < s->terms.count; k++) {
            o.weight = (uint32_t)s->tensors[k].weight;
            oracle_add_element(&o, s->rule.dtype, s->tensors[k].data, s->elements, i);
        }
        const uint64_t divisor = s->rule.reduction == REDUCTION_MEAN ? s->terms.weight : 1;
        bits_store(dtype, expected, i, oracle_round(&o, divisor, &in_range));
    }
    oracle_clear(&o);
}

/* Folds with the result in place of the first tensor, and compares it. feedback: may be NULL. */
static void sample_check(struct sample *s, const struct feedback *feedback,
                         const unsigned char *expected)
{
    const size_t bytes = dtype_array_bytes(s->rule.dtype, s->elements);
    const uint64_t n = s->terms.count, blocks = fold_blocks(s->elements);
    const void *first = s->tensors[0].data;
    unsigned char *memory = malloc(bytes + 1), *out = memory + 1;
    s->tensors[0].data = memcpy(out, first, bytes);
    if (feedback != NULL)
        fold_read_with_feedback(&s->rule, feedback, NULL, &s->terms, n, s->elements, out, 0,
                                blocks);
    else
        assert_true(fold_read(&s->rule, NULL, &s->terms, n, s->elements, out, 0, blocks));
    assert_memory_equal(out, expected, bytes);
    s->tensors[0].data = first;
    free(memory);
}

static void sums_of_few_terms_are_those_of_the_oracle(void **state)
{
    (void)state;
    static unsigned char expected[BYTES_MAX];
    struct random r = random_seeded(run_seed());
    for (unsigned trial = 0; trial < 2000 * run_scale(); trial++) {
        const enum dtype dtype = random_one_in(&r, 3) ? DTYPE_F32 : DTYPE_BF16;
        const enum dtype from[] = {dtype, dtype, dtype, dtype, dtype, dtype, dtype, dtype};
        const enum values usual = random_one_in(&r, 2) ? VALUES_SAME_SCALE : trial % VALUES_COUNT;
        struct sample *s = sample_new(&r, dtype, 1 + random_below(&r, 400));
        const uint32_t weight = random_one_in(&r, 2) ? 1 : (uint32_t)random_from(&r, 2, 8);
        s->terms.weight *= weight;
        for (size_t k = 0; k < s->terms.count; k++)
            s->tensors[k].weight = weight;
        for (uint64_t i = 0; i < s->elements; i++) {
            uint64_t bits[FUSED_TERMS_MAX];
            const enum values rare = (enum values)random_below(&r, VALUES_COUNT);
            values_fill(&r, random_one_in(&r, 20) ? rare : usual, dtype, from, bits,
                        (unsigned)s->terms.count);
            for (size_t k = 0; k < s->terms.count; k++)
                bits_store(dtype, s->memory[k] + 1 + k, i, bits[k]);
        }
        sample_expect(s, expected);
        for (size_t i = 0; i < KERNELS_MAX; i++)
            if (fold_kernels_choose(kernel_names[i]) != NULL)
                sample_check(s, NULL, expected);
        free(s);
    }
}

/* Most scales are close to 2^(exponent - 127), as in training. */
static uint32_t draw_scale_bits(struct random *r, int exponent, int spread)
{
    static const uint32_t rare[] = {0,          0x80000000, 1,          0x007fffff,
                                    0x7f7fffff, 0x7f800000, 0xffc00001, 0xbf800000};
    if (random_one_in(r, 60))
        return rare[random_below(r, 8)];
    exponent -= random_from(r, 0, spread);
    return (uint32_t)(exponent < 0 ? 0 : exponent) << 23 | (uint32_t)(random_bits(r) & 0x7fffff);
}

static void draw_arrays(struct random *r, struct sample *s, float *residuals)
{
    const enum dtype format = s->rule.dtype;
    const int exponent = random_one_in(r, 2) ? 120 : random_from(r, 0, 254);
    const int spread = random_one_in(r, 2) ? 2 : random_from(r, 0, 30);
    const uint64_t weight_max = (uint64_t)1 << (random_one_in(r, 4) ? random_below(r, 25) : 1);
    const bool is_zero = random_one_in(r, 10);
    s->terms.weight = 0;
    for (size_t k = 0; k < s->terms.count; k++) {
        unsigned char *data = s->memory[k] + 1 + k;
        s->tensors[k].weight = (uint32_t)(1 + random_below(r, weight_max));
        s->terms.weight += s->tensors[k].weight;
        for (uint64_t i = 0; !is_zero && i < dtype_array_bytes(format, s->elements); i++)
            data[i] = (unsigned char)(random_bits(r) >> 32);
        for (uint64_t i = 0; i < oracle_scales(format, s->elements); i++)
            bits_store(DTYPE_F32, data, i, draw_scale_bits(r, exponent, spread));
    }
    for (uint64_t i = 0; i < s->elements; i++) {
        const uint64_t magnitude = (uint64_t)exponent << 23 | (random_bits(r) & 0x7fffff);
        bits_store(DTYPE_F32, (unsigned char *)residuals, i,
                   random_bits(r) >> 63 << 31 | (is_zero ? 0 : magnitude));
    }
}

static void means_of_codes_and_their_residuals_are_those_of_the_general_code(void **state)
{
    (void)state;
    static float sums[BYTES_MAX / 4], plain[BYTES_MAX / 4];
    static float before[ELEMENTS_MAX], after[KERNELS_MAX][ELEMENTS_MAX];
    struct random r = random_seeded(run_seed());
    for (unsigned trial = 0; trial < 300 * run_scale(); trial++) {
        const enum dtype format = trial % 2 == 0 ? DTYPE_I8_BLOCK : DTYPE_I4_BLOCK;
        const uint64_t tail = random_one_in(&r, 2) ? random_below(&r, 2048) : trial % 5 * 128;
        struct sample *s = sample_new(&r, format, FUSED_BATCH + tail);
        draw_arrays(&r, s, before);
        sample_expect(s, (unsigned char *)plain);
        for (uint64_t i = 0; i < s->elements; i++)
            sums[i] = plain[i] + before[i];
        oracle_encode(format, (unsigned char *)plain, s->elements);
        oracle_encode(format, (unsigned char *)sums, s->elements);
        for (size_t i = 0; i < KERNELS_MAX; i++) {
            if (fold_kernels_choose(kernel_names[i]) == NULL)
                continue;
            sample_check(s, NULL, (unsigned char *)plain);
            sample_check(s, &(struct feedback){before, after[i]}, (unsigned char *)sums);
            assert_memory_equal(after[i], after[0], s->elements * sizeof(float));
        }
        free(s);
    }
}

/* The tests above would also pass with kernels that decline everything. */
static void ordinary_values_are_not_declined(void **state)
{
    (void)state;
    static float values[FUSED_BATCH], residuals[FUSED_BATCH], out[FUSED_BATCH];
    static uint8_t array[2 * FUSED_BATCH];
    const uint8_t *const terms[] = {(uint8_t *)values, (uint8_t *)values};
    const struct fused_sum sum = {.dtype = DTYPE_F32, .terms = terms, .n_terms = 2};
    if (fold_kernels_choose("avx2") == NULL)
        return;
    for (int i = 0; i < FUSED_BATCH / 2; i++)
        values[i] = (float)(i - 300) * 1e-7F;
    assert_true(fused_sum_applies(&sum));
    assert_int_equal(fused_sum(&sum, 0, FUSED_BATCH, (uint8_t *)out), FUSED_BATCH);
    for (enum dtype format = DTYPE_I8_BLOCK; format <= DTYPE_I4_BLOCK; format++) {
        const struct fused_batch batch = fused_batch_at(format, FUSED_BATCH, 0, FUSED_BATCH);
        const struct fused_arrays in = {{array, array}, {8, 4}, 2, 12};
        float largest = 0;
        assert_true(fused_quantize(&batch, DTYPE_F32, terms[0], residuals, array));
        assert_true(fused_requantize(&batch, &in, residuals, out, array));
        assert_true(fused_dequantize(&batch, array, DTYPE_BF16, (uint8_t *)out, &largest));
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(sums_of_few_terms_are_those_of_the_oracle),
        cmocka_unit_test(means_of_codes_and_their_residuals_are_those_of_the_general_code),
        cmocka_unit_test(ordinary_values_are_not_declined),
    };
    return cmocka_run_group_tests_name("fused kernels", tests, NULL, NULL);
}
