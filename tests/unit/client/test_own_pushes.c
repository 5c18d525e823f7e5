/* Tests lib/own_pushes.c and lib/goodbye.c with the real server of `gradfoldd --run`. */
#include <math.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "gradfold/gradfold.h"

static const float one = 1, not_a_number = NAN;

static gf_client *new_client(void)
{
    gf_client *client = NULL;
    assert_int_equal(gf_connect(NULL, NULL, &client, NULL), GF_OK);
    return client;
}

/* The job has two scalars. */
static gf_client *client_with_job(const char *name, uint32_t world_size)
{
    const gf_node nodes[] = {{.dtype = GF_F32}, {.dtype = GF_F32}};
    const gf_job_args args = {
        .size = sizeof args, .name = name, .nodes = nodes, .n_nodes = 2, .world_size = world_size};
    gf_client *client = new_client();
    assert_int_equal(gf_job_create(client, &args, NULL, NULL), GF_OK);
    return client;
}

/* Pushes a value to the node whose number is the sequence. Sequence 1 is final. */
static gf_op *submit(gf_client *client, gf_push_args args, const float *value)
{
    const gf_tensor tensor = {.node = args.sequence, .dtype = GF_F32, .data = value};
    gf_op *op = NULL;
    args.size = sizeof args;
    args.final = args.sequence == 1;
    args.tensors = &tensor;
    args.n_tensors = 1;
    assert_int_equal(gf_push_submit(client, &args, &op, NULL), GF_OK);
    return op;
}

static gf_code push(gf_client *client, gf_push_args args, const float *value, gf_error *error)
{
    gf_op *op = submit(client, args, value);
    const gf_code code = gf_op_wait(op, error);
    gf_op_free(op);
    return code;
}

static gf_code pull_at_once(gf_client *client, const char *job, uint64_t round)
{
    float sum = 0;
    gf_gradient gradient = {.node = 1, .data = &sum, .bytes = sizeof sum};
    const gf_pull_args args = {.size = sizeof args,
                               .job = job,
                               .round = round,
                               .gradients = &gradient,
                               .n_gradients = 1,
                               .no_wait = true};
    return gf_pull(client, &args, NULL, NULL);
}

static void a_final_push_fails_until_the_earlier_error_is_seen(void **state)
{
    const gf_push_args first = {.job = "unseen"}, last = {.job = "unseen", .sequence = 1};
    gf_client *client = client_with_job(first.job, 1);
    gf_error error;
    (void)state;
    gf_op *refused = submit(client, first, &not_a_number);
    for (int i = 0; i < 2; i++) {
        assert_int_equal(push(client, last, &one, &error), GF_NON_FINITE);
        assert_non_null(strstr(error.message, "earlier push with the sequence 0"));
    }
    assert_int_equal(pull_at_once(client, first.job, 0), GF_DEADLINE_EXCEEDED);
    assert_int_equal(gf_op_wait(refused, NULL), GF_NON_FINITE);
    assert_int_equal(push(client, last, &one, NULL), GF_OK);
    gf_op_free(refused);
    gf_close(client);
}

static void a_final_push_reports_the_error_of_a_freed_operation(void **state)
{
    const gf_push_args first = {.job = "freed"}, last = {.job = "freed", .sequence = 1};
    gf_client *client = client_with_job(first.job, 1);
    (void)state;
    gf_op *refused = submit(client, first, &not_a_number);
    assert_true(gf_flush(client, GF_NO_TIMEOUT));
    gf_op_free(refused);
    assert_int_equal(push(client, last, &one, NULL), GF_NON_FINITE);
    assert_int_equal(push(client, last, &one, NULL), GF_OK);
    gf_close(client);
}

static void a_reused_sequence_keeps_its_worker_from_being_final(void **state)
{
    const gf_push_args first = {.job = "reused"}, last = {.job = "reused", .sequence = 1};
    const float two = 2;
    gf_client *client = client_with_job(first.job, 1);
    (void)state;
    gf_op *ops[] = {submit(client, first, &one), submit(client, first, &two)};
    assert_int_equal(push(client, last, &one, NULL), GF_INVALID_ARGUMENT);
    gf_close(client);
    assert_int_equal(gf_op_wait(ops[1], NULL), GF_CONFLICT);
    gf_op_free(ops[0]);
    gf_op_free(ops[1]);
}

static void the_failure_of_one_worker_does_not_stop_another(void **state)
{
    gf_client *client = client_with_job("two", 2);
    (void)state;
    gf_op *refused = submit(client, (gf_push_args){.job = "two"}, &not_a_number);
    const gf_push_args other = {.job = "two", .worker = 1, .sequence = 1};
    assert_int_equal(push(client, other, &one, NULL), GF_OK);
    gf_op_free(refused);
    gf_close(client);
}

static void the_weight_0_never_meets_a_weight_above_1(void **state)
{
    const struct {
        const char *job;
        uint32_t first, second;
        gf_code code;
    } rows[] = {{"0-2", 0, 2, GF_INVALID_ARGUMENT},
                {"2-0", 2, 0, GF_INVALID_ARGUMENT},
                {"1-2", 1, 2, GF_OK},
                {"0-1", 0, 1, GF_OK}};
    (void)state;
    for (size_t i = 0; i < sizeof rows / sizeof *rows; i++) {
        gf_client *client = client_with_job(rows[i].job, 2);
        const gf_push_args first = {.job = rows[i].job, .weight = rows[i].first};
        const gf_push_args second = {.job = rows[i].job, .worker = 1, .weight = rows[i].second};
        assert_int_equal(push(client, first, &one, NULL), GF_OK);
        assert_int_equal(push(client, second, &one, NULL), rows[i].code);
        gf_close(client);
    }
}

static void a_pull_must_not_name_a_node_twice(void **state)
{
    float sums[3];
    gf_gradient gradients[3];
    const gf_pull_args args = {
        .size = sizeof args, .job = "twice", .gradients = gradients, .n_gradients = 3};
    gf_client *client = client_with_job(args.job, 1);
    gf_error error;
    (void)state;
    for (size_t i = 0; i < 3; i++)
        gradients[i] = (gf_gradient){.node = i % 2, .data = &sums[i], .bytes = sizeof *sums};
    assert_int_equal(gf_pull(client, &args, NULL, &error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(error.message, ".node"));
    gf_close(client);
}

/* After a goodbye, different data belong to another run. After a failure, they are a restart. */
static void only_an_orderly_end_finishes_a_run(void **state)
{
    const float two = 2;
    (void)state;
    for (int is_orderly = 0; is_orderly <= 1; is_orderly++) {
        const gf_push_args last = {.job = is_orderly ? "closed" : "aborted", .sequence = 1};
        gf_client *client = client_with_job(last.job, 1);
        assert_int_equal(push(client, last, &one, NULL), GF_OK);
        while (pull_at_once(client, last.job, GF_NEWEST_ROUND) == GF_DEADLINE_EXCEEDED)
            ;
        (is_orderly ? gf_close : gf_abort)(client);
        client = new_client();
        assert_int_equal(push(client, last, &two, NULL),
                         is_orderly ? GF_ALREADY_EXISTS : GF_CONFLICT);
        assert_int_equal(pull_at_once(client, last.job, 0), is_orderly ? GF_ALREADY_EXISTS : GF_OK);
        gf_close(client);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_final_push_fails_until_the_earlier_error_is_seen),
        cmocka_unit_test(a_final_push_reports_the_error_of_a_freed_operation),
        cmocka_unit_test(a_reused_sequence_keeps_its_worker_from_being_final),
        cmocka_unit_test(the_failure_of_one_worker_does_not_stop_another),
        cmocka_unit_test(the_weight_0_never_meets_a_weight_above_1),
        cmocka_unit_test(a_pull_must_not_name_a_node_twice),
        cmocka_unit_test(only_an_orderly_end_finishes_a_run),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
