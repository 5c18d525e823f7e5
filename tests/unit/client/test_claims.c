/* Tests loop/claims.c in simulations. GRADFOLD_TEST_SEED and GRADFOLD_TEST_SEEDS choose them. */
#include <inttypes.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>

#include <cmocka.h>

#include "claims_simulation.h"

enum {
    START_STEPS = 6, /* until then, workers learn their times */
    LAST_STEP = SIMULATED_STEPS - 1,
    HOUR_MS = 3600000
};

static uint64_t first_seed = 1, end_seed;

#define DRAW(scenario, most) simulation_draw(&(scenario).seed, most)
#define assert_at_most(seed, got, most)                                                         \
    do {                                                                                        \
        if ((got) > (most))                                                                     \
            fail_msg("GRADFOLD_TEST_SEED=%" PRIu64 ": %s is %" PRIu64 ", above %" PRIu64, seed, \
                     #got, (uint64_t)(got), (uint64_t)(most));                                  \
    } while (0)

/* The setting of the benchmark. Half of the seeds have wrong clocks. */
static struct scenario four_equal_workers(uint64_t seed)
{
    return (struct scenario){.seed = seed,
                             .workers = 4,
                             .microbatches = 12,
                             .compute_ms = 100,
                             .latency_ms = 1,
                             .skew_ms = seed % 2 == 0   ? 0
                                        : seed % 4 == 1 ? 300
                                                        : HOUR_MS};
}

static struct scenario any_equal_workers(uint64_t seed)
{
    struct scenario s = four_equal_workers(seed);
    s.workers += DRAW(s, seed % 8 < 2 ? SIMULATED_WORKERS_MAX - 1 : 15) - 3;
    s.microbatches = 1 + DRAW(s, seed % 3 == 0 ? SIMULATED_MICROBATCHES_MAX - 1 : 15);
    s.compute_ms = 50 + DRAW(s, 500);
    s.latency_ms = 1 + DRAW(s, 4);
    s.travel_ms = DRAW(s, 1) * DRAW(s, s.compute_ms / 4);
    return s;
}

static void each_step_ends_in_time_whatever_happens(void **state)
{
    (void)state;
    for (uint64_t seed = first_seed; seed < end_seed; seed++) {
        struct simulated_step steps[SIMULATED_STEPS];
        struct scenario s = any_equal_workers(seed);
        s.slower_percent = DRAW(s, 1) * DRAW(s, 2000);
        s.first_ms = DRAW(s, 1) * DRAW(s, 5000);
        s.n_faults = DRAW(s, SIMULATED_FAULTS_MAX);
        for (struct simulated_fault *fault = s.faults; fault < s.faults + s.n_faults; fault++) {
            fault->kind = DRAW(s, FAULT_LOSE_CLAIMS);
            fault->worker = DRAW(s, s.workers - 1);
            fault->step = DRAW(s, LAST_STEP);
            fault->after_ms = DRAW(s, 3 * s.compute_ms);
            fault->freeze_ms = fault->kind == FAULT_FREEZE ? DRAW(s, 20000) : DRAW(s, 1000);
            if (fault->worker == 0 && fault->kind <= FAULT_FREEZE) /* one worker is always there */
                fault->kind = FAULT_REPLACE;
        }
        simulate_claims(&s, steps);
        /* The slowest worker computes all that the others leave, and waits for each fault. */
        const uint64_t one_ms = s.compute_ms * (105 + s.slower_percent) / 100 + 10 * s.latency_ms;
        const uint64_t wait_ms = 3 * (one_ms + s.first_ms + s.travel_ms + 1000);
        const uint32_t turns = s.microbatches / (s.workers - MIN(s.workers - 1, s.n_faults)) + 1;
        for (size_t i = 0; i < SIMULATED_STEPS; i++)
            assert_at_most(seed, steps[i].ms, turns * one_ms + (1 + s.n_faults) * wait_ms);
    }
}

static void equal_workers_rarely_compute_twice(void **state)
{
    (void)state;
    for (uint64_t seed = first_seed; seed < end_seed; seed++) {
        struct simulated_step steps[SIMULATED_STEPS];
        const struct scenario s = any_equal_workers(seed);
        uint32_t twice = 0;
        simulate_claims(&s, steps);
        for (size_t i = START_STEPS; i < SIMULATED_STEPS; i++)
            twice += steps[i].computed - s.microbatches;
        assert_at_most(seed, twice, (SIMULATED_STEPS - START_STEPS) * s.microbatches / 100);
    }
}

static void a_dead_or_frozen_worker_costs_at_most_one_more_step(void **state)
{
    (void)state;
    for (uint64_t seed = first_seed; seed < end_seed; seed++) {
        struct simulated_step steps[SIMULATED_STEPS];
        struct scenario s = four_equal_workers(seed);
        s.first_ms = DRAW(s, 1) * 3000;
        s.faults[s.n_faults++] = (struct simulated_fault){.step = 10, .freeze_ms = HOUR_MS};
        s.faults[0].kind = DRAW(s, FAULT_FREEZE);
        s.faults[0].after_ms = DRAW(s, 310);
        simulate_claims(&s, steps);
        for (size_t i = 10; i < SIMULATED_STEPS; i++)
            assert_at_most(seed, steps[i].ms, 2 * steps[9].ms);
    }
}

static void a_long_pause_does_not_delay_the_next_takeover(void **state)
{
    (void)state;
    for (uint64_t seed = first_seed; seed < end_seed; seed++) {
        struct simulated_step steps[SIMULATED_STEPS];
        struct scenario s = four_equal_workers(seed);
        s.faults[s.n_faults++] = (struct simulated_fault){
            .kind = FAULT_FREEZE_ALL, .step = 9, .after_ms = 50, .freeze_ms = HOUR_MS};
        s.faults[s.n_faults++] = (struct simulated_fault){
            .kind = FAULT_KILL, .step = 9, .after_ms = HOUR_MS + DRAW(s, 300)};
        simulate_claims(&s, steps);
        assert_at_most(seed, steps[9].ms, HOUR_MS + 4 * steps[8].ms);
    }
}

static void a_newcomer_that_compiles_does_not_stop_the_others(void **state)
{
    (void)state;
    for (uint64_t seed = first_seed; seed < end_seed; seed++) {
        struct simulated_step steps[SIMULATED_STEPS];
        struct scenario s = four_equal_workers(seed);
        s.first_ms = 2000;
        s.faults[s.n_faults++] = (struct simulated_fault){.kind = FAULT_REPLACE, .step = 8};
        simulate_claims(&s, steps);
        for (size_t i = 8; i < SIMULATED_STEPS; i++)
            assert_at_most(seed, steps[i].ms, 2 * steps[7].ms);
    }
}

/* A micro-batch that takes 100 times longer than expected gets one backup for each doubling. */
static void backups_do_not_multiply_with_idle_workers(void **state)
{
    (void)state;
    for (uint64_t seed = first_seed; seed < end_seed; seed++) {
        struct simulated_step steps[SIMULATED_STEPS];
        struct scenario s = four_equal_workers(seed);
        s.microbatches = 1 + DRAW(s, 11);
        s.workers = 13 + DRAW(s, SIMULATED_WORKERS_MAX - 13);
        s.first_ms = DRAW(s, 1) * DRAW(s, 10000);
        s.heavy_ms = 100 * s.compute_ms;
        simulate_claims(&s, steps);
        for (size_t i = 0; i < SIMULATED_STEPS; i++)
            assert_at_most(seed, steps[i].computed,
                           (s.first_ms > 0 ? 8 : 1) * s.microbatches + (i == LAST_STEP ? 7 : 1));
    }
}

int main(void)
{
    const char *seed = getenv("GRADFOLD_TEST_SEED"), *seeds = getenv("GRADFOLD_TEST_SEEDS");
    if (seed != NULL)
        first_seed = strtoull(seed, NULL, 10);
    end_seed = first_seed + (seeds != NULL ? strtoull(seeds, NULL, 10) : 200);
    printf("GRADFOLD_TEST_SEED=%" PRIu64 "\n", first_seed);
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_step_ends_in_time_whatever_happens),
        cmocka_unit_test(equal_workers_rarely_compute_twice),
        cmocka_unit_test(a_dead_or_frozen_worker_costs_at_most_one_more_step),
        cmocka_unit_test(a_long_pause_does_not_delay_the_next_takeover),
        cmocka_unit_test(a_newcomer_that_compiles_does_not_stop_the_others),
        cmocka_unit_test(backups_do_not_multiply_with_idle_workers),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
