/* Tests balance.c, loops.c, replies.c. */
/* Several I/O loops serve one core. Decisions made by one loop reach the connections of the others.
 * Clients connect one after the other, so the test knows the loop of each client. */
#include <poll.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/socket.h>

#include <cmocka.h>

#include "base/code.h"
#include "net/connection.h"
#include "root.h"
#include "served.h"
#include "wire.h"

enum {
    LOOPS = 3,
    CLIENTS = 2 * LOOPS,
    FEW = 8, /* so many connections share a loop before the next one gets any */
    ELEMENTS = 200000,
};

struct fixture {
    struct served served;
    struct wire clients[CLIENTS]; /* loop i % LOOPS serves client i */
    unsigned n_clients;
    bool has_mail_before, has_mail_after; /* of the first loop, around one step */
    struct wire idlers[FEW * LOOPS];      /* they come first */
};

static unsigned open_on(const struct fixture *f, unsigned loop)
{
    return atomic_load(&f->served.server[0]->loops[loop].counters.connections_open) - FEW;
}

/* The answer shows that the connection has reached its loop. */
static struct wire *connect_client(struct fixture *f)
{
    struct wire *w = &f->clients[f->n_clients++];
    wire_connect(w, &f->served.address[0]);
    wire_create(w, "common", 1, 1);
    return w;
}

static int setup_with(void **state, uint64_t max_connections)
{
    static struct fixture f;
    f = (struct fixture){.n_clients = 0};
    served_options(&f.served);
    f.served.options.io_threads = LOOPS;
    f.served.options.job_bytes = wire_tight_bytes(ELEMENTS);
    f.served.options.max_connections = max_connections + FEW * LOOPS;
    served_start(&f.served, 1);
    for (unsigned i = 0; i < FEW * LOOPS; i++) {
        wire_connect(&f.idlers[i], &f.served.address[0]);
        wire_create(&f.idlers[i], "common", 1, 1);
        assert_int_equal(open_on(&f, i / FEW) + FEW, i % FEW + 1);
    }
    *state = &f;
    return 0;
}

static int setup_few(void **state)
{
    return setup_with(state, CLIENTS - 1);
}

static int setup(void **state)
{
    setup_with(state, 100);
    while (((struct fixture *)*state)->n_clients < CLIENTS)
        connect_client(*state);
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    for (unsigned i = 0; i < f->n_clients; i++)
        wire_close(&f->clients[i]);
    for (unsigned i = 0; i < FEW * LOOPS; i++)
        wire_close(&f->idlers[i]);
    served_end(&f->served);
    return 0;
}

static void delete_j(struct wire *w)
{
    char name[] = "j";
    Gradfold__V1__DeleteJob message = GRADFOLD__V1__DELETE_JOB__INIT;
    message.job = name;
    wire_request request = GRADFOLD__V1__REQUEST__INIT;
    request.has_id = true;
    request.id = 77;
    request.op_case = GRADFOLD__V1__REQUEST__OP_DELETE_JOB;
    request.delete_job = &message;
    assert_int_equal(wire_ask(w, &request), CODE_OK);
}

static void wait_for_open(const struct fixture *f, unsigned loop, unsigned n)
{
    for (int left = 20000; open_on(f, loop) != n; left--) {
        assert_true(left > 0);
        poll(NULL, 0, 1);
    }
}

static void connections_are_spread_evenly(void **state)
{
    struct fixture *f = *state;
    for (unsigned i = 0; i < LOOPS; i++)
        assert_int_equal(open_on(f, i), CLIENTS / LOOPS);
}

static void a_new_connection_goes_to_the_loop_with_the_fewest(void **state)
{
    struct fixture *f = *state;
    wire_close(&f->clients[1]);
    wait_for_open(f, 1, CLIENTS / LOOPS - 1);
    wire_connect(&f->clients[1], &f->served.address[0]);
    wire_create(&f->clients[1], "common", 1, 1);
    connections_are_spread_evenly(state);
}

static void the_connection_limit_counts_all_loops(void **state)
{
    struct fixture *f = *state;
    while (f->n_clients < CLIENTS - 1)
        connect_client(f);
    struct wire *last = &f->clients[f->n_clients++];
    wire_connect(last, &f->served.address[0]);
    assert_int_equal(wire_receive(last), CODE_RESOURCE_EXHAUSTED);
    wire_expect_end(last);
}

static void a_round_that_one_loop_closes_is_pulled_on_all(void **state)
{
    struct fixture *f = *state;
    wire_create(&f->clients[0], "j", ELEMENTS, 1);
    for (unsigned i = 0; i < CLIENTS; i++)
        wire_pull(&f->clients[i], "j", 10 + i, 20000);
    served_wait(&f->served, 0, 0, CLIENTS);
    wire_push_header(&f->clients[1], "j", ELEMENTS, 0, 1, true);
    float *floats = wire_floats(ELEMENTS, 3);
    wire_write(&f->clients[1], floats, ELEMENTS * sizeof(float));
    for (unsigned i = 0; i < CLIENTS; i++) {
        struct wire *w = &f->clients[i];
        assert_int_equal(wire_receive(w), CODE_OK);
        if (w->response->id == 1) /* the client's verdict comes first */
            assert_int_equal(wire_receive(w), CODE_OK);
        assert_int_equal(w->response->id, 10 + i);
        assert_int_equal(w->body_bytes, ELEMENTS * sizeof(float));
        assert_memory_equal(w->body, floats, ELEMENTS * sizeof(float));
    }
    free(floats);
}

static unsigned busy_on(const struct fixture *f, unsigned loop)
{
    return atomic_load(&f->served.server[0]->loops[loop].counters.connections_busy);
}

/* Both clients begin on the first loop. One moves in the middle of a push or of a reply. */
static void busy_connections_move_apart_and_lose_no_byte(void **state)
{
    struct fixture *f = *state;
    for (unsigned round = 0; round < 6; round++) {
        struct wire *w = &f->clients[round % 2 * LOOPS];
        float *floats = wire_floats(ELEMENTS, (float)round);
        wire_create(w, "j", ELEMENTS, 1);
        wire_pull(w, "j", 10, 20000);
        wire_push_header(w, "j", ELEMENTS, 0, 1, true);
        wire_write(w, floats, ELEMENTS * sizeof(float));
        assert_int_equal(wire_receive(w), CODE_OK);
        assert_int_equal(wire_receive(w), CODE_OK);
        assert_memory_equal(w->body, floats, ELEMENTS * sizeof(float));
        delete_j(w);
        free(floats);
    }
    assert_int_equal(busy_on(f, 0), 1);
    assert_int_equal(busy_on(f, 1) + busy_on(f, 2), 1);
    assert_int_equal(open_on(f, 0) + open_on(f, 1) + open_on(f, 2), CLIENTS);
}

/* The timer belongs to the first loop. The clients belong to others. */
static void a_deadline_passes_on_another_loop(void **state)
{
    struct fixture *f = *state;
    wire_create(&f->clients[1], "j", 1, 1);
    wire_pull(&f->clients[1], "j", 10, 60);
    wire_pull(&f->clients[2], "j", 11, 20); /* earlier than what the timer is set to */
    assert_int_equal(wire_receive(&f->clients[2]), CODE_DEADLINE_EXCEEDED);
    assert_int_equal(wire_receive(&f->clients[1]), CODE_DEADLINE_EXCEEDED);
}

static void staging_that_one_loop_frees_is_granted_to_another(void **state)
{
    struct fixture *f = *state;
    struct wire *a = &f->clients[1];
    struct wire *b = &f->clients[2];
    wire_create_tight(a, "j", ELEMENTS);
    wire_push_header(a, "j", ELEMENTS, 0, 1, true);
    served_wait(&f->served, 1, 0, 0);
    wire_push_header(b, "j", ELEMENTS, 1, 2, true);
    served_wait(&f->served, 1, 1, 0);
    wire_close(a); /* an incomplete push does not count */
    wire_connect(a, &f->served.address[0]);
    float *floats = wire_floats(ELEMENTS, 2);
    wire_write(b, floats, ELEMENTS * sizeof(float));
    assert_int_equal(wire_receive(b), CODE_OK);
    free(floats);
}

static void a_body_that_another_loop_refuses_is_dropped(void **state)
{
    struct fixture *f = *state;
    struct wire *a = &f->clients[1];
    float *floats = wire_floats(ELEMENTS, 2);
    wire_create(a, "j", ELEMENTS, 1);
    wire_push_header(a, "j", ELEMENTS, 0, 1, true);
    wire_write(a, floats, 1000);
    served_wait(&f->served, 1, 0, 0);
    delete_j(&f->clients[2]);
    assert_int_equal(wire_receive(a), CODE_NOT_FOUND);
    assert_int_equal(a->response->id, 1);
    wire_write(a, (const char *)floats + 1000, ELEMENTS * sizeof(float) - 1000);
    wire_create(a, "j", 1, 1); /* the connection goes on */
    served_wait(&f->served, 0, 0, 0);
    free(floats);
}

static void a_client_that_leaves_before_its_answer_leaks_nothing(void **state)
{
    enum {
        TIMES = 1000
    };
    struct fixture *f = *state;
    struct wire *pusher = &f->clients[0];
    const float one = 1;
    const struct linger reset = {.l_onoff = 1, .l_linger = 0};
    for (unsigned i = 0; i < TIMES; i++) {
        struct wire *puller = &f->clients[1 + i % (CLIENTS - 1)];
        wire_create(pusher, "j", 1, 1);
        wire_pull(puller, "j", 9, 20000);
        served_wait(&f->served, 0, 0, 1);
        wire_push_header(pusher, "j", 1, 0, 1, true);
        wire_write(pusher, &one, sizeof one);
        if (i % 2 == 0) /* by a reset, so that the server closes at once */
            setsockopt(puller->fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
        wire_close(puller);
        assert_int_equal(wire_receive(pusher), CODE_OK);
        delete_j(pusher);
        wire_connect(puller, &f->served.address[0]);
    }
    for (unsigned i = 1; i < CLIENTS; i++)
        wire_create(&f->clients[i], "common", 1, 1);
    uint64_t deadline = uv_hrtime() + UINT64_C(20000000000);
    do { /* a loop may still hold the answer for the last client that left */
        served_wait(&f->served, 0, 0, 0);
        assert_true(uv_hrtime() < deadline);
    } while (f->served.stats.results_used > 0);
    assert_int_equal(f->served.stats.staging_used, 0);
}

static bool first_loop_has_mail(struct server *server)
{
    uv_mutex_lock(&server->mutex);
    const bool has_mail = !list_empty(&server->loops[0].net->mailed);
    uv_mutex_unlock(&server->mutex);
    return has_mail;
}

/* Runs on the first loop, which therefore cannot wake for its mail. */
static void step_after_a_deletion_on_another_loop(struct served *served)
{
    struct fixture *f = (struct fixture *)served;
    delete_j(&f->clients[1]);
    f->has_mail_before = first_loop_has_mail(served->server[0]);
    server_submit(&served->server[0]->loops[0], &(struct event){.kind = EVENT_TICK});
    f->has_mail_after = first_loop_has_mail(served->server[0]);
}

static void a_loop_reads_its_mail_when_it_steps_the_core(void **state)
{
    struct fixture *f = *state;
    wire_create(&f->clients[0], "j", 1, 1);
    wire_pull(&f->clients[0], "j", 10, 20000);
    served_wait(&f->served, 0, 0, 1);
    served_call(&f->served, 0, step_after_a_deletion_on_another_loop);
    assert_true(f->has_mail_before);
    assert_false(f->has_mail_after);
    assert_int_equal(wire_receive(&f->clients[0]), CODE_NOT_FOUND);
}

static void a_stop_closes_the_connections_of_all_loops(void **state)
{
    struct fixture *f = *state;
    wire_create(&f->clients[0], "j", 1, 1);
    for (unsigned i = 0; i < CLIENTS; i++)
        wire_pull(&f->clients[i], "j", 10, 20000);
    served_wait(&f->served, 0, 0, CLIENTS);
    served_stop(&f->served, 0);
    for (unsigned i = 0; i < CLIENTS; i++) {
        assert_int_equal(wire_receive(&f->clients[i]), CODE_UNAVAILABLE);
        wire_expect_end(&f->clients[i]);
    }
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(connections_are_spread_evenly),
        TEST(a_new_connection_goes_to_the_loop_with_the_fewest),
        cmocka_unit_test_setup_teardown(the_connection_limit_counts_all_loops, setup_few, teardown),
        TEST(a_round_that_one_loop_closes_is_pulled_on_all),
        TEST(a_deadline_passes_on_another_loop),
        TEST(busy_connections_move_apart_and_lose_no_byte),
        TEST(staging_that_one_loop_frees_is_granted_to_another),
        TEST(a_body_that_another_loop_refuses_is_dropped),
        TEST(a_client_that_leaves_before_its_answer_leaks_nothing),
        TEST(a_loop_reads_its_mail_when_it_steps_the_core),
        TEST(a_stop_closes_the_connections_of_all_loops),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
