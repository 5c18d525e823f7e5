/* Tests direct.c, fold.c. */
/* The direct kernels give the bits of the general code, which the kernels "scalar" run, and of the
 * oracle. They do not decline usual values. */

#include <stdlib.h>
#include <string.h>

#include "cmocka_all.h"
#include "fold/direct.h"
#include "oracle.h"
#include "trial.h"

enum {
    TERMS_MAX = DIRECT_TERMS_MAX + 1,
    ELEMENTS_MAX = 2 * FOLD_BLOCK + 100,
    BYTES_MAX = ELEMENTS_MAX * ELEMENT_MAX,
    DTYPES = 6
};

static const char *const kernel_names[KERNELS_MAX] = {"scalar", "avx2", "avx512"};
static const enum dtype dtypes[DTYPES] = {DTYPE_F32,  DTYPE_F64, DTYPE_F16,
                                          DTYPE_BF16, DTYPE_I32, DTYPE_I64};

/* Contributions to a node. Their data are not aligned. */
struct node_sample {
    struct fold_rule rule;
    uint64_t elements;
    struct terms terms;
    struct tensor tensors[TERMS_MAX];
    unsigned char memory[TERMS_MAX][BYTES_MAX + 1];
};

/* Gives the tensors the weights first_weight, first_weight + weight_step, and so on. */
static void set_terms(struct node_sample *s, size_t count, uint64_t first_weight,
                      uint64_t weight_step)
{
    s->terms = (struct terms){.tensors = s->tensors, .count = count};
    for (size_t k = 0; k < count; k++) {
        s->tensors[k] = (struct tensor){s->memory[k] + 1, s->rule.dtype,
                                        .weight = first_weight + k * weight_step};
        s->terms.weight += s->tensors[k].weight;
    }
}

static uint64_t divisor_of(const struct node_sample *s)
{
    return s->rule.reduction == REDUCTION_MEAN ? s->terms.weight : 1;
}

static void draw_node(struct random *r, struct node_sample *s)
{
    const bool is_large = random_one_in(r, 20);
    const size_t many = 1 + random_below(r, random_one_in(r, 8) ? TERMS_MAX : 5);
    const uint64_t weight = 1 + random_below(r, (uint64_t)1 << random_below(r, 24));
    s->rule =
        (struct fold_rule){dtypes[random_below(r, DTYPES)], ACCUMULATION_EXACT,
                           random_one_in(r, 3) ? REDUCTION_SUM : REDUCTION_MEAN, ROUNDING_OFF};
    s->elements = 1 + random_below(r, is_large ? ELEMENTS_MAX : 200);
    if (random_one_in(r, 2))
        set_terms(s, random_one_in(r, 2) ? 2 : many, 1, 0);
    else
        set_terms(s, many, weight, random_below(r, 3));
}

/* Most elements are of one kind, so that whole chunks are accepted. Integers get any length. */
static void draw_elements(struct random *r, struct node_sample *s)
{
    const enum dtype dtype = s->rule.dtype;
    const enum values usual = (enum values)random_below(r, VALUES_COUNT);
    const unsigned length = 1 + (unsigned)random_below(r, 8 * dtype_size(dtype) - 1);
    const bool has_length = !dtype_is_float(dtype) && !random_one_in(r, 4);
    enum dtype from[TERMS_MAX];
    uint64_t bits[TERMS_MAX];
    for (size_t k = 0; k < TERMS_MAX; k++)
        from[k] = dtype;
    for (uint64_t i = 0; i < s->elements; i++) {
        const bool is_rare = random_one_in(r, 100);
        const enum values kind = is_rare ? (enum values)random_below(r, VALUES_COUNT) : usual;
        values_fill(r, kind, dtype, from, bits, (unsigned)s->terms.count);
        for (size_t k = 0; k < s->terms.count; k++) {
            if (has_length && !is_rare)
                bits[k] = (random_bits(r) >> (63 - length)) - ((uint64_t)1 << length);
            bits_store(dtype, s->memory[k] + 1, i, bits[k]);
        }
    }
}

/* Returns false if a sum is out of range. */
static bool ask_oracle(const struct node_sample *s, unsigned char *expected)
{
    struct oracle o;
    bool are_in_range = true;
    oracle_init(&o, s->rule.dtype);
    for (uint64_t i = 0; i < s->elements; i++) {
        bool in_range = true;
        oracle_reset(&o);
        for (size_t k = 0; k < s->terms.count; k++) {
            o.weight = (uint32_t)s->tensors[k].weight;
            oracle_add_element(&o, s->rule.dtype, s->tensors[k].data, s->elements, i);
        }
        bits_store(s->rule.dtype, expected, i, oracle_round(&o, divisor_of(s), &in_range));
        are_in_range &= in_range;
    }
    oracle_clear(&o);
    return are_in_range;
}

/* Folds with each set of kernels, once beside the tensors and once in place of the first one. */
static void check_kernels(struct node_sample *s)
{
    static unsigned char expected[BYTES_MAX], out[BYTES_MAX + 1];
    const size_t bytes = dtype_array_bytes(s->rule.dtype, s->elements);
    const uint64_t n = s->terms.count, blocks = fold_blocks(s->elements);
    const bool in_range = ask_oracle(s, expected);
    const bool is_finite =
        fold_find_non_finite(s->rule.dtype, expected, s->elements) == FOLD_ALL_FINITE;
    for (size_t i = 0; i < KERNELS_MAX; i++) {
        if (fold_kernels_choose(kernel_names[i]) == NULL)
            continue;
        memset(out, 0x55, bytes + 1);
        assert_int_equal(fold_read(&s->rule, NULL, &s->terms, n, s->elements, out, 0, blocks),
                         in_range);
        assert_int_equal(out[bytes], 0x55);
        if (in_range)
            assert_memory_equal(out, expected, bytes);
        s->tensors[0].data = memcpy(out, s->memory[0] + 1, bytes);
        bool is_good = true;
        for (uint64_t b = 0; b < blocks; b++)
            is_good &= fold_read_finite(&s->rule, NULL, &s->terms, n, s->elements, out, b, 1);
        assert_int_equal(is_good, in_range && is_finite);
        if (in_range)
            assert_memory_equal(out, expected, bytes);
        s->tensors[0].data = s->memory[0] + 1;
    }
}

static void all_kernels_give_the_sums_of_the_oracle(void **state)
{
    struct node_sample *s = *state;
    struct random r = random_seeded(run_seed());
    for (unsigned trial = 0; trial < 12000 * run_scale(); trial++) {
        draw_node(&r, s);
        draw_elements(&r, s);
        check_kernels(s);
    }
}

/* The largest finite value, plus a little less than, exactly, and more than half of its last bit. */
static void sums_that_round_to_an_infinity_are_reported(void **state)
{
    static const struct {
        enum dtype dtype;
        uint64_t largest, half_of_last_bit;
    } limits[] = {{DTYPE_F16, 0x7bff, 0x4c00},
                  {DTYPE_BF16, 0x7f7f, 0x7b00},
                  {DTYPE_F32, 0x7f7fffff, 0x73000000},
                  {DTYPE_F64, 0x7fefffffffffffff, 0x7c90000000000000}};
    struct node_sample *s = *state;
    s->elements = CHUNK;
    for (size_t i = 0; i < sizeof limits / sizeof *limits; i++) {
        s->rule =
            (struct fold_rule){limits[i].dtype, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
        for (uint64_t step = 0; step < 3; step++) {
            memset(s->memory, 0, sizeof s->memory);
            bits_store(s->rule.dtype, s->memory[0] + 1, 7, limits[i].largest);
            bits_store(s->rule.dtype, s->memory[1] + 1, 7, limits[i].half_of_last_bit - 1 + step);
            for (size_t count = 2; count <= 3; count++) {
                set_terms(s, count, 1, 0);
                check_kernels(s);
            }
        }
    }
}

static void check_accepted(const struct node_sample *s)
{
    static unsigned char out[BYTES_MAX];
    const struct readout r = {
        .rule = &s->rule, .terms = &s->terms, .n = s->terms.count, .divisor = divisor_of(s)};
    for (size_t i = 1; i < KERNELS_MAX; i++) {
        struct direct_sum sum;
        if (fold_kernels_choose(kernel_names[i]) == NULL)
            continue;
        assert_true(direct_init(&sum, &r));
        assert_int_equal(direct_read(&sum, 0, FOLD_BLOCK, out), FOLD_BLOCK);
    }
}

static void usual_values_are_not_declined(void **state)
{
    static const uint64_t ones[DTYPES] = {0x3f800000, 0x3ff0000000000000, 0x3c00, 0x3f80, 1, 1};
    struct node_sample *s = *state;
    struct random r = random_seeded(run_seed());
    for (size_t d = 0; d < DTYPES; d++) {
        for (size_t k = 0; k < TERMS_MAX; k++)
            for (uint64_t i = 0; i < FOLD_BLOCK; i++)
                bits_store(dtypes[d], s->memory[k] + 1, i, ones[d] - 200 + random_below(&r, 400));
        for (enum reduction reduction = REDUCTION_SUM; reduction <= REDUCTION_MEAN; reduction++) {
            s->rule = (struct fold_rule){dtypes[d], ACCUMULATION_EXACT, reduction, ROUNDING_OFF};
            set_terms(s, 2, 1, 0);
            check_accepted(s);
            for (size_t count = 1; count <= DIRECT_TERMS_MAX && dtypes[d] != DTYPE_F64; count++) {
                set_terms(s, count, 1, count % 2);
                check_accepted(s);
            }
        }
    }
}

int main(void)
{
    static struct node_sample sample;
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_prestate(all_kernels_give_the_sums_of_the_oracle, &sample),
        cmocka_unit_test_prestate(sums_that_round_to_an_infinity_are_reported, &sample),
        cmocka_unit_test_prestate(usual_values_are_not_declined, &sample),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
