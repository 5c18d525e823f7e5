/* The owners of a loop's connections get equal time, and the loop does not wait for a rest. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "net/rests.h"

enum {
    OWNERS = 3,
    RUN_MS = 6000
};

struct loop {
    struct rests rests;
    uint64_t now_ms;
    uint64_t used_ms[OWNERS];
};

/* Each owner always has work, and its turns take turn_ms. 0: the owner has no work. Each pass also
 * serves a client without a token for trusted_ms. A pass without a turn takes no time. */
static void run_passes(struct loop *l, const uint64_t turn_ms[static OWNERS], uint64_t trusted_ms)
{
    for (unsigned empty = 0; l->now_ms < RUN_MS; empty = l->rests.has_served ? 0 : empty + 1) {
        assert_in_range(empty, 0, 25);
        rests_pass(&l->rests, l->now_ms, l->now_ms);
        for (size_t i = 0; i < OWNERS; i++) {
            if (turn_ms[i] == 0 || l->rests.owners[i].is_on)
                continue;
            l->now_ms += turn_ms[i];
            l->used_ms[i] += turn_ms[i];
            l->rests.has_served = true;
            rests_begin(&l->rests, &l->rests.owners[i], turn_ms[i]);
        }
        l->now_ms += trusted_ms;
        l->rests.has_served |= trusted_ms > 0;
    }
}

static void short_turns_get_as_much_time_as_long_ones(void **state)
{
    struct loop l = {0};
    (void)state;
    run_passes(&l, (uint64_t[]){1, 8, 20}, 0);
    for (size_t i = 0; i < OWNERS; i++)
        assert_in_range(l.used_ms[i], RUN_MS / 3 - 50, RUN_MS / 3 + 50);
}

static void clients_without_a_token_get_the_time_of_one_owner(void **state)
{
    struct loop l = {0};
    (void)state;
    run_passes(&l, (uint64_t[]){20, 20, 0}, 1);
    assert_in_range(l.used_ms[0], RUN_MS / 3 - 50, RUN_MS / 3 + 50);
    assert_in_range(l.used_ms[1], RUN_MS / 3 - 50, RUN_MS / 3 + 50);
}

static void an_owner_that_is_alone_gets_all_time(void **state)
{
    struct loop l = {0};
    (void)state;
    run_passes(&l, (uint64_t[]){20, 0, 0}, 0);
    assert_int_equal(l.used_ms[0], RUN_MS);
}

static void a_single_tick_costs_one_pass(void **state)
{
    struct rests rests = {.has_served = true};
    (void)state;
    rests_begin(&rests, &rests.owners[STRANGERS], 10);
    assert_true(rests.owners[STRANGERS].is_on);
    rests_pass(&rests, 10, 10);
    assert_false(rests.owners[STRANGERS].is_on);
    assert_false(rests.skips_strangers);
}

static void a_stopped_thread_causes_no_long_rest(void **state)
{
    struct rests rests = {.has_served = true};
    (void)state;
    rests_begin(&rests, &rests.owners[STRANGERS], RUN_MS);
    rests_pass(&rests, RUN_MS, RUN_MS);
    assert_true(rests.skips_strangers);
    rests.has_served = true;
    rests_pass(&rests, RUN_MS + 90, RUN_MS + 90);
    assert_false(rests.skips_strangers);
}

static void a_busy_owner_waits_a_moment_for_the_next_request_of_another(void **state)
{
    struct rests rests = {.has_served = true, .has_answered = true};
    struct rest *busy = &rests.owners[0];
    (void)state;
    rests_begin(&rests, busy, 20);
    for (int pass = 0; pass < 100; pass++)
        rests_pass(&rests, 20, 21);
    assert_true(busy->is_on);
    for (int pass = 0; pass < 3; pass++) /* no request has come */
        rests_pass(&rests, 20, 23);
    assert_false(busy->is_on);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(short_turns_get_as_much_time_as_long_ones),
        cmocka_unit_test(clients_without_a_token_get_the_time_of_one_owner),
        cmocka_unit_test(an_owner_that_is_alone_gets_all_time),
        cmocka_unit_test(a_busy_owner_waits_a_moment_for_the_next_request_of_another),
        cmocka_unit_test(a_single_tick_costs_one_pass),
        cmocka_unit_test(a_stopped_thread_causes_no_long_rest),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
