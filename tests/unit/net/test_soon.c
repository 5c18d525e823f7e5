/* Tests net.c. */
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

static void many_connections_of_one_owner_do_not_delay_another(void **state)
{
    static struct handshakes handshakes;
    struct net *net = net_new(&(struct net_config){.handshakes = &handshakes});
    struct connection *all = calloc(MANY + 1, sizeof *all), *other = &all[MANY];
    uv_loop_t loop;
    (void)state;
    assert_int_equal(uv_loop_init(&loop), 0);
    uv_timer_init(&loop, &net->soon);
    net->soon.data = net;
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
    uv_close((uv_handle_t *)&net->soon, NULL);
    uv_run(&loop, UV_RUN_DEFAULT);
    assert_int_equal(uv_loop_close(&loop), 0);
    free(all);
    net_free(net);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(many_connections_of_one_owner_do_not_delay_another),
    };
    return cmocka_run_group_tests_name("net: soon", tests, NULL, NULL);
}
