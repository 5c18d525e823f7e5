/* Tests lib/loading.c and lib/pulled_rows.c with the real server of `gradfoldd --run`. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "gradfold/gradfold.h"

static const uint64_t table_shape[] = {3, 2};
static const float first_table[] = {0, 1, 2, 3, 4, 5};
static const gf_node nodes[] = {
    {.name = "table", .dtype = GF_F32, .shape = table_shape, .ndim = 2, .rows = 2},
    {.name = "sums", .dtype = GF_F64, .shape = table_shape, .ndim = 1, .rows = 2},
};
static const gf_tensor first = {0, GF_F32, table_shape, 2, first_table};

static int connect_client(void **state)
{
    gf_client *client = NULL;
    const gf_code code = gf_connect(NULL, NULL, &client, NULL);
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
                         .n_nodes = 2,
                         .world_size = 1,
                         .initial = &first,
                         .n_initial = 1};
}

static void rows_are_added_to_the_initial_version(void **state)
{
    gf_job_args args = job_named("rows");
    args.initial_version = 7;
    gf_job *job = NULL;
    assert_int_equal(gf_job_create(*state, &args, &job, NULL), GF_OK);
    assert_true(job->created && job->holds_weights && !job->is_loading);
    assert_int_equal(job->version, 7);
    gf_job_free(job);

    const int64_t ids[] = {2, 2, 0};
    const uint64_t shape[] = {2, 2};
    const float change[] = {10, 20, 100, 200};
    const gf_tensor tensors[] = {{0, GF_I64, shape, 1, ids}, {0, GF_F32, shape, 2, change}};
    const gf_push_args push = {.size = sizeof push,
                               .job = "rows",
                               .round = GF_OPEN_ROUND,
                               .sequence = GF_NEW_SEQUENCE,
                               .final = true,
                               .tensors = tensors,
                               .n_tensors = 2};
    float table[4];
    double sum = 1;
    gf_gradient gradients[] = {{.node = 1, .data = &sum, .bytes = sizeof sum},
                               {.node = 0, .data = table, .bytes = sizeof table}};
    const gf_rows rows[] = {{1, ids + 1, 2}, {0, ids, 1}};
    gf_pull_args pull = {.size = sizeof pull,
                         .job = "rows",
                         .round = GF_NEWEST_ROUND,
                         .gradients = gradients,
                         .n_gradients = 2,
                         .rows = rows,
                         .n_rows = 2};
    gf_pull_result pulled;
    assert_int_equal(gf_push(*state, &push, NULL, NULL), GF_OK);
    assert_int_equal(gf_push_pull(*state, &push, &pull, NULL, &pulled, NULL), GF_OK);
    const float expected[] = {224, 445, 0, 1};
    assert_int_equal(pulled.round, 9);
    assert_memory_equal(table, expected, sizeof expected);
    assert_true(sum == 0);

    pull.view = true;
    assert_int_equal(gf_pull(*state, &pull, &pulled, NULL), GF_OK);
    assert_memory_equal(gradients[1].data, expected, sizeof expected);
    gf_view_free(pulled.view);

    assert_int_equal(gf_job_describe(*state, "rows", NULL, 0, &job, NULL), GF_OK);
    assert_int_equal(job->version, 9);
    assert_int_equal(job->nodes[0].rows, 2);
    gf_job_free(job);
}

static void wrong_initial_tensors_create_nothing(void **state)
{
    const struct {
        gf_tensor tensor;
        gf_code code;
    } cases[] = {
        {{2, GF_F32, table_shape, 2, first_table}, GF_UNKNOWN_NODE},
        {{0, GF_F16, table_shape, 2, first_table}, GF_DTYPE_MISMATCH},
        {{0, GF_F32, table_shape, 1, first_table}, GF_SHAPE_MISMATCH},
        {{0, GF_F32, NULL, 2, first_table}, GF_INVALID_ARGUMENT},
        {{0, GF_F32, table_shape, 2, NULL}, GF_INVALID_ARGUMENT},
    };
    gf_job_args args = job_named("wrong");
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        args.initial = &cases[i].tensor;
        assert_int_equal(gf_job_create(*state, &args, NULL, NULL), cases[i].code);
    }
    args.initial = NULL;
    assert_int_equal(gf_job_create(*state, &args, NULL, NULL), GF_INVALID_ARGUMENT);
    assert_int_equal(gf_job_describe(*state, "wrong", NULL, 0, NULL, NULL), GF_NOT_FOUND);
}

static void wrong_rows_are_refused(void **state)
{
    const gf_job_args args = job_named("refusals");
    assert_int_equal(gf_job_create(*state, &args, NULL, NULL), GF_OK);
    const int64_t id = 1;
    float row[2];
    gf_gradient gradient = {.node = 0, .data = row, .bytes = sizeof row};
    const struct {
        const gf_rows *rows;
        size_t n_rows;
        gf_code code;
    } cases[] = {
        {NULL, 1, GF_INVALID_ARGUMENT},
        {(gf_rows[]){{1, &id, 1}}, 1, GF_INVALID_ARGUMENT},
        {(gf_rows[]){{0, NULL, 1}}, 1, GF_INVALID_ARGUMENT},
        {(gf_rows[]){{0, &id, 1}, {0, &id, 1}}, 2, GF_INVALID_ARGUMENT},
        {(gf_rows[]){{0, &id, SIZE_MAX}}, 1, GF_TOO_LARGE},
        {(gf_rows[]){{0, NULL, 0}}, 1, GF_CLIENT_BUFFER},
        {(gf_rows[]){{0, &id, 1}}, 1, GF_OK},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        const gf_pull_args pull = {.size = sizeof pull,
                                   .job = "refusals",
                                   .gradients = &gradient,
                                   .n_gradients = 1,
                                   .rows = cases[i].rows,
                                   .n_rows = cases[i].n_rows};
        assert_int_equal(gf_pull(*state, &pull, NULL, NULL), cases[i].code);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(rows_are_added_to_the_initial_version),
        cmocka_unit_test(wrong_initial_tensors_create_nothing),
        cmocka_unit_test(wrong_rows_are_refused),
    };
    return cmocka_run_group_tests(tests, connect_client, close_client);
}
