/* Tests lib/client.c, lib/jobs.c. */
/* A handle with several servers. The rule of servers.h sends parts[i] of "job" to server i. */
#include "fixture.h"

enum {
    N = 3
};

struct servers_fixture {
    struct fixture one;
    struct fake_server *servers[N];
};

static const gf_part parts[N] = {{"0", 2}, {"1", 0}, {"2", 1}};

static void servers_connect(struct servers_fixture *f)
{
    char list[200];
    const gf_options options = {.size = sizeof options,
                                .connect_timeout_ms = 20000,
                                .call_timeout_ms = 20000,
                                .retry_min_ms = 1,
                                .retry_max_ms = 20};
    gf_close(f->one.client);
    f->one.client = NULL;
    snprintf(list, sizeof list, "%s,%s,%s", f->servers[0]->address, f->servers[1]->address,
             f->servers[2]->address);
    assert_ok(&f->one, gf_connect(list, &options, &f->one.client, &f->one.error));
}

static int setup_servers(void **state)
{
    struct servers_fixture *f = calloc(1, sizeof *f);
    f->one.data = calloc(FAKE_ELEMENTS, sizeof(float));
    f->one.results = calloc(FAKE_ELEMENTS, sizeof(float));
    for (int i = 0; i < FAKE_ELEMENTS; i++)
        f->one.data[i] = (float)(i % 100);
    for (int i = 0; i < N; i++)
        f->servers[i] = fake_start();
    servers_connect(f);
    *state = f;
    return 0;
}

static int teardown_servers(void **state)
{
    struct servers_fixture *f = *state;
    gf_close(f->one.client);
    for (int i = 0; i < N; i++)
        fake_stop(f->servers[i]);
    free(f->one.data);
    free(f->one.results);
    free(f);
    return 0;
}

static gf_code push_to(struct servers_fixture *f, int server, uint64_t sequence)
{
    gf_push_args push = push_of(&f->one, 100, sequence);
    push.part = &parts[server];
    return gf_push(f->one.client, &push, NULL, &f->one.error);
}

static void each_job_has_its_server(void **state)
{
    struct servers_fixture *f = *state;
    for (int i = 0; i < N; i++)
        for (int sequence = 0; sequence <= i; sequence++)
            assert_ok(&f->one, push_to(f, i, (uint64_t)sequence));
    for (int i = 0; i < N; i++)
        assert_int_equal(fake_counters(f->servers[i]).applied, i + 1);
    for (int i = 0; i < N; i++) {
        gf_pull_args pull = pull_of(&f->one, 100);
        pull.part = &parts[i];
        assert_ok(&f->one, gf_pull(f->one.client, &pull, NULL, &f->one.error));
        assert_results(&f->one, 100, (float)(i + 1));
    }
}

static void operations_with_all_servers_continue_at_the_same_time(void **state)
{
    enum {
        PUSHES = 300,
        LARGE = 1000000
    };
    struct servers_fixture *f = *state;
    gf_op *ops[PUSHES];
    for (int i = 0; i < PUSHES; i++) { /* small ones and large ones take turns */
        gf_push_args push = push_of(&f->one, i % 50 == 0 ? LARGE : 10, (uint64_t)i);
        push.part = &parts[i % N];
        assert_ok(&f->one, gf_push_submit(f->one.client, &push, &ops[i], &f->one.error));
    }
    for (int left = PUSHES; left > 0; left--) {
        size_t i;
        assert_ok(&f->one, gf_op_wait_any(ops, PUSHES, &i, &f->one.error));
        assert_ok(&f->one, gf_op_wait(ops[i], &f->one.error));
        gf_op_free(ops[i]);
        ops[i] = NULL;
    }
    for (int i = 0; i < N; i++)
        assert_int_equal(fake_counters(f->servers[i]).applied, PUSHES / N);
}

static void small_pushes_that_nobody_waits_for_reach_all_servers(void **state)
{
    struct servers_fixture *f = *state;
    gf_op *ops[N * 10];
    for (int i = 0; i < N * 10; i++) {
        gf_push_args push = push_of(&f->one, 10, (uint64_t)i);
        push.part = &parts[i % N];
        assert_ok(&f->one, gf_push_submit(f->one.client, &push, &ops[i], &f->one.error));
    }
    int64_t end = now_ms() + 20000;
    for (int i = 0; i < N * 10; i++) {
        while (!gf_op_test(ops[i]) && now_ms() < end)
            nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
        assert_true(gf_op_test(ops[i]));
        gf_op_free(ops[i]);
    }
}

static void a_server_that_is_down_delays_only_its_own_jobs(void **state)
{
    struct servers_fixture *f = *state;
    fake_pause(f->servers[1]);
    servers_connect(f);
    assert_ok(&f->one, push_to(f, 0, 1));
    assert_ok(&f->one, push_to(f, 2, 1));
    gf_push_args push = push_of(&f->one, 100, 1);
    push.part = &parts[1];
    push.timeout_ms = 300;
    assert_int_equal(gf_push(f->one.client, &push, NULL, &f->one.error), GF_DEADLINE_EXCEEDED);
    assert_non_null(strstr(f->one.error.message, f->servers[1]->address));
    assert_int_equal(gf_ping(f->one.client, 100, NULL, &f->one.error), GF_DEADLINE_EXCEEDED);
    assert_non_null(strstr(f->one.error.message, f->servers[1]->address));
    fake_restart(f->servers[1]);
    servers_connect(f);
    assert_ok(&f->one, push_to(f, 1, 1));
}

static void a_server_that_does_not_answer_is_named(void **state)
{
    struct servers_fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    gf_pull_args pull = pull_of(&f->one, 100);
    faults.mute = true;
    fake_set(f->servers[2], &faults);
    pull.part = &parts[2];
    pull.timeout_ms = 100;
    assert_int_equal(gf_pull(f->one.client, &pull, NULL, &f->one.error), GF_DEADLINE_EXCEEDED);
    assert_non_null(strstr(f->one.error.message, f->servers[2]->address));
}

static void without_any_server_there_is_no_handle(void **state)
{
    struct servers_fixture *f = *state;
    gf_client *client = NULL;
    const gf_options options = {.size = sizeof options, .connect_timeout_ms = 100};
    char list[100];
    snprintf(list, sizeof list, "%s,%s", f->servers[0]->address, f->servers[1]->address);
    fake_pause(f->servers[0]);
    fake_pause(f->servers[1]);
    assert_int_equal(gf_connect(list, &options, &client, &f->one.error), GF_CLIENT_UNREACHABLE);
    fake_restart(f->servers[0]);
    fake_restart(f->servers[1]);
    assert_int_equal(gf_connect("a,b:x", &options, &client, &f->one.error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(f->one.error.message, "'b:x'"));
    assert_null(client);
}

static void a_missing_job_is_a_sign_of_different_lists(void **state)
{
    struct servers_fixture *f = *state;
    const char *advice = "the same list of servers";
    gf_job_names *names;
    /* Greets all servers, so the deletion uses these connections. A fake server takes only one. */
    assert_ok(&f->one, gf_job_list(f->one.client, GF_DEFAULT_TIMEOUT, &names, &f->one.error));
    gf_job_names_free(names);
    assert_int_equal(gf_job_delete(f->one.client, "gone", NULL, GF_DEFAULT_TIMEOUT, &f->one.error),
                     GF_NOT_FOUND);
    assert_non_null(strstr(f->one.error.message, "no job 'gone'"));
    assert_non_null(strstr(f->one.error.message, advice));
}

static void the_jobs_of_all_servers_are_listed(void **state)
{
    struct servers_fixture *f = *state;
    gf_job_names *names;
    assert_ok(&f->one, gf_job_list(f->one.client, GF_DEFAULT_TIMEOUT, &names, &f->one.error));
    assert_int_equal(names->n_names, 2); /* each fake server says "a" and "b" */
    assert_string_equal(names->names[1], "b");
    gf_job_names_free(names);
    fake_pause(f->servers[0]);
    assert_int_equal(gf_job_list(f->one.client, 100, &names, &f->one.error), GF_DEADLINE_EXCEEDED);
    assert_ok(&f->one, gf_job_list_parts(f->one.client, "job", &parts[1], GF_DEFAULT_TIMEOUT,
                                         &names, &f->one.error));
    assert_int_equal(names->n_names, 2);
    gf_job_names_free(names);
    fake_restart(f->servers[0]);
}

/* Jobs of one call may be on different servers. */
static void a_failed_push_cancels_its_pull_from_another_server(void **state)
{
    struct servers_fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    faults.refuse_early = 1;
    fake_set(f->servers[2], &faults);
    faults = fake_no_faults();
    faults.mute = true;
    fake_set(f->servers[0], &faults);
    gf_push_args push = push_of(&f->one, 100, 1);
    gf_pull_args pull = pull_of(&f->one, 100);
    push.part = &parts[2];
    pull.part = &parts[0];
    assert_int_equal(gf_push_pull(f->one.client, &push, &pull, NULL, NULL, &f->one.error),
                     GF_NOT_FOUND);
    /* also while no thread waits */
    faults.mute = false;
    faults.refuse_early = 1;
    fake_set(f->servers[2], &faults);
    gf_op *op;
    assert_ok(&f->one, gf_push_pull_submit(f->one.client, &push, &pull, &op, &f->one.error));
    int64_t end = now_ms() + 10000;
    while (!gf_op_test(op) && now_ms() < end)
        nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
    assert_true(gf_op_test(op));
    gf_op_free(op);
}

/* Nobody knows which server would read the buffer. */
static void buffers_are_ordinary_memory(void **state)
{
    struct servers_fixture *f = *state;
    gf_buffer *buffer;
    for (int i = 0; i < N; i++)
        fake_share(f->servers[i]);
    servers_connect(f);
    assert_ok(&f->one, gf_buffer_new(f->one.client, 400, &buffer, &f->one.error));
    float *data = f->one.data;
    f->one.data = gf_buffer_data(buffer);
    for (int i = 0; i < 100; i++)
        f->one.data[i] = 3;
    for (int i = 0; i < N; i++) {
        assert_ok(&f->one, push_to(f, i, 1));
        assert_int_equal(fake_counters(f->servers[i]).applied, 1);
        assert_int_equal(fake_counters(f->servers[i]).added, 0);
    }
    f->one.data = data;
    gf_buffer_free(buffer);
}

static void a_view_belongs_to_the_server_of_its_job(void **state)
{
    struct servers_fixture *f = *state;
    gf_view *views[N];
    for (int i = 0; i < N; i++)
        fake_share(f->servers[i]);
    servers_connect(f);
    for (int i = 0; i < N; i++) {
        gf_pull_args pull = pull_of(&f->one, 100);
        gf_pull_result result;
        pull.part = &parts[i];
        pull.view = true;
        assert_ok(&f->one, push_to(f, i, 1));
        assert_ok(&f->one, gf_pull(f->one.client, &pull, &result, &f->one.error));
        views[i] = result.view;
    }
    for (int i = N - 1; i >= 0; i--)
        gf_view_free(views[i]);
    assert_ok(&f->one, gf_ping(f->one.client, GF_DEFAULT_TIMEOUT, NULL, &f->one.error));
    for (int i = 0; i < N; i++) {
        struct fake_counters counters = fake_counters(f->servers[i]);
        assert_int_equal(counters.shown, 1);
        assert_int_equal(counters.ended, 1);
        assert_int_equal(counters.wrong_ends, 0);
    }
}

#define SERVERS_TEST(name) cmocka_unit_test_setup_teardown(name, setup_servers, teardown_servers)

int main(void)
{
    const struct CMUnitTest tests[] = {
        SERVERS_TEST(each_job_has_its_server),
        SERVERS_TEST(operations_with_all_servers_continue_at_the_same_time),
        SERVERS_TEST(small_pushes_that_nobody_waits_for_reach_all_servers),
        SERVERS_TEST(a_server_that_is_down_delays_only_its_own_jobs),
        SERVERS_TEST(a_server_that_does_not_answer_is_named),
        SERVERS_TEST(without_any_server_there_is_no_handle),
        SERVERS_TEST(a_missing_job_is_a_sign_of_different_lists),
        SERVERS_TEST(the_jobs_of_all_servers_are_listed),
        SERVERS_TEST(a_failed_push_cancels_its_pull_from_another_server),
        SERVERS_TEST(buffers_are_ordinary_memory),
        SERVERS_TEST(a_view_belongs_to_the_server_of_its_job),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
