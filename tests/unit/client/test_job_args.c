/* Tests lib/spec.c and lib/job.c with the real server of `gradfoldd --run`. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "gradfold/gradfold.h"

static const uint64_t shape[] = {2, 3};
static const gf_node weight = {.name = "weight", .dtype = GF_F32, .shape = shape, .ndim = 2};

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

static void a_job_has_the_rules_of_its_arguments(void **state)
{
    const gf_node nodes[] = {weight, {.dtype = GF_F64, .frozen = true}};
    const gf_part part = {.name = "head", .number = 1};
    const gf_job_args args = {.size = sizeof args,
                              .name = "rules",
                              .nodes = nodes,
                              .n_nodes = 2,
                              .world_size = 3,
                              .quorum = 2,
                              .grace_ms = 50,
                              .reduction = GF_MEAN,
                              .accumulation = GF_IN_ORDER,
                              .non_finite = GF_PROPAGATE,
                              .durability = GF_IN_MEMORY,
                              .retain_rounds = 5,
                              .round_bytes = 4096,
                              .part = &part};
    gf_job *job = NULL;
    assert_int_equal(gf_job_create(*state, &args, &job, NULL), GF_OK);
    assert_true(job->created);
    gf_job_free(job);

    assert_int_equal(gf_job_describe(*state, "rules", &part, 0, &job, NULL), GF_OK);
    assert_int_equal(job->size, sizeof *job);
    assert_string_equal(job->part, "head");
    assert_int_equal(job->world_size, 3);
    assert_int_equal(job->quorum, 2);
    assert_int_equal(job->grace_ms, 50);
    assert_int_equal(job->reduction, GF_MEAN);
    assert_int_equal(job->accumulation, GF_IN_ORDER);
    assert_int_equal(job->non_finite, GF_PROPAGATE);
    assert_int_equal(job->durability, GF_IN_MEMORY);
    assert_int_equal(job->retain_rounds, 5);
    assert_int_equal(job->round_bytes, 4096);
    assert_int_equal(job->n_nodes, 2);
    assert_memory_equal(job->nodes[0].shape, shape, sizeof shape);
    assert_string_equal(job->nodes[1].name, "");
    assert_true(job->nodes[1].frozen);
    gf_job_free(job);
}

static void fields_behind_smaller_arguments_have_their_defaults(void **state)
{
    const gf_job_args args = {.size = offsetof(gf_job_args, quorum),
                              .name = "older",
                              .nodes = &weight,
                              .n_nodes = 1,
                              .world_size = 3};
    gf_job_args older;
    gf_job *job = NULL;
    memset(&older, 0xff, sizeof older); /* must not be read behind the older structure */
    memcpy(&older, &args, args.size);
    assert_int_equal(gf_job_create(*state, &older, &job, NULL), GF_OK);
    assert_int_equal(job->quorum, 3);
    assert_int_equal(job->reduction, GF_SUM);
    assert_int_equal(job->retain_rounds, 2);
    gf_job_free(job);
}

static void unknown_fields_of_larger_arguments_must_be_zero(void **state)
{
    struct {
        gf_job_args args;
        uint64_t unknown;
    } newer = {.args = {.size = sizeof newer,
                        .name = "newer",
                        .nodes = &weight,
                        .n_nodes = 1,
                        .world_size = 1}};
    assert_int_equal(gf_job_create(*state, &newer.args, NULL, NULL), GF_OK);
    newer.unknown = 1;
    assert_int_equal(gf_job_create(*state, &newer.args, NULL, NULL), GF_INVALID_ARGUMENT);
}

static void unknown_fields_of_an_optimizer_must_be_zero(void **state)
{
    const gf_optimizer newer = {.kind = GF_ADD, .reserved = {0, 0, 1}};
    const gf_node nodes[] = {weight, {.dtype = GF_F32, .optimizer = &newer}};
    const gf_job_args args = {
        .size = sizeof args, .name = "node", .nodes = nodes, .n_nodes = 2, .world_size = 1};
    gf_error error;
    assert_int_equal(gf_job_create(*state, &args, NULL, &error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(error.message, "gf_optimizer sets a field"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_job_has_the_rules_of_its_arguments),
        cmocka_unit_test(fields_behind_smaller_arguments_have_their_defaults),
        cmocka_unit_test(unknown_fields_of_larger_arguments_must_be_zero),
        cmocka_unit_test(unknown_fields_of_an_optimizer_must_be_zero),
    };
    return cmocka_run_group_tests(tests, connect_client, close_client);
}
