/* Runs ten thousand simulated histories as a test. GRADFOLD_TEST_SCALE=N runs N times fewer. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "series.h"

enum {
    HISTORIES = 10000
};

static uint64_t scale(void)
{
    const char *text = getenv("GRADFOLD_TEST_SCALE");
    uint64_t n = text == NULL ? 1 : strtoull(text, NULL, 10);
    return n == 0 ? 1 : n;
}

static void every_history_keeps_the_promises(void **state)
{
    struct series series;
    (void)state;
    bool good = series_run(&series, 1, HISTORIES / scale(), false);
    series_print(&series);
    assert_true(good);
    assert_true(series.duplicates > 0 && series.deaths > 0 && series.crashes > 0 &&
                series.continued > 0 && series.rounds > series.seeds);
    assert_true(series.tight > 0 && series.early_folds > 0 && series.jobs_refused > 0);
    assert_true(series.piles > 0 && series.replaced > 0);
    assert_true(series.logged_versions > 0 && series.versions > series.logged_versions);
    assert_true(series.overtaken_pins > 0);
}

static void a_seed_replays(void **state)
{
    static struct sim first;
    static struct sim second;
    (void)state;
    for (uint64_t seed = 1; seed <= 20; seed++) {
        sim_run(&first, seed, false);
        sim_run(&second, seed, false);
        assert_int_equal(first.events, second.events);
        assert_int_equal(first.now_ms, second.now_ms);
        assert_int_equal(first.random.state, second.random.state);
        sim_free(&first);
        sim_free(&second);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_history_keeps_the_promises),
        cmocka_unit_test(a_seed_replays),
    };
    return cmocka_run_group_tests_name("simulation", tests, NULL, NULL);
}
