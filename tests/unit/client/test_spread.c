/* What only C can do with a spread job, with the real server of `gradfoldd --run`. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "gradfold/gradfold.h"

enum {
    N = 100000
};

static const uint64_t shape[] = {N};
static const gf_node nodes[] = {{.dtype = GF_F32, .shape = shape, .ndim = 1},
                                {.dtype = GF_F32, .shape = shape, .ndim = 1}};
static float values[N];
static const gf_tensor tensors[] = {{0, GF_F32, shape, 1, values}, {0, GF_F32, shape, 1, values}};

/* Returns a handle that does not know the new job. */
static gf_client *create_job(const char *name, uint32_t world_size)
{
    const gf_job_args args = {.size = sizeof args,
                              .name = name,
                              .nodes = nodes,
                              .n_nodes = 2,
                              .world_size = world_size,
                              .spread = true};
    gf_client *client = NULL;
    assert_int_equal(gf_connect(NULL, NULL, &client, NULL), GF_OK);
    assert_int_equal(gf_job_create(client, &args, NULL, NULL), GF_OK);
    gf_close(client);
    assert_int_equal(gf_connect(NULL, NULL, &client, NULL), GF_OK);
    return client;
}

static gf_push_args push_to(const char *job)
{
    return (gf_push_args){.size = sizeof(gf_push_args),
                          .job = job,
                          .final = true,
                          .tensors = tensors,
                          .n_tensors = 1};
}

static void a_share_refuses_a_handle_until_it_knows_the_job(void **state)
{
    gf_client *client = create_job("unknown", 1);
    const gf_push_args push = push_to("unknown");
    gf_gradient sum = {.bytes = sizeof values};
    const gf_pull_args pull = {
        .size = sizeof pull, .job = "unknown", .gradients = &sum, .n_gradients = 1, .view = true};
    gf_pull_result pulled;
    gf_error error;
    gf_op *ops[2];
    (void)state;
    assert_int_equal(gf_push_submit(client, &push, &ops[0], NULL), GF_OK);
    assert_int_equal(gf_pull_submit(client, &pull, &ops[1], NULL), GF_OK);
    for (int i = 0; i < 2; i++) {
        assert_int_equal(gf_op_wait(ops[i], &error), GF_INVALID_ARGUMENT);
        assert_non_null(strstr(error.message, "Create or describe the job first"));
        gf_op_free(ops[i]);
    }
    values[N - 1] = 5;
    assert_int_equal(gf_push_pull(client, &push, &pull, NULL, &pulled, NULL), GF_OK);
    assert_memory_equal(sum.data, values, sizeof values);
    gf_view_free(pulled.view);
    gf_close(client);
}

static void the_rule_for_weights_applies_to_the_whole_push(void **state)
{
    gf_client *client = create_job("weighted", 3);
    gf_push_args push = push_to("weighted");
    gf_push_result pushed;
    (void)state;
    push.weight = 7;
    assert_int_equal(gf_push(client, &push, NULL, NULL), GF_OK);
    push.worker = 1;
    push.weight = 0;
    assert_int_equal(gf_push(client, &push, NULL, NULL), GF_INVALID_ARGUMENT);
    push.weight = 1;
    push.n_tensors = 2; /* of one node */
    assert_int_equal(gf_push(client, &push, NULL, NULL), GF_INVALID_ARGUMENT);
    push.n_tensors = 1;
    assert_int_equal(gf_push(client, &push, &pushed, NULL), GF_OK);
    assert_int_equal(pushed.verdict, GF_ACCEPTED);
    push.worker = 2;
    push.weight = 0;
    push.n_tensors = 0;
    gf_gradient sum = {.data = values, .bytes = sizeof values};
    const gf_pull_args pull = {
        .size = sizeof pull, .job = "weighted", .gradients = &sum, .n_gradients = 1};
    assert_int_equal(gf_push_pull(client, &push, &pull, NULL, NULL, NULL), GF_OK);
    assert_true(sum.contributions == 2 && sum.weight == 8);
    gf_close(client);
}

static void operations_outlive_their_handle(void **state)
{
    gf_client *client = create_job("closed", 2);
    const gf_push_args push = push_to("closed");
    gf_gradient sum = {.bytes = sizeof values};
    const gf_pull_args pull = {
        .size = sizeof pull, .job = "closed", .gradients = &sum, .n_gradients = 1, .view = true};
    gf_op *op = NULL;
    (void)state;
    assert_int_equal(gf_job_describe(client, "closed", NULL, 0, NULL, NULL), GF_OK);
    assert_int_equal(gf_push_pull_submit(client, &push, &pull, &op, NULL), GF_OK);
    assert_true(gf_flush(client, GF_NO_TIMEOUT));
    gf_close(client);
    assert_int_equal(gf_op_wait(op, NULL), GF_CLIENT_CANCELLED);
    assert_true(gf_op_push_result(op, &(gf_push_result){0}));
    gf_op_free(op);
}

static void held_rows_reach_the_memory_of_a_handle_that_did_not_know_the_job(void **state)
{
    const gf_node table = {
        .dtype = GF_F32, .shape = (uint64_t[]){0}, .ndim = 1, .rows = 2, .capacity = 9};
    const gf_job_args args = {.size = sizeof args,
                              .name = "held",
                              .nodes = &table,
                              .n_nodes = 1,
                              .world_size = 1,
                              .holds_weights = true,
                              .spread = true};
    const uint64_t two[] = {2};
    const gf_tensor rows[] = {{0, GF_I64, two, 1, (int64_t[]){-7, -7}},
                              {0, GF_F32, two, 1, (float[]){1, 2}}};
    const gf_push_args push = {.size = sizeof push,
                               .job = "held",
                               .round = GF_OPEN_ROUND,
                               .sequence = GF_NEW_SEQUENCE,
                               .final = true,
                               .tensors = rows,
                               .n_tensors = 2};
    float row = 0;
    int64_t id = 0;
    gf_gradient stored[] = {{.data = &row, .bytes = sizeof row},
                            {.node = GF_IDS_OF(0), .data = &id, .bytes = sizeof id}};
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = "held",
                               .round = GF_NEWEST_ROUND,
                               .gradients = stored,
                               .n_gradients = 2};
    gf_client *client = nullptr;
    gf_op *op = nullptr;
    (void)state;
    assert_int_equal(gf_connect(nullptr, nullptr, &client, nullptr), GF_OK);
    assert_int_equal(gf_job_create(client, &args, nullptr, nullptr), GF_OK);
    gf_close(client);
    assert_int_equal(gf_connect(nullptr, nullptr, &client, nullptr), GF_OK);
    assert_int_equal(gf_push_pull(client, &push, &pull, nullptr, nullptr, nullptr), GF_OK);
    assert_true(row == 3 && id == -7);
    stored[0].bytes = 0;
    assert_int_equal(gf_pull(client, &pull, nullptr, nullptr), GF_CLIENT_BUFFER);
    assert_int_equal(gf_push_pull_submit(client, &push, &pull, &op, nullptr), GF_OK);
    gf_close(client);
    assert_int_not_equal(gf_op_wait(op, nullptr), GF_OK);
    gf_op_free(op);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_share_refuses_a_handle_until_it_knows_the_job),
        cmocka_unit_test(the_rule_for_weights_applies_to_the_whole_push),
        cmocka_unit_test(operations_outlive_their_handle),
        cmocka_unit_test(held_rows_reach_the_memory_of_a_handle_that_did_not_know_the_job),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
