/* Tests lib/client.c, lib/job.c, lib/jobs.c, lib/spec.c, lib/push.c, lib/pull.c, lib/transfer.c. */
/* Calls that succeed, and calls with wrong arguments. */
#include "fixture.h"

static void ping_tells_about_the_server(void **state)
{
    struct fixture *f = *state;
    gf_server_info info;
    assert_ok(f, gf_ping(f->client, GF_DEFAULT_TIMEOUT, &info, &f->error));
    assert_int_equal(info.protocol, 1);
    assert_string_equal(info.version, "fake");
    assert_int_equal(info.max_header_bytes, 4 << 20);
    assert_int_equal(f->error.code, GF_OK);
    assert_string_equal(f->error.message, "");
}

static void pushed_tensors_come_back_summed(void **state)
{
    struct fixture *f = *state;
    for (uint64_t n = 0; n <= FAKE_ELEMENTS; n = n * 8 + 1) {
        gf_push_args push = push_of(f, n, n);
        gf_pull_args pull = pull_of(f, n);
        fake_clear_sums(f->server);
        gf_push_result pushed;
        gf_pull_result pulled;
        assert_ok(f, gf_push(f->client, &push, &pushed, &f->error));
        assert_int_equal(pushed.verdict, GF_ACCEPTED);
        assert_int_equal(pushed.round, 7);
        assert_ok(f, gf_pull(f->client, &pull, &pulled, &f->error));
        assert_int_equal(pulled.state, GF_ROUND_CLOSED);
        assert_int_equal(f->buffer.contributions, 3);
        assert_results(f, n, 1);
    }
}

static void many_tensors_are_scattered_and_gathered(void **state)
{
    struct fixture *f = *state;
    const uint64_t sizes[FAKE_NODES] = {1, 70000, 0, 3};
    gf_tensor tensors[FAKE_NODES];
    gf_gradient buffers[FAKE_NODES];
    for (size_t i = 0; i < FAKE_NODES; i++) {
        tensors[i] = (gf_tensor){i, GF_F32, &sizes[i], 1, f->data + 10 * i};
        size_t node = FAKE_NODES - 1 - i;
        buffers[i] = (gf_gradient){
            .node = node, .data = f->results + 100000 * node, .bytes = sizes[node] * sizeof(float)};
    }
    gf_push_args push = push_of(f, 0, 1);
    gf_pull_args pull = pull_of(f, 0);
    push.tensors = tensors;
    pull.gradients = buffers;
    push.n_tensors = pull.n_gradients = FAKE_NODES;
    assert_ok(f, gf_push_pull(f->client, &push, &pull, NULL, NULL, &f->error));
    for (size_t i = 0; i < FAKE_NODES; i++)
        assert_memory_equal(f->results + 100000 * i, f->data + 10 * i, sizes[i] * sizeof(float));
}

static void an_empty_push_can_be_final(void **state)
{
    struct fixture *f = *state;
    gf_push_args push = push_of(f, 0, 1);
    push.tensors = NULL;
    push.n_tensors = 0;
    push.final = true;
    assert_ok(f, gf_push(f->client, &push, NULL, &f->error));
    assert_true(fake_counters(f->server).final);
}

static void a_checksum_covers_all_tensors(void **state)
{
    struct fixture *f = *state;
    const uint64_t sizes[2] = {1000, 77};
    const gf_tensor tensors[2] = {{0, GF_F32, &sizes[0], 1, f->data},
                                  {1, GF_F32, &sizes[1], 1, f->data + 5}};
    gf_push_args push = push_of(f, 0, 1);
    push.tensors = tensors;
    push.n_tensors = 2;
    push.checksum = true;
    assert_ok(f, gf_push(f->client, &push, NULL, &f->error));
    assert_true(fake_counters(f->server).checksum_right);
}

static void a_job_is_described(void **state)
{
    struct fixture *f = *state;
    gf_job *job;
    assert_ok(f, gf_job_describe(f->client, "digits", NULL, GF_DEFAULT_TIMEOUT, &job, &f->error));
    assert_string_equal(job->name, "digits");
    assert_int_equal(job->world_size, 5);
    assert_int_equal(job->retain_rounds, 2);
    assert_int_equal(job->reduction, GF_SUM);
    assert_int_equal(job->n_nodes, 1);
    assert_string_equal(job->nodes[0].name, "weight");
    assert_int_equal(job->nodes[0].dtype, GF_F64);
    assert_int_equal(job->nodes[0].ndim, 2);
    assert_int_equal(job->nodes[0].shape[1], 3);
    assert_false(job->nodes[0].frozen);
    assert_int_equal(job->open_round, 7);
    assert_int_equal(job->n_rounds, 1);
    assert_int_equal(job->rounds[0].n_final_workers, 2);
    assert_int_equal(job->rounds[0].final_workers[1], 4);
    gf_job_free(job);
}

static void jobs_are_listed_and_rounds_closed(void **state)
{
    struct fixture *f = *state;
    gf_job_names *names;
    gf_round_state round_state = GF_ROUND_OPEN;
    assert_ok(f, gf_job_list(f->client, GF_DEFAULT_TIMEOUT, &names, &f->error));
    assert_int_equal(names->n_names, 2);
    assert_string_equal(names->names[1], "b");
    gf_job_names_free(names);
    assert_ok(
        f, gf_round_close(f->client, "job", NULL, 7, GF_DEFAULT_TIMEOUT, &round_state, &f->error));
    assert_int_equal(round_state, GF_ROUND_CLOSING);
}

static void a_refusal_keeps_its_code_and_words(void **state)
{
    struct fixture *f = *state;
    gf_code code = gf_job_delete(f->client, "gone", NULL, GF_DEFAULT_TIMEOUT, &f->error);
    assert_int_equal(code, GF_NOT_FOUND);
    assert_int_equal(f->error.code, GF_NOT_FOUND);
    assert_string_equal(f->error.message, "no job 'gone'");
    assert_int_equal(gf_job_delete(f->client, "gone", NULL, GF_DEFAULT_TIMEOUT, NULL),
                     GF_NOT_FOUND);
    assert_ok(f, gf_job_delete(f->client, "there", NULL, GF_DEFAULT_TIMEOUT, &f->error));
    assert_ok(f, gf_job_end(f->client, "there", GF_DEFAULT_TIMEOUT, &f->error));
}

static void mistakes_in_a_spec_are_reported_by_the_call(void **state)
{
    struct fixture *f = *state;
    gf_node nodes[] = {{.name = "a", .dtype = GF_F32}, {.name = "b", .dtype = GF_F32, .ndim = 3}};
    gf_job_args spec = {.size = sizeof spec, .world_size = 1, .nodes = nodes, .n_nodes = 2};
    assert_int_equal(gf_job_create(f->client, &spec, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_string_equal(f->error.message, "gf_job_args: the job has no name");
    spec.name = "job";
    assert_int_equal(gf_job_create(f->client, &spec, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_string_equal(f->error.message, "gf_job_args: node 1 has no shape");
    assert_int_equal(fake_counters(f->server).requests, 0);
}

static void wrong_arguments_of_a_push_are_named(void **state)
{
    struct fixture *f = *state;
    const uint64_t huge[3] = {1ull << 40, 1ull << 40, 4};
    gf_push_args push = push_of(f, 3, 1);
    push.size = 0;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    push.size = SIZE_MAX;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    push = push_of(f, 3, 1);
    push.job = NULL;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    push = push_of(f, 3, 1);
    f->tensor.data = NULL;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_string_equal(f->error.message, "push: node 0: no data");
    push = push_of(f, 3, 1);
    f->tensor.dtype = (gf_dtype)9;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    push = push_of(f, 3, 1);
    f->tensor.shape = huge;
    f->tensor.ndim = 3;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_int_equal(fake_counters(f->server).requests, 0);
}

/* Argument structures of a program that was compiled with another version of the header. */
union versioned {
    gf_options options;
    gf_push_args push;
    gf_pull_args pull;
    unsigned char bytes[256];
};

static void an_older_program_lacks_the_last_fields_which_are_zero(void **state)
{
    struct fixture *f = *state;
    union versioned older;
    memset(&older, 0xff, sizeof older); /* must not be read behind the older structure */
    gf_pull_args pull = pull_of(f, 3);
    pull.size = offsetof(gf_pull_args, no_wait);
    memcpy(&older, &pull, pull.size);
    gf_push_args push = push_of(f, 3, 1);
    push.size = offsetof(gf_push_args, timeout_ms);
    assert_ok(f, gf_push(f->client, &push, NULL, &f->error));
    assert_ok(f, gf_pull(f->client, &older.pull, NULL, &f->error));
    assert_results(f, 3, 1);

    gf_close(f->client);
    f->client = NULL;
    memset(&older, 0xff, sizeof older);
    older.options.size = sizeof older.options.size;
    assert_ok(f, gf_connect(f->server->address, &older.options, &f->client, &f->error));
}

static void a_newer_program_may_not_use_fields_that_the_library_lacks(void **state)
{
    struct fixture *f = *state;
    union versioned newer = {.bytes = {0}};
    newer.push = push_of(f, 3, 1);
    newer.push.size = sizeof newer;
    assert_ok(f, gf_push(f->client, &newer.push, NULL, &f->error));
    newer.bytes[sizeof(gf_push_args)] = 1;
    assert_int_equal(gf_push(f->client, &newer.push, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(f->error.message, "gf_push_args: libgradfold "));
    assert_non_null(strstr(f->error.message, gf_version()));
    assert_non_null(strstr(f->error.message, " does not support"));

    memset(&newer, 0, sizeof newer);
    newer.pull = pull_of(f, 3);
    newer.pull.size = sizeof newer;
    assert_ok(f, gf_pull(f->client, &newer.pull, NULL, &f->error));
    newer.bytes[sizeof newer - 1] = 1;
    assert_int_equal(gf_pull(f->client, &newer.pull, NULL, &f->error), GF_INVALID_ARGUMENT);

    gf_client *client = NULL;
    memset(&newer, 0, sizeof newer);
    newer.options.size = sizeof newer;
    newer.bytes[sizeof(gf_options)] = 1;
    gf_code code = gf_connect(f->server->address, &newer.options, &client, &f->error);
    assert_int_equal(code, GF_INVALID_ARGUMENT);
    assert_null(client);
}

static void a_push_beyond_the_servers_limit_is_not_sent(void **state)
{
    struct fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    faults.max_body_bytes = 400;
    fixture_reconnect(f, &faults);
    gf_push_args push = push_of(f, 101, 1);
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_TOO_LARGE);
    assert_non_null(strstr(f->error.message, "GRADFOLDD_MAX_BODY_BYTES"));
    push = push_of(f, 100, 1);
    assert_ok(f, gf_push(f->client, &push, NULL, &f->error));
    assert_int_equal(fake_counters(f->server).requests, 1);
}

static void a_buffer_of_another_size_or_dtype_is_left_alone(void **state)
{
    struct fixture *f = *state;
    gf_push_args push = push_of(f, 100, 1);
    assert_ok(f, gf_push(f->client, &push, NULL, &f->error));
    gf_pull_args pull = pull_of(f, 99);
    assert_int_equal(gf_pull(f->client, &pull, NULL, &f->error), GF_CLIENT_BUFFER);
    assert_string_equal(f->error.message,
                        "pull: node 0 is f32 [100], 400 bytes; the caller's memory has 396");
    pull = pull_of(f, 100);
    f->buffer.dtype = GF_I32;
    assert_int_equal(gf_pull(f->client, &pull, NULL, &f->error), GF_CLIENT_BUFFER);
    assert_true(f->results[1] == 0);
    pull = pull_of(f, 100);
    assert_ok(f, gf_pull(f->client, &pull, NULL, &f->error));
    assert_results(f, 100, 1);
    assert_int_equal(fake_counters(f->server).connections, 1);
}

/* The fake server greets like one from before held weights. */
static void an_older_server_gets_no_request_about_weights(void **state)
{
    struct fixture *f = *state;
    const gf_node node = {.dtype = GF_F32};
    const gf_job_args job = {.size = sizeof job,
                             .name = "job",
                             .nodes = &node,
                             .n_nodes = 1,
                             .world_size = 1,
                             .holds_weights = true};
    assert_int_equal(gf_job_create(f->client, &job, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(f->error.message, "too old to hold weights"));
    const gf_rows rows = {.gradient = 0};
    gf_pull_args pull = pull_of(f, 0);
    pull.rows = &rows;
    pull.n_rows = 1;
    assert_int_equal(gf_pull(f->client, &pull, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(f->error.message, "too old to hold weights"));
}

static void an_older_server_gets_no_request_about_optimizers(void **state)
{
    struct fixture *f = *state;
    const gf_optimizer sgd = {.kind = GF_SGD, .lr = 1e-3};
    const gf_node nodes[] = {{.dtype = GF_F32, .optimizer = &sgd},
                             {.dtype = GF_F32, .capacity = 1},
                             {.dtype = GF_F32, .init = &(gf_uniform){.high = 1}},
                             {.dtype = GF_F32}};
    for (size_t i = 0; i < 4; i++) {
        const gf_job_args job = {.size = sizeof job,
                                 .name = "job",
                                 .nodes = &nodes[i],
                                 .n_nodes = 1,
                                 .world_size = 1,
                                 .optimizer = i == 3 ? &sgd : NULL};
        assert_int_equal(gf_job_create(f->client, &job, NULL, &f->error), GF_INVALID_ARGUMENT);
        assert_non_null(strstr(f->error.message, "too old for optimizers"));
    }
    gf_push_args push = push_of(f, 1, 0);
    push.rates = &(gf_rate){GF_JOB_OPTIMIZER, 0};
    push.n_rates = 1;
    assert_int_equal(gf_push(f->client, &push, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(f->error.message, "too old for optimizers"));
    const gf_pull_args pull = pull_of(f, 0);
    f->buffer.node = GF_IDS_OF(0);
    assert_int_equal(gf_pull(f->client, &pull, NULL, &f->error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(f->error.message, "too old for optimizers"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(ping_tells_about_the_server),
        TEST(pushed_tensors_come_back_summed),
        TEST(many_tensors_are_scattered_and_gathered),
        TEST(an_empty_push_can_be_final),
        TEST(a_checksum_covers_all_tensors),
        TEST(a_job_is_described),
        TEST(jobs_are_listed_and_rounds_closed),
        TEST(a_refusal_keeps_its_code_and_words),
        TEST(mistakes_in_a_spec_are_reported_by_the_call),
        TEST(wrong_arguments_of_a_push_are_named),
        TEST(an_older_program_lacks_the_last_fields_which_are_zero),
        TEST(a_newer_program_may_not_use_fields_that_the_library_lacks),
        TEST(a_push_beyond_the_servers_limit_is_not_sent),
        TEST(an_older_server_gets_no_request_about_weights),
        TEST(an_older_server_gets_no_request_about_optimizers),
        TEST(a_buffer_of_another_size_or_dtype_is_left_alone),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
