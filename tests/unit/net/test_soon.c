/* Tests net.c, throttle.c. */
/* Connections that wait for something that no event tells get their turns by owner. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "net/connection.h"

enum {
    MANY = 1000
};

static struct handshakes handshakes;
static uv_loop_t loop;

static int setup(void **state)
{
    struct net *net = net_new(&(struct net_config){.handshakes = &handshakes});
    assert_int_equal(uv_loop_init(&loop), 0);
    net->loop = &loop;
    uv_timer_init(&loop, &net->soon);
    *state = net->soon.data = net;
    return 0;
}

static int teardown(void **state)
{
    struct net *net = *state;
    uv_close((uv_handle_t *)&net->soon, NULL);
    uv_run(&loop, UV_RUN_DEFAULT);
    net_free(net);
    return uv_loop_close(&loop);
}

static void many_connections_of_one_owner_do_not_delay_another(void **state)
{
    struct net *net = *state;
    struct connection *all = calloc(MANY + 1, sizeof *all), *other = &all[MANY];
    for (size_t i = 0; i <= MANY; i++) {
        all[i].net = net;
        all[i].place.owner = &handshakes.known.owners[i == MANY];
        list_init(&all[i].dirty);
    }
    for (int pass = 0; pass < 100; pass++) {
        for (size_t i = 0; i <= MANY; i++) {
            list_remove(&all[i].dirty);
            connection_try_soon(&all[i]);
        }
        net_on_soon(&net->soon);
        assert_false(list_empty(&other->dirty));
    }
    free(all);
}

/* Else a token could keep the mutex of the core with one such request on each loop. */
static void a_token_waits_while_another_loop_has_its_request_about_many_nodes(void **state)
{
    static struct connection c;
    c.net = *state;
    c.place.owner = &handshakes.known.owners[0];
    c.peer.scope = (struct scope){"x", 1};
    list_init(&c.dirty);
    assert_true(throttle_may_step(&c));
    c.place.owner->wide_requests++;
    assert_false(throttle_may_step(&c));
    c.place.owner->wide_requests--;
    assert_true(throttle_may_step(&c));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(many_connections_of_one_owner_do_not_delay_another, setup,
                                        teardown),
        cmocka_unit_test_setup_teardown(
            a_token_waits_while_another_loop_has_its_request_about_many_nodes, setup, teardown),
    };
    return cmocka_run_group_tests_name("net: soon", tests, NULL, NULL);
}
