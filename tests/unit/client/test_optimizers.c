/* Tests lib/spec.c, lib/job.c, lib/loading.c, lib/push.c and lib/pull.c with optimizers and raw ids,
 * and with the real server of `gradfoldd --run`. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "gradfold/gradfold.h"

static const uint64_t raw_shape[] = {0, 2}, two_rows[] = {2, 2};
static const gf_optimizer sgd = {.kind = GF_SGD, .lr = 1};
static const gf_uniform uniform = {.low = 10, .high = 20, .seed = UINT64_MAX};
static const gf_node nodes[] = {
    {.name = "user",
     .dtype = GF_F32,
     .shape = raw_shape,
     .ndim = 2,
     .rows = 2,
     .capacity = 1 << 20,
     .init = &uniform},
    {.name = "own", .dtype = GF_F32, .optimizer = &sgd},
    {.name = "other", .dtype = GF_F32, .optimizer = &sgd},
    {.name = "shared", .dtype = GF_F32},
};
static const int64_t ids[] = {INT64_MAX, INT64_MIN};
static const float values[] = {1, 2, 3, 4};
static const gf_tensor rows[] = {{0, GF_I64, two_rows, 1, ids}, {0, GF_F32, two_rows, 2, values}};

static int connect_client(void **state)
{
    gf_client *client = nullptr;
    const gf_code code = gf_connect(nullptr, nullptr, &client, nullptr);
    *state = client;
    return code == GF_OK ? 0 : -1;
}

static int close_client(void **state)
{
    gf_close(*state);
    return 0;
}

static gf_job_args job_named(const char *name)
{
    return (gf_job_args){.size = sizeof(gf_job_args),
                         .name = name,
                         .nodes = nodes,
                         .n_nodes = 4,
                         .world_size = 1,
                         .holds_weights = true,
                         .optimizer = &sgd};
}

/* Gives each of the three scalars the gradient 1. */
static gf_push_args push_with_rates(const char *job, const gf_rate *rates, size_t n_rates)
{
    static const gf_tensor ones[] = {{1, GF_F32, nullptr, 0, values},
                                     {2, GF_F32, nullptr, 0, values},
                                     {3, GF_F32, nullptr, 0, values}};
    return (gf_push_args){.size = sizeof(gf_push_args),
                          .job = job,
                          .round = GF_OPEN_ROUND,
                          .sequence = GF_NEW_SEQUENCE,
                          .final = true,
                          .tensors = ones,
                          .n_tensors = 3,
                          .rates = rates,
                          .n_rates = n_rates};
}

static void assert_scalars(gf_client *client, const char *job, const float expected[static 3])
{
    float scalars[3];
    gf_gradient gradients[3];
    for (size_t i = 0; i < 3; i++)
        gradients[i] = (gf_gradient){.node = i + 1, .data = &scalars[i], .bytes = sizeof(float)};
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = job,
                               .round = GF_NEWEST_ROUND,
                               .gradients = gradients,
                               .n_gradients = 3};
    assert_int_equal(gf_pull(client, &pull, nullptr, nullptr), GF_OK);
    assert_memory_equal(scalars, expected, sizeof scalars);
}

static void a_job_is_described_with_its_optimizers_and_rows(void **state)
{
    const gf_optimizer adamw = {.kind = GF_ADAMW,
                                .lr = 1e-3,
                                .weight_decay = 1e-2,
                                .beta1 = 0.9,
                                .beta2 = 0.999,
                                .eps = 1e-8};
    gf_job_args args = job_named("described");
    args.optimizer = &adamw;
    args.initial = rows;
    args.n_initial = 2;
    gf_job *job = nullptr;
    assert_int_equal(gf_job_create(*state, &args, nullptr, nullptr), GF_OK);
    assert_int_equal(gf_job_describe(*state, args.name, nullptr, 0, &job, nullptr), GF_OK);
    const gf_optimizer *got = job->optimizer;
    assert_true(got->kind == GF_ADAMW && got->lr == 1e-3 && got->weight_decay == 1e-2);
    assert_true(got->beta1 == 0.9 && got->beta2 == 0.999 && got->eps == 1e-8);
    assert_true(job->nodes[1].optimizer->kind == GF_SGD && job->nodes[1].optimizer->lr == 1);
    assert_true(job->nodes[0].optimizer == nullptr && job->nodes[1].init == nullptr);
    assert_memory_equal(job->nodes[0].init, &uniform, sizeof uniform);
    assert_int_equal(job->nodes[0].capacity, 1 << 20);
    assert_true(job->stored_rows[0] == 2 && job->stored_rows[1] == 0);
    gf_job_free(job);
}

/* The ids and the rows need several pieces each. */
static void a_view_has_all_stored_rows_with_their_ids(void **state)
{
    enum {
        N = 200 * 1000
    };
    const uint64_t shape[] = {N, 2};
    int64_t *many_ids = calloc(N, sizeof *many_ids);
    float(*many_rows)[2] = calloc(N, sizeof *many_rows);
    for (int64_t i = 0; i < N; i++) {
        many_ids[i] = -i * 1000003;
        many_rows[i][1] = (float)i;
    }
    gf_job_args args = job_named("all");
    args.initial = (gf_tensor[]){{0, GF_I64, shape, 1, many_ids}, {0, GF_F32, shape, 2, many_rows}};
    args.n_initial = 2;
    assert_int_equal(gf_job_create(*state, &args, nullptr, nullptr), GF_OK);
    free(many_ids);
    free(many_rows);

    gf_gradient gradients[] = {{.node = 0, .bytes = GF_ANY_BYTES},
                               {.node = GF_IDS_OF(0), .dtype = GF_I64, .bytes = GF_ANY_BYTES}};
    gf_pull_args pull = {.size = sizeof pull,
                         .job = args.name,
                         .round = GF_NEWEST_ROUND,
                         .gradients = gradients,
                         .n_gradients = 2};
    gf_pull_result result;
    assert_int_equal(gf_pull(*state, &pull, &result, nullptr), GF_INVALID_ARGUMENT);
    pull.view = true;
    assert_int_equal(gf_pull(*state, &pull, &result, nullptr), GF_OK);
    assert_int_equal(gradients[0].bytes, N * sizeof *many_rows);
    assert_int_equal(gradients[1].bytes, N * sizeof *many_ids);
    const float *pulled_rows = gradients[0].data;
    const int64_t *pulled_ids = gradients[1].data;
    int64_t sum = 0;
    for (size_t i = 0; i < N; i++) {
        assert_true(pulled_ids[i] == -(int64_t)pulled_rows[2 * i + 1] * 1000003);
        sum += (int64_t)pulled_rows[2 * i + 1];
    }
    assert_int_equal(sum, (int64_t)N * (N - 1) / 2);
    gf_view_free(result.view);
}

static void wrong_initial_rows_create_nothing(void **state)
{
    const struct {
        gf_tensor tensors[2];
        size_t n;
        gf_code code;
    } cases[] = {
        {{rows[0]}, 1, GF_INVALID_ARGUMENT},
        {{rows[1]}, 1, GF_INVALID_ARGUMENT},
        {{rows[0], rows[0]}, 2, GF_INVALID_ARGUMENT},
        {{{0, GF_I64, (uint64_t[]){1}, 1, ids}, rows[1]}, 2, GF_SHAPE_MISMATCH},
        {{rows[0], {0, GF_F32, (uint64_t[]){2, 1}, 2, values}}, 2, GF_SHAPE_MISMATCH},
        {{rows[0], {0, GF_F32, nullptr, 0, values}}, 2, GF_SHAPE_MISMATCH},
        {{{0, GF_I32, two_rows, 1, ids}, rows[1]}, 2, GF_DTYPE_MISMATCH},
        {{{0, GF_I64, two_rows, 1, nullptr}, rows[1]}, 2, GF_INVALID_ARGUMENT},
        {{{0, GF_I64, two_rows, 1, (int64_t[]){5, 5}}, rows[1]}, 2, GF_INVALID_ARGUMENT},
        {{{GF_IDS_OF(0), GF_I64, two_rows, 1, ids}, rows[1]}, 2, GF_UNKNOWN_NODE},
    };
    gf_job_args args = job_named("wrong");
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        args.initial = cases[i].tensors;
        args.n_initial = cases[i].n;
        assert_int_equal(gf_job_create(*state, &args, nullptr, nullptr), cases[i].code);
        assert_int_equal(gf_job_describe(*state, "wrong", nullptr, 0, nullptr, nullptr),
                         GF_NOT_FOUND);
    }
}

static void rates_are_copied_and_may_have_any_order(void **state)
{
    const gf_job_args args = job_named("rates");
    assert_int_equal(gf_job_create(*state, &args, nullptr, nullptr), GF_OK);
    gf_rate rates[] = {{2, 0.25}, {GF_JOB_OPTIMIZER, 8}, {1, 0}};
    gf_push_args push = push_with_rates(args.name, rates, 3);
    gf_op *op = nullptr;
    assert_int_equal(gf_push_submit(*state, &push, &op, nullptr), GF_OK);
    memset(rates, 0, sizeof rates);
    assert_int_equal(gf_op_wait(op, nullptr), GF_OK);
    gf_op_free(op);
    assert_scalars(*state, args.name, (float[]){0, -0.25f, -8});

    push = push_with_rates(args.name, &(gf_rate){GF_JOB_OPTIMIZER, 0}, 1);
    assert_int_equal(gf_push(*state, &push, nullptr, nullptr), GF_OK);
    assert_scalars(*state, args.name, (float[]){-1, -1.25f, -8});
}

static void a_push_with_wrong_rates_changes_nothing(void **state)
{
    const gf_job_args args = job_named("wrong-rates");
    assert_int_equal(gf_job_create(*state, &args, nullptr, nullptr), GF_OK);
    const struct {
        const gf_rate *rates;
        size_t n;
        gf_code code;
    } cases[] = {
        {nullptr, 1, GF_INVALID_ARGUMENT},
        {(gf_rate[]){{1, 1}, {2, 1}, {1, 1}}, 3, GF_INVALID_ARGUMENT},
        {(gf_rate[]){{GF_JOB_OPTIMIZER, 1}, {GF_JOB_OPTIMIZER, 2}}, 2, GF_INVALID_ARGUMENT},
        {(gf_rate[]){{(UINT64_C(1) << 32) + 1, 1}}, 1, GF_UNKNOWN_NODE},
        {(gf_rate[]){{1, -1}}, 1, GF_INVALID_ARGUMENT},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        const gf_push_args push = push_with_rates(args.name, cases[i].rates, cases[i].n);
        assert_int_equal(gf_push(*state, &push, nullptr, nullptr), cases[i].code);
    }
    assert_scalars(*state, args.name, (float[]){0, 0, 0});
}

static void a_spread_job_of_sums_takes_no_optimizer_and_no_rate(void **state)
{
    const gf_node scalars[] = {
        {.dtype = GF_F32}, {.dtype = GF_F32}, {.dtype = GF_F32}, {.dtype = GF_F32}};
    gf_job_args args = job_named("spread");
    args.nodes = scalars;
    args.holds_weights = false;
    args.spread = true;
    gf_error error;
    assert_int_equal(gf_job_create(*state, &args, nullptr, &error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(error.message, "need a job that holds weights"));
    args.optimizer = nullptr;
    assert_int_equal(gf_job_create(*state, &args, nullptr, nullptr), GF_OK);
    gf_push_args push = push_with_rates(args.name, &(gf_rate){1, 1}, 1);
    push.round = 0;
    assert_int_equal(gf_push(*state, &push, nullptr, &error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(error.message, "a spread job of sums has no optimizer"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_job_is_described_with_its_optimizers_and_rows),
        cmocka_unit_test(a_view_has_all_stored_rows_with_their_ids),
        cmocka_unit_test(wrong_initial_rows_create_nothing),
        cmocka_unit_test(rates_are_copied_and_may_have_any_order),
        cmocka_unit_test(a_push_with_wrong_rates_changes_nothing),
        cmocka_unit_test(a_spread_job_of_sums_takes_no_optimizer_and_no_rate),
    };
    return cmocka_run_group_tests(tests, connect_client, close_client);
}
