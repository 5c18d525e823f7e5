/* Tests admin.c, admin/http.c. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

#include "access/gate.h"
#include "fixture.h"

static void expect_healthy(struct fixture *f)
{
    struct answer a = fixture_ask(f, "GET /healthz");
    assert_int_equal(a.status, 200);
    answer_free(&a);
}

static bool is_open(int fd)
{
    char byte;
    return recv(fd, &byte, 1, MSG_DONTWAIT | MSG_PEEK) < 0 && errno == EAGAIN;
}

static void silent_clients_do_not_keep_others_out(void **state)
{
    struct fixture *f = *state;
    int silent[8];
    fixture_restart(f, &(struct admin_limits){.connections = 9, .idle_s = 1000});
    for (int i = 0; i < 8; i++)
        silent[i] = fixture_connect(f);
    fixture_run(f, 50);
    expect_healthy(f); /* this is the ninth connection */
    for (int i = 0; i < 8; i++) {
        assert_true(is_open(silent[i]));
        close(silent[i]);
    }
}

/* The health check must not fail: it restarts the server in a container. */
static void a_new_client_replaces_the_oldest_silent_one(void **state)
{
    struct fixture *f = *state;
    int silent[3];
    fixture_restart(f, &(struct admin_limits){.connections = 3, .idle_s = 1000});
    for (int i = 0; i < 3; i++) {
        silent[i] = fixture_connect(f);
        fixture_send(f, silent[i], "GET /healthz HTTP/1.1\r\nHost");
        fixture_run(f, 50);
    }
    expect_healthy(f);
    assert_false(is_open(silent[0]));
    assert_true(is_open(silent[1]) && is_open(silent[2]));
    for (int i = 0; i < 3; i++)
        close(silent[i]);
}

/* A client that sends a byte from time to time is closed at its deadline. */
static void a_trickling_client_is_closed_at_its_deadline(void **state)
{
    struct fixture *f = *state;
    fixture_restart(f, &(struct admin_limits){.idle_s = 10, .request_ms = 300});
    int fd = fixture_connect(f);
    fixture_send(f, fd, "GET /healthz HTTP/1.1\r\n");
    uint64_t end = uv_hrtime() + UINT64_C(5000000000);
    while (is_open(fd) && uv_hrtime() < end) {
        send(fd, "x", 1, MSG_NOSIGNAL);
        fixture_run(f, 20);
    }
    assert_false(is_open(fd));
    close(fd);
    expect_healthy(f);
}

static void each_answer_renews_the_deadline(void **state)
{
    struct fixture *f = *state;
    fixture_restart(f, &(struct admin_limits){.request_ms = 3000});
    int fd = fixture_connect(f);
    for (int i = 0; i < 8; i++) { /* 3600 ms in all */
        fixture_send(f, fd, "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n");
        fixture_run(f, 450);
    }
    struct answer a;
    fixture_send(f, fd, "GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    assert_true(fixture_receive(f, fd, 5000, &a));
    size_t answers = 0;
    for (const char *at = a.body; (at = strstr(at, "HTTP/1.1 200")) != NULL; at++)
        answers++;
    assert_int_equal(answers, 8);
    answer_free(&a);
}

static void clients_that_disappear_leak_nothing(void **state)
{
    struct fixture *f = *state;
    for (int i = 0; i < 200; i++) {
        int fd = fixture_connect(f);
        struct linger reset = {.l_onoff = 1, .l_linger = 0};
        if (i % 2 == 0)
            setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
        if (i % 3 != 0)
            fixture_send(f, fd,
                         i % 3 == 1 ? "GET /metr"
                                    : "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n");
        close(fd);
    }
    fixture_run(f, 100);
    struct answer a = fixture_ask(f, "GET /metrics");
    assert_non_null(strstr(a.body, "\ngradfoldd_http_connections 1\n"));
    answer_free(&a);
}

/* The bytes and the end are both there when the server reads for the first time. */
static void a_client_that_closes_within_its_request_frees_its_place_at_once(void **state)
{
    struct fixture *f = *state;
    int fd = fixture_connect(f);
    assert_int_equal(send(fd, "GET /metr", 9, 0), 9);
    close(fd);
    fixture_run(f, 100);
    struct answer a = fixture_ask(f, "GET /metrics");
    assert_non_null(strstr(a.body, "\ngradfoldd_http_connections 1\n"));
    answer_free(&a);
}

static void an_idle_admin_does_not_wake_the_loop(void **state)
{
    struct fixture *f = *state;
    int fd = fixture_connect(f);
    fixture_run(f, 50);
    unsigned before = f->turns;
    fixture_run(f, 400); /* without events, the fixture runs the loop every 20 ms */
    assert_true(f->turns - before <= 40);
    close(fd);
}

/* -- No descriptors left -- */

static void without_descriptors_accepting_pauses(void **state)
{
    struct fixture *f = *state;
    int client = fixture_connect(f); /* in the backlog: it needs a descriptor to be accepted */
    struct rlimit limit;
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &limit), 0);
    int lowest = dup(client); /* all below are taken */
    close(lowest);
    struct rlimit none = {.rlim_cur = (rlim_t)lowest, .rlim_max = limit.rlim_max};
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &none), 0);
    unsigned before = f->turns;
    fixture_run(f, 500);
    unsigned turns = f->turns - before;
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &limit), 0);
    assert_true(turns <= 60);
    struct answer a;
    fixture_send(f, client,
                 "GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    assert_true(fixture_receive(f, client, 5000, &a));
    assert_int_equal(a.status, 200);
    answer_free(&a);
}

/* -- The end -- */

static void stopping_closes_silent_connections_at_once(void **state)
{
    struct fixture *f = *state;
    fixture_restart(f, &(struct admin_limits){.stop_ms = 10000});
    int silent = fixture_connect(f);
    int half = fixture_connect(f);
    fixture_send(f, half, "GET /healthz HTTP/1.1\r\nHost");
    fixture_run(f, 50);
    assert_true(fixture_stop(f, 8000));
    assert_false(is_open(silent));
    assert_false(is_open(half));
    close(silent);
    close(half);
}

static void create_large(struct fixture *f)
{
    enum {
        NODES = 60000
    };
    struct node_spec *nodes = test_calloc(NODES, sizeof *nodes);
    for (size_t i = 0; i < NODES; i++)
        nodes[i] = (struct node_spec){.name = "", .dtype = DTYPE_F32, .requires_grad = true};
    struct part_spec spec = {
        .job = "large", .name = "", .nodes = nodes, .n_nodes = NODES, .rules = rig_rules(1)};
    spec.rules.retain_rounds = 1;
    rig_create(&f->rig, 0, &spec);
    assert_int_equal(rig_last(&f->rig)->error.code, CODE_OK);
    test_free(nodes);
}

static const char *const ask_large =
    "GET /v1/jobs/large HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

static void nothing(void *context)
{
    *(struct admin **)context = NULL;
}

static void an_answer_in_progress_ends_before_the_stop(void **state)
{
    struct fixture *f = *state;
    create_large(f);
    fixture_restart(f, &(struct admin_limits){.stop_ms = 15000});
    int fd = fixture_connect(f);
    fixture_send(f, fd, ask_large);
    fixture_run(f, 50);
    admin_stop(f->admin, nothing, &f->admin);
    fixture_run(f, 50);
    assert_non_null(f->admin); /* waits for the answer */
    struct answer a;
    assert_true(fixture_receive(f, fd, 15000, &a));
    json_t *json = json_loadb(a.body, a.body_length, 0, NULL);
    assert_non_null(json);
    json_decref(json);
    answer_free(&a);
    fixture_run(f, 50);
    assert_null(f->admin);
}

static void a_client_that_does_not_read_delays_the_stop_by_stop_ms(void **state)
{
    struct fixture *f = *state;
    create_large(f);
    fixture_restart(f, &(struct admin_limits){.stop_ms = 200});
    int fd = fixture_connect(f);
    fixture_send(f, fd, ask_large);
    fixture_run(f, 50);
    assert_true(fixture_stop(f, 8000));
    close(fd);
}

static void no_connection_is_accepted_after_the_stop(void **state)
{
    struct fixture *f = *state;
    struct sockaddr_in address = f->address.v4;
    assert_true(fixture_stop(f, 8000));
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    assert_int_equal(connect(fd, (const struct sockaddr *)&address, sizeof address), -1);
    assert_int_equal(errno, ECONNREFUSED);
    close(fd);
}

enum {
    WORK_MS = 40
};

static uint64_t work_ended_ms, shortest_rest_ms;

static int64_t processor_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static unsigned long_works;

static void work_long(struct fixture *f)
{
    const uint64_t rest_ms = uv_hrtime() / 1000000 - work_ended_ms;
    (void)f;
    long_works++;
    shortest_rest_ms = rest_ms < shortest_rest_ms ? rest_ms : shortest_rest_ms;
    for (const int64_t end_ms = processor_ms() + WORK_MS; processor_ms() < end_ms;)
        continue;
    work_ended_ms = uv_hrtime() / 1000000;
}

static void restart_with_tokens_and_long_work(struct fixture *f)
{
    char folder[] = "/tmp/gradfold-test-XXXXXX", root[sizeof folder + sizeof ROOT_TOKEN_FILE];
    struct error error;
    assert_non_null(mkdtemp(folder));
    f->gate = gate_new(folder, (const unsigned char[PIN_BYTES]){0}, &error);
    snprintf(root, sizeof root, "%s/" ROOT_TOKEN_FILE, folder);
    assert_true(f->gate != NULL && unlink(root) == 0 && rmdir(folder) == 0);
    fixture_restart(f, NULL);
    f->on_fill = work_long;
}

static void a_new_client_is_served_while_another_causes_rest_after_rest(void **state)
{
    enum {
        REQUESTS = 60
    };
    struct fixture *f = *state;
    restart_with_tokens_and_long_work(f);
    long_works = 0;
    int busy = fixture_connect(f);
    for (int i = 0; i < REQUESTS; i++)
        assert_true(dprintf(busy, "HEAD /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n") > 0);
    while (long_works == 0)
        fixture_run(f, 1);
    const unsigned before = long_works;
    struct answer a = fixture_ask(f, "GET /healthz");
    assert_int_equal(a.status, 200);
    assert_in_range(long_works - before, 1, 10);
    answer_free(&a);
    close(busy);
    assert_true(fixture_stop(f, 20000));
    gate_free(f->gate);
}

/* A busy machine can only make a rest longer. */
static void after_long_work_the_loop_has_time_for_workers(void **state)
{
    struct fixture *f = *state;
    restart_with_tokens_and_long_work(f);
    shortest_rest_ms = UINT64_MAX;
    for (int i = 0; i < 4; i++) {
        struct answer a = fixture_ask(f, "GET /metrics");
        assert_int_equal(a.status, 200);
        answer_free(&a);
    }
    assert_true(shortest_rest_ms >= WORK_MS / 2);
    assert_true(fixture_stop(f, 20000));
    gate_free(f->gate);
}

enum {
    SLOW_CLIENTS = 12
};

static unsigned last_turn, most_works_in_a_turn;

static void work_and_count(struct fixture *f)
{
    long_works = f->turns == last_turn ? long_works : 0;
    last_turn = f->turns;
    work_long(f);
    most_works_in_a_turn = long_works > most_works_in_a_turn ? long_works : most_works_in_a_turn;
}

/* All requests arrive before the loop runs again. */
static void ask_together(struct fixture *f, int clients[static SLOW_CLIENTS])
{
    f->on_fill = work_and_count;
    long_works = most_works_in_a_turn = 0;
    for (int i = 0; i < SLOW_CLIENTS; i++)
        clients[i] = fixture_connect(f);
    fixture_run(f, 50);
    for (int i = 0; i < SLOW_CLIENTS; i++)
        assert_true(dprintf(clients[i], "GET /metrics HTTP/1.0\r\n\r\n") > 0);
    while (most_works_in_a_turn == 0)
        fixture_run(f, 1);
}

static void slow_requests_that_arrive_together_are_answered_in_different_turns(void **state)
{
    struct fixture *f = *state;
    int clients[SLOW_CLIENTS];
    ask_together(f, clients);
    for (int i = 0; i < SLOW_CLIENTS; i++) {
        struct answer a;
        assert_true(fixture_receive(f, clients[i], 20000, &a));
        assert_non_null(strstr(a.body, "\ngradfoldd_http_connections "));
        answer_free(&a);
    }
    assert_in_range(most_works_in_a_turn, 1, 3); /* by the idle handle, the poll and the timer */
}

static void requests_that_wait_for_a_turn_can_be_replaced_and_stopped(void **state)
{
    struct fixture *f = *state;
    int clients[SLOW_CLIENTS], newcomers[SLOW_CLIENTS / 2];
    fixture_restart(f, &(struct admin_limits){.connections = SLOW_CLIENTS, .stop_ms = 1});
    ask_together(f, clients);
    for (int i = 0; i < SLOW_CLIENTS / 2; i++)
        newcomers[i] = fixture_connect(f);
    expect_healthy(f);
    assert_true(fixture_stop(f, 20000));
    for (int i = 0; i < SLOW_CLIENTS; i++)
        close(clients[i]);
    for (int i = 0; i < SLOW_CLIENTS / 2; i++)
        close(newcomers[i]);
}

int main(void)
{
#define PATIENCE_TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        PATIENCE_TEST(silent_clients_do_not_keep_others_out),
        PATIENCE_TEST(a_new_client_replaces_the_oldest_silent_one),
        PATIENCE_TEST(a_trickling_client_is_closed_at_its_deadline),
        PATIENCE_TEST(each_answer_renews_the_deadline),
        PATIENCE_TEST(clients_that_disappear_leak_nothing),
        PATIENCE_TEST(a_client_that_closes_within_its_request_frees_its_place_at_once),
        PATIENCE_TEST(an_idle_admin_does_not_wake_the_loop),
        PATIENCE_TEST(without_descriptors_accepting_pauses),
        PATIENCE_TEST(stopping_closes_silent_connections_at_once),
        PATIENCE_TEST(an_answer_in_progress_ends_before_the_stop),
        PATIENCE_TEST(a_client_that_does_not_read_delays_the_stop_by_stop_ms),
        PATIENCE_TEST(a_new_client_is_served_while_another_causes_rest_after_rest),
        PATIENCE_TEST(after_long_work_the_loop_has_time_for_workers),
        PATIENCE_TEST(slow_requests_that_arrive_together_are_answered_in_different_turns),
        PATIENCE_TEST(requests_that_wait_for_a_turn_can_be_replaced_and_stopped),
        PATIENCE_TEST(no_connection_is_accepted_after_the_stop),
    };
    return cmocka_run_group_tests_name("admin_patience", tests, NULL, NULL);
}
