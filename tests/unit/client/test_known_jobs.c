/* Tests lib/known_jobs.c with the real server of `gradfoldd --run`. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "gradfold/gradfold.h"

static gf_client *connect_client(void)
{
    gf_client *client = NULL;
    assert_int_equal(gf_connect(NULL, NULL, &client, NULL), GF_OK);
    return client;
}

static uint64_t create(gf_client *client)
{
    gf_job *job = NULL;
    const gf_node node = {.name = "w", .dtype = GF_F32};
    const gf_job_args spec = {
        .size = sizeof spec, .name = "model", .world_size = 2, .nodes = &node, .n_nodes = 1};
    assert_int_equal(gf_job_create(client, &spec, &job, NULL), GF_OK);
    const uint64_t id = job->id;
    gf_job_free(job);
    return id;
}

static gf_code push(gf_client *client, uint64_t job_id, gf_error *error)
{
    const gf_push_args args = {.size = sizeof args, .job = "model", .job_id = job_id};
    return gf_push(client, &args, NULL, error);
}

static gf_code pull(gf_client *client)
{
    float sum;
    gf_gradient gradient = {.data = &sum, .bytes = sizeof sum};
    const gf_pull_args args = {
        .size = sizeof args, .job = "model", .gradients = &gradient, .n_gradients = 1};
    return gf_pull(client, &args, NULL, NULL);
}

static void a_job_that_was_created_anew_is_not_taken_for_the_old_one(void **state)
{
    gf_client *owner = connect_client();
    gf_client *workers[] = {connect_client(), connect_client(), connect_client(), connect_client()};
    gf_error error;
    (void)state;
    const uint64_t old_id = create(owner);
    assert_int_equal(push(owner, 0, NULL), GF_OK);
    assert_int_equal(gf_round_close(owner, "model", NULL, 0, 0, NULL, NULL), GF_OK);
    assert_int_equal(create(workers[0]), old_id); /* each worker meets the job in another way */
    assert_int_equal(gf_job_describe(workers[1], "model", NULL, 0, NULL, NULL), GF_OK);
    assert_int_equal(push(workers[2], 0, NULL), GF_OK);
    assert_int_equal(pull(workers[3]), GF_OK);

    assert_int_equal(gf_job_delete(owner, "model", NULL, 0, NULL), GF_OK);
    assert_int_not_equal(create(owner), old_id);
    for (size_t i = 0; i < sizeof workers / sizeof *workers; i++) {
        assert_int_equal(push(workers[i], 0, &error), GF_NOT_FOUND);
        assert_non_null(strstr(error.message, "another job was created with this name"));
        assert_int_equal(pull(workers[i]), GF_NOT_FOUND);
        assert_int_equal(gf_round_close(workers[i], "model", NULL, 0, 0, NULL, NULL), GF_NOT_FOUND);
        assert_int_equal(gf_job_end(workers[i], "model", 0, NULL), GF_NOT_FOUND);
        assert_int_equal(gf_job_describe(workers[i], "model", NULL, 0, NULL, NULL), GF_OK);
        assert_int_equal(push(workers[i], 0, NULL), GF_OK);
        assert_int_equal(push(workers[i], old_id, NULL), GF_NOT_FOUND);
        gf_close(workers[i]);
    }
    gf_close(owner);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_job_that_was_created_anew_is_not_taken_for_the_old_one),
    };
    return cmocka_run_group_tests_name("client: known jobs", tests, NULL, NULL);
}
