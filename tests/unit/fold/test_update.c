/* Tests fold/update.c, fold/update.inc, and the optimizers in fold/rows.c. */
#include <float.h>
#include <gmp.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "base/body_hash.h"
#include "cmocka_all.h"
#include "fold/rows.h"
#include "fold/seeds.h"

enum {
    ROWS = 6,
    WIDTH_MAX = 1100, /* more than a block */
    PUSHES = 3,
    PUSHED_ROWS = 5
};

static const char *const kernels[] = {"scalar", "avx2", "avx512"};
static const struct optimizer optimizers[] = {
    {OPTIMIZER_ADD, .numbers = {}},
    {OPTIMIZER_REPLACE, .numbers = {}},
    {OPTIMIZER_SGD, .numbers = {0.1, 0.01}},
    {OPTIMIZER_SGD, .numbers = {0.1, 0.01, 0.9}},
    {OPTIMIZER_SGD, .nesterov = true, .numbers = {0.1, 0.01, 0.9}},
    {OPTIMIZER_ADAGRAD, .numbers = {0.1, 0.01, [NUMBER_EPS] = 1e-10, 0.1}},
    {OPTIMIZER_ADAGRAD, .rowwise = true, .numbers = {0.1, 0.01, [NUMBER_EPS] = 1e-10, 0.1}},
    {OPTIMIZER_ADAM, .numbers = {0.1, 0.01, 0, 0.9, 0.999, 1e-8}},
    {OPTIMIZER_ADAMW, .numbers = {0.1, 0.01, 0, 0.9, 0.999, 1e-8}},
};

static uint64_t random_state;

static uint64_t below(uint64_t n)
{
    random_state = random_state * 6364136223846793005 + 1442695040888963407;
    return (random_state >> 33) % n;
}

/* Some values are so small that a sum needs more than a double. */
static void draw(enum dtype dtype, void *values, size_t n, bool has_tiny)
{
    for (size_t i = 0; i < n; i++) {
        const double scale = has_tiny && below(40) == 0 ? 0x1p-90 : 0x1p-22;
        const double value = ((double)below(1 << 24) - 0x1p23) * scale;
        if (dtype == DTYPE_F32)
            ((float *)values)[i] = (float)value;
        else
            ((double *)values)[i] = value / 3;
    }
}

struct arrays {
    double of[3][ROWS * WIDTH_MAX]; /* the weights and two states, in either dtype */
};

struct pushes {
    uint64_t ids[PUSHES][PUSHED_ROWS];
    double values[PUSHES][PUSHED_ROWS * WIDTH_MAX];
    uint64_t weights[PUSHES];
    uint64_t weight;
};

static struct table table_of(struct arrays *arrays, const struct optimizer *optimizer,
                             enum dtype dtype, size_t width)
{
    struct table table = {(void *)arrays->of[0], dtype, width, {}, optimizer->rowwise ? 1 : width};
    for (size_t k = 0; k < 2; k++)
        if (optimizer_state_name(optimizer, (enum array_kind)(ARRAY_FIRST_STATE + k)) != nullptr)
            table.states[k] = (void *)arrays->of[1 + k];
    return table;
}

static void fold_rows(const struct pushes *pushes, const struct fold_rule *rule,
                      const struct formula *formula, const struct table *table)
{
    struct row_fold *fold = row_fold_new(PUSHES, PUSHES * PUSHED_ROWS, table->width, below(1000));
    for (size_t k = 0; k < PUSHES; k++)
        row_fold_add(fold, (struct rows){(const void *)pushes->ids[k],
                                         {pushes->values[k], rule->dtype, 0, pushes->weights[k]},
                                         PUSHED_ROWS});
    assert_true(row_fold_run(fold, rule, pushes->weight, formula, table));
    free(fold);
}

/* Treats one row like a dense node, whose fold other tests compare with GMP. */
static void fold_like_a_node(const struct pushes *pushes, const struct fold_rule *rule,
                             const struct formula *formula, const struct table *table, uint64_t row)
{
    const size_t size = dtype_size(table->dtype), bytes = table->width * size;
    const enum optimizer_kind kind = formula->optimizer->kind;
    struct tensor tensors[PUSHES * PUSHED_ROWS + 1];
    struct terms terms = {.tensors = tensors, .are_partial_sums = true};
    for (size_t k = 0; k < PUSHES; k++)
        for (size_t i = 0; i < PUSHED_ROWS; i++)
            if (pushes->ids[k][i] == row) {
                tensors[terms.count++] =
                    (struct tensor){(const char *)pushes->values[k] + i * bytes, rule->dtype, 0,
                                    pushes->weights[k]};
                terms.weight += pushes->weights[k];
            }
    if (terms.count == 0)
        return;
    struct updated to = {.weights = table->data + row * bytes, .n = table->width};
    for (size_t k = 0; k < 2 && table->states[k] != nullptr; k++)
        to.states[k] = table->states[k] + row * table->state_width * size;
    if (kind != OPTIMIZER_REPLACE)
        terms.weight = pushes->weight;
    if (kind == OPTIMIZER_ADD)
        terms.count += seeds_write(rule, to.weights, terms.weight, tensors + terms.count);
    double gradient[WIDTH_MAX];
    void *out = optimizer_takes_gradients(kind) ? gradient : to.weights;
    assert_true(fold_read(rule, nullptr, &terms, terms.count, to.n, out, 0, fold_blocks(to.n)));
    assert_true(out != gradient || formula_apply(formula, gradient, &to));
}

/* Returns the hash of the weights and states after three rounds. */
static uint64_t train(const struct optimizer *optimizer, enum dtype dtype, size_t width)
{
    static struct arrays got, expected;
    static struct pushes pushes;
    memset(&got, 0, sizeof got);
    for (uint64_t row = 0; row < ROWS; row++)
        uniform_fill(&(struct uniform){-0.5, 0.25, 7}, row << 60, dtype,
                     (char *)got.of[0] + row * width * dtype_size(dtype), width);
    expected = got;
    const struct table table = table_of(&got, optimizer, dtype, width);
    const struct table plain = table_of(&expected, optimizer, dtype, width);
    for (uint64_t step = 1; step <= 3; step++) {
        const bool is_sum = step == 2 && optimizer->kind != OPTIMIZER_REPLACE;
        const struct fold_rule rule = {dtype, ACCUMULATION_EXACT,
                                       is_sum ? REDUCTION_SUM : REDUCTION_MEAN, ROUNDING_OFF};
        const struct formula formula = formula_of(optimizer, dtype, 0.1, step * 50);
        pushes.weight = 0;
        for (size_t k = 0; k < PUSHES; k++) {
            pushes.weight += pushes.weights[k] = step == 3 ? 1 + below(FOLD_WEIGHT_MAX) : 1;
            draw(dtype, pushes.values[k], PUSHED_ROWS * width, k == 0);
            for (size_t i = 0; i < PUSHED_ROWS; i++)
                pushes.ids[k][i] = below(1 + below(ROWS));
        }
        fold_rows(&pushes, &rule, &formula, &table);
        for (uint64_t row = 0; row < ROWS; row++)
            fold_like_a_node(&pushes, &rule, &formula, &plain, row);
    }
    assert_memory_equal(&got, &expected, sizeof got);
    return xxh3(&got, sizeof got, 0);
}

/* The formulas are part of the stored format, so this number must never change. */
static void all_kernels_give_the_recorded_bits(void **)
{
    static const size_t widths[] = {1, 7, 16, 33, 100, WIDTH_MAX};
    for (size_t k = 0; k < sizeof kernels / sizeof *kernels; k++) {
        if (fold_kernels_choose(kernels[k]) == nullptr)
            continue;
        uint64_t hash = random_state = 0;
        for (size_t i = 0; i < sizeof optimizers / sizeof *optimizers; i++)
            for (size_t w = 0; w < sizeof widths / sizeof *widths; w++) {
                hash += train(&optimizers[i], DTYPE_F32, widths[w]);
                hash += train(&optimizers[i], DTYPE_F64, widths[w]);
            }
        assert_int_equal(hash, 0x632b53cbcae0bada);
    }
}

static void an_overflow_keeps_its_element(void **)
{
    for (size_t i = 2; i < sizeof optimizers / sizeof *optimizers; i++) {
        float weights[40], first[40] = {}, second[40] = {}, gradient[40];
        for (size_t k = 0; k < 40; k++) {
            weights[k] = k == 21 ? -FLT_MAX : 1;
            gradient[k] = k == 21 ? FLT_MAX : 1;
        }
        const struct formula formula = formula_of(&optimizers[i], DTYPE_F32, 0.1, 1);
        const bool has_state = optimizer_state_name(&optimizers[i], ARRAY_FIRST_STATE) != nullptr;
        const struct updated to = {weights, {has_state ? first : nullptr, second}, 40};
        assert_false(formula_apply(&formula, gradient, &to));
        assert_true(weights[21] == -FLT_MAX && first[21] == 0 && second[21] == 0);
        assert_true(optimizers[i].rowwise ? weights[20] == 1 && first[0] == 0 : weights[20] < 1);
    }
}

static void a_mean_of_rates_is_the_nearest_double(void **)
{
    mpq_t exact, term, error, other;
    mpq_inits(exact, term, error, other, nullptr);
    for (unsigned trial = 0; trial < 2000; trial++) {
        struct rate_sum sum = {};
        mpq_set_ui(exact, 0, 1);
        for (uint64_t n = 1 + below(9); sum.count < n;) {
            const double rate = ldexp((double)below(1 << 30) / 3, -10 - (int)below(60));
            rate_sum_add(&sum, rate);
            mpq_set_d(term, rate);
            mpq_add(exact, exact, term);
        }
        mpq_set_ui(term, sum.count, 1);
        mpq_div(exact, exact, term);
        const double mean = rate_sum_mean(&sum);
        mpq_set_d(error, mean);
        mpq_sub(error, error, exact);
        mpq_set_d(other, nextafter(mean, mpq_sgn(error) > 0 ? 0 : INFINITY));
        mpq_sub(other, other, exact);
        mpq_abs(error, error);
        mpq_abs(other, other);
        assert_true(mpq_cmp(error, other) <= 0);
    }
    mpq_clears(exact, term, error, other, nullptr);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(all_kernels_give_the_recorded_bits),
                                       cmocka_unit_test(an_overflow_keeps_its_element),
                                       cmocka_unit_test(a_mean_of_rates_is_the_nearest_double)};
    return cmocka_run_group_tests_name("update", tests, nullptr, nullptr);
}
