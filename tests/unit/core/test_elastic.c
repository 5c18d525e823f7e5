/* Tests claim.c, scheduler.c, partial_sums.c, checkpoint.c, checkpoint_push.c, elastic_job.c. */
/* Tests saves.c, workers.c. */
/* Simulated elastic jobs: faults never change a mean, and the scheduler wastes little time. */
#include "core/elastic/elastic_job.h"
#include "core/state.h"
#include "elastic_simulation.h"
#include "fixture.h"

enum {
    SEEDS = 300,
    FAULTS_MAX = 60,
    WARM_STEPS = 3, /* after so many steps, all workers have measured their times */
    NO_CHECKPOINT = 100
};

static struct elastic_sim simulation;

static uint32_t choose(struct elastic_sim *sim, int low, int high)
{
    return (uint32_t)random_from(&sim->random, low, high);
}

static void join_any_worker(struct elastic_sim *sim, int worker)
{
    const uint32_t microbatch_ms = choose(sim, 1, 30);
    sim_join(sim, worker, microbatch_ms, choose(sim, 1, 20));
}

static void cause_fault(struct elastic_sim *sim)
{
    const int worker = (int)choose(sim, 0, SIM_WORKERS - 1);
    const uint32_t kind = choose(sim, 0, 9);
    if (kind == 0)
        sim_restart_server(sim);
    else if (!sim->workers[worker].is_alive)
        join_any_worker(sim, worker);
    else if (kind < 5)
        sim_kill(sim, worker);
    else if (kind < 7)
        sim_reconnect(sim, worker);
    else if (kind < 9)
        sim->workers[worker].frozen_until_ms = sim->rig.now_ms + choose(sim, 1, 500);
    else
        sim->workers[worker].frozen_until_ms = UINT64_MAX;
}

/* One healthy worker is enough, whatever the frozen ones hold. */
static void faults_never_change_a_mean(void **state)
{
    struct elastic_sim *sim = &simulation;
    (void)state;
    for (uint64_t seed = 0; seed < SEEDS; seed++) {
        sim_begin(sim, seed, 1 + (uint32_t)(seed % 23), 1 + (uint32_t)(seed % 5));
        sim->shares_link = random_one_in(&sim->random, 2);
        sim->rig.hold_folds = random_one_in(&sim->random, 2);
        sim->wrong_plan_one_in = random_one_in(&sim->random, 3) ? 5 : 0;
        for (int i = (int)choose(sim, 0, SIM_WORKERS - 1); i >= 0; i--)
            join_any_worker(sim, i);
        const uint32_t pause_ms = choose(sim, 5, 100);
        for (int faults = 0; faults < FAULTS_MAX && !sim_is_finished(sim); sim_tick(sim)) {
            if (random_one_in(&sim->random, pause_ms)) {
                cause_fault(sim);
                faults++;
            }
        }
        sim_kill(sim, 0);
        join_any_worker(sim, 0);
        while (!sim_is_finished(sim))
            sim_tick(sim);
        sim_restart_server(sim);
        assert_true(sim_is_finished(sim));
        sim_end(sim);
    }
}

/* -- The quality of the scheduler -- */

static struct elastic_sim *begin_four_workers(uint32_t microbatches, uint32_t microbatch_ms,
                                              uint32_t chunk_ms)
{
    sim_begin(&simulation, 0, microbatches, NO_CHECKPOINT);
    for (int i = 0; i < 4; i++)
        sim_join(&simulation, i, microbatch_ms, chunk_ms);
    return &simulation;
}

static void run_steps(struct elastic_sim *sim, uint64_t steps)
{
    while (sim->steps_done < steps)
        sim_tick(sim);
}

static void finish(struct elastic_sim *sim)
{
    while (!sim_is_finished(sim))
        sim_tick(sim);
    sim_end(sim);
}

static uint64_t step_ms(const struct elastic_sim *sim, uint64_t step)
{
    return sim->done_ms[step] - sim->done_ms[step - 1];
}

static unsigned all_computed(const struct elastic_sim *sim)
{
    unsigned n = 0;
    for (int i = 0; i < SIM_WORKERS; i++)
        n += sim->workers[i].computed;
    return n;
}

static void healthy_workers_compute_nothing_twice(void **state)
{
    static const uint32_t microbatches[] = {3, 4, 16, 64}, chunk_ms[] = {1, 10, 50, 300};
    (void)state;
    for (unsigned i = 0; i < 32; i++) {
        struct elastic_sim *sim = begin_four_workers(microbatches[i % 4], 50, chunk_ms[i / 4 % 4]);
        sim->shares_link = i >= 16;
        run_steps(sim, WARM_STEPS);
        const unsigned assigned = sim->n_assigned;
        run_steps(sim, SIM_STEPS);
        assert_int_equal(all_computed(sim), SIM_STEPS * sim->microbatches);
        if (sim->workers[0].chunk_ms >= 50) /* expensive pushes: each worker gets one assignment */
            assert_in_range(sim->n_assigned - assigned, 0, 4 * (SIM_STEPS - WARM_STEPS));
        finish(sim);
    }
}

static void a_large_gradient_is_pushed_once_even_on_a_fast_link(void **state)
{
    (void)state;
    for (int is_large = 0; is_large < 2; is_large++) {
        struct elastic_sim *sim = begin_four_workers(16, 50, 10);
        sim->mean_bytes = is_large ? 1 << 20 : 64 << 10;
        run_steps(sim, WARM_STEPS);
        const unsigned assigned = sim->n_assigned;
        run_steps(sim, SIM_STEPS);
        assert_int_equal(sim->n_assigned - assigned <= 4 * (SIM_STEPS - WARM_STEPS), is_large);
        finish(sim);
    }
}

static void a_saver_computes_its_part_of_the_step(void **state)
{
    (void)state;
    struct elastic_sim *sim = &simulation;
    sim_begin(sim, 0, 12, 1);
    sim->mean_bytes = 1 << 20;
    for (int i = 0; i < 2; i++)
        sim_join(sim, i, 50, 20);
    run_steps(sim, SIM_STEPS);
    for (uint64_t step = WARM_STEPS; step < SIM_STEPS; step++)
        assert_in_range(step_ms(sim, step), 6 * 50, 11 * 50);
    finish(sim);
}

static bool is_saving(const struct elastic_worker *worker)
{
    return worker->n_sends > 0 && worker->sends[0].assignment.microbatches == 0;
}

static void no_worker_leaves_a_slow_saver_behind(void **state)
{
    (void)state;
    struct elastic_sim *sim = &simulation;
    sim_begin(sim, 0, 4, 1);
    for (int i = 0; i < 2; i++)
        sim_join(sim, i, 50, 2);
    run_steps(sim, 1);
    while (!is_saving(&sim->workers[0]) && !is_saving(&sim->workers[1]))
        sim_tick(sim);
    const int saver = is_saving(&sim->workers[1]);
    const uint64_t step = sim->workers[saver].step;
    assert_in_range(step, 1, SIM_STEPS - 1);
    sim->workers[saver].frozen_until_ms = UINT64_MAX;
    run_steps(sim, step + 1); /* the other worker computes the whole step */
    for (int ms = 0; ms < 50; ms++)
        sim_tick(sim);
    assert_int_equal(sim->workers[1 - saver].step, step);
    sim->workers[saver].frozen_until_ms = 0;
    finish(sim);
}

static void shares_follow_the_speed(void **state)
{
    (void)state;
    for (uint32_t chunk_ms = 1; chunk_ms <= 100; chunk_ms *= 10) {
        struct elastic_sim *sim = begin_four_workers(60, 20, chunk_ms);
        for (int i = 0; i < 4; i++)
            sim->workers[i].microbatch_ms = 20u << i;
        run_steps(sim, SIM_STEPS);
        /* The best shares have 32, 16, 8 and 4 micro-batches. */
        const uint64_t best_ms = 32 * 20 + SIM_CHUNKS * chunk_ms;
        assert_in_range(step_ms(sim, SIM_STEPS - 1), 0, best_ms * 115 / 100);
        finish(sim);
    }
}

/* Returns the time of a step in which a worker stops, in percent of that of an ordinary step. */
static uint64_t percent_with_fault(uint32_t chunk_ms, unsigned at_percent, bool freezes)
{
    struct elastic_sim *sim = begin_four_workers(32, 50, chunk_ms);
    run_steps(sim, WARM_STEPS + 1);
    const uint64_t usual_ms = step_ms(sim, WARM_STEPS);
    for (uint64_t ms = 0; ms < usual_ms * at_percent / 100; ms++)
        sim_tick(sim);
    if (freezes)
        sim->workers[1].frozen_until_ms = UINT64_MAX;
    else
        sim_kill(sim, 1);
    run_steps(sim, SIM_STEPS);
    const uint64_t percent = 100 * step_ms(sim, WARM_STEPS + 1) / usual_ms;
    assert_in_range(100 * step_ms(sim, SIM_STEPS - 1) / usual_ms, 0, 150);
    finish(sim);
    return percent;
}

static void the_work_of_a_dead_worker_is_reassigned_at_once(void **state)
{
    (void)state;
    for (unsigned at_percent = 5; at_percent < 100; at_percent += 15) {
        assert_in_range(percent_with_fault(1, at_percent, false), 0, 150);
        assert_in_range(percent_with_fault(50, at_percent, false), 0, 210);
    }
}

static void the_share_of_a_frozen_worker_is_taken_over(void **state)
{
    (void)state;
    for (unsigned at_percent = 5; at_percent < 100; at_percent += 15) {
        assert_in_range(percent_with_fault(1, at_percent, true), 0, 170);
        assert_in_range(percent_with_fault(50, at_percent, true), 0, 300);
    }
}

/* A micro-batch takes 10 s, as an outer step does. The asker is beside the server. */
static struct decision decide_after_silence_of_sender(uint64_t silence_ms)
{
    struct worker_status asker = {.is_waiting = true, .microbatch_us = 10000000, .push_ms = 5};
    struct worker_status sender = {.assignments = {{0, 1}},
                                   .n_assignments = 1,
                                   .microbatch_us = 10000000,
                                   .is_sending = true,
                                   .quiet_ms = 100};
    struct worker_status *workers[] = {&asker, &sender};
    struct held_assignment scratch[2 * LIMIT_HELD_ASSIGNMENTS];
    const struct scheduler scheduler = {.now_ms = silence_ms,
                                        .microbatches = 1,
                                        .workers = workers,
                                        .n_workers = 2,
                                        .scratch = scratch};
    return scheduler_decide(&scheduler, &asker);
}

static void a_late_report_of_a_sender_does_not_cost_a_long_microbatch(void **state)
{
    (void)state;
    assert_int_equal(decide_after_silence_of_sender(2000).order, ORDER_CONTINUE);
    assert_int_equal(decide_after_silence_of_sender(15000).order, ORDER_COMPUTE);
}

/* -- The reporter -- */

static int only_reporter_of(const struct elastic_sim *sim, uint64_t step)
{
    int reporter = 0, n_reporters = 0;
    for (int i = 0; i < SIM_WORKERS; i++) {
        if (sim->workers[i].has_reported[step]) {
            reporter = i;
            n_reporters++;
        }
    }
    assert_int_equal(n_reporters, 1);
    return reporter;
}

/* Freezes the reporter of step 0 until the job has done `thawed_at` steps. Each step must have one
 * reporter. Returns how many steps the frozen worker reports. */
static uint64_t reports_with_freeze_until(uint64_t thawed_at)
{
    struct elastic_sim *sim = begin_four_workers(16, 50, 2);
    run_steps(sim, 2);
    const int first = only_reporter_of(sim, 0);
    sim->workers[first].frozen_until_ms = UINT64_MAX;
    run_steps(sim, thawed_at);
    sim->workers[first].frozen_until_ms = 0;
    while (!sim_is_finished(sim))
        sim_tick(sim);
    uint64_t n_reports = 0;
    for (uint64_t step = 0; step < SIM_STEPS; step++)
        n_reports += only_reporter_of(sim, step) == first;
    sim_end(sim);
    return n_reports;
}

static void a_reporter_keeps_its_role_through_a_short_freeze(void **state)
{
    (void)state;
    assert_int_equal(reports_with_freeze_until(5), SIM_STEPS);
}

static void a_reporter_that_falls_far_behind_hands_over_the_later_steps(void **state)
{
    (void)state;
    assert_in_range(reports_with_freeze_until(SIM_STEPS - 1), 2, SIM_STEPS - 1);
}

/* -- Workers that prefetch -- */

static struct worker_status prefetcher(uint64_t pace_ms, uint64_t load_ms)
{
    return (struct worker_status){.step = 5,
                                  .microbatch_us = 1000 * pace_ms,
                                  .pace_us = 1000 * pace_ms,
                                  .load_us = 1000 * load_ms,
                                  .push_ms = 1};
}

static void assert_assignment(struct assignment assignment, uint32_t first, uint32_t microbatches)
{
    assert_int_equal(assignment.first, first);
    assert_int_equal(assignment.microbatches, microbatches);
}

static void parts_follow_the_paces_of_the_workers_that_keep_up(void **state)
{
    (void)state;
    struct worker_status fast = prefetcher(100, 400), slow = prefetcher(290, 400);
    struct worker_status joiner = prefetcher(0, 0);
    struct worker_status *workers[] = {&fast, &slow, &joiner};
    joiner.step = 3;
    assert_assignment(scheduler_part(workers, 3, &fast, 16), 0, 12);
    assert_assignment(scheduler_part(workers, 3, &slow, 16), 12, 4);
    joiner.step = 4;
    assert_assignment(scheduler_part(workers, 3, &fast, 16), 0, 10);
    assert_assignment(scheduler_part(workers, 3, &slow, 16), 10, 3);
    fast.load_us = slow.load_us = 0;
    assert_assignment(scheduler_part(workers, 3, &fast, 16), 0, 0);
}

/* Of two equal workers, the asker has the second half of a step of 8, and has pushed `n_done` of
 * them. The other worker has not begun, and is busy for `busy_ms`. */
static struct decision decide_for_prefetcher(uint32_t n_done, uint64_t busy_ms, uint64_t load_ms)
{
    struct worker_status other = prefetcher(100, load_ms), asker = prefetcher(100, load_ms);
    struct worker_status *workers[] = {&other, &asker};
    struct held_assignment scratch[2 * LIMIT_HELD_ASSIGNMENTS];
    const struct pushed_assignment pushed = {.assignment = {4, n_done}};
    other.ready_ms = busy_ms;
    asker.is_waiting = true;
    const struct scheduler scheduler = {.step = 5,
                                        .microbatches = 8,
                                        .pushed = &pushed,
                                        .n_pushed = n_done > 0,
                                        .workers = workers,
                                        .n_workers = 2,
                                        .scratch = scratch};
    return scheduler_decide(&scheduler, &asker);
}

static void a_prefetcher_takes_other_work_only_if_that_is_worth_a_load(void **state)
{
    (void)state;
    assert_assignment(decide_for_prefetcher(0, 0, 800).assignment, 4, 1);
    assert_int_equal(decide_for_prefetcher(4, 0, 800).order, ORDER_CONTINUE);
    assert_assignment(decide_for_prefetcher(4, 0, 10).assignment, 3, 1);
    assert_assignment(decide_for_prefetcher(4, 2000, 800).assignment, 3, 1);
}

/* -- Checkpoints by time -- */

/* One worker, with a step of about 300 ms and a push of 60 ms. Its first state is small. */
static struct elastic_sim *begin_with_later_saves_of(uint32_t save_ms)
{
    sim_begin(&simulation, 0, 1, 0);
    sim_join(&simulation, 0, 240, 20);
    simulation.workers[0].save_ms = 1;
    run_steps(&simulation, 1);
    simulation.workers[0].save_ms = save_ms;
    return &simulation;
}

static uint64_t saved_step_after(struct elastic_sim *sim, uint64_t steps)
{
    run_steps(sim, steps);
    return core_find_job(sim->rig.core, "job")->elastic->checkpoints.current.step;
}

static void a_new_job_on_a_slow_link_saves_only_its_first_step(void **state)
{
    (void)state;
    struct elastic_sim *sim = begin_with_later_saves_of(600);
    assert_int_equal(saved_step_after(sim, SIM_STEPS - 1), 1);
    finish(sim);
}

static void an_interrupted_job_saves_sooner(void **state)
{
    (void)state;
    struct elastic_sim *sim = begin_with_later_saves_of(600);
    run_steps(sim, 3);
    sim_restart_server(sim); /* step 4 is saved at once, and the doubling brings later ones */
    assert_in_range(saved_step_after(sim, SIM_STEPS - 1), 5, SIM_STEPS - 1);
    finish(sim);
}

static void a_freeze_within_a_save_is_not_used_as_its_cost(void **state)
{
    (void)state;
    struct elastic_sim *sim = begin_with_later_saves_of(1000000);
    run_steps(sim, 3);
    assert_in_range(core_find_job(sim->rig.core, "job")->elastic->timer.cost_ms, 1, 2000);
    finish(sim);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(faults_never_change_a_mean),
        cmocka_unit_test(healthy_workers_compute_nothing_twice),
        cmocka_unit_test(a_large_gradient_is_pushed_once_even_on_a_fast_link),
        cmocka_unit_test(a_saver_computes_its_part_of_the_step),
        cmocka_unit_test(no_worker_leaves_a_slow_saver_behind),
        cmocka_unit_test(shares_follow_the_speed),
        cmocka_unit_test(the_work_of_a_dead_worker_is_reassigned_at_once),
        cmocka_unit_test(the_share_of_a_frozen_worker_is_taken_over),
        cmocka_unit_test(a_late_report_of_a_sender_does_not_cost_a_long_microbatch),
        cmocka_unit_test(a_reporter_keeps_its_role_through_a_short_freeze),
        cmocka_unit_test(a_reporter_that_falls_far_behind_hands_over_the_later_steps),
        cmocka_unit_test(parts_follow_the_paces_of_the_workers_that_keep_up),
        cmocka_unit_test(a_prefetcher_takes_other_work_only_if_that_is_worth_a_load),
        cmocka_unit_test(a_new_job_on_a_slow_link_saves_only_its_first_step),
        cmocka_unit_test(an_interrupted_job_saves_sooner),
        cmocka_unit_test(a_freeze_within_a_save_is_not_used_as_its_cost),
    };
    return cmocka_run_group_tests_name("elastic", tests, NULL, NULL);
}
