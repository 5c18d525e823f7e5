/* Work that one token can pile up is done in several steps. */
#include <stdio.h>

#include "core/state.h"
#include "fixture.h"

enum {
    PEERS = 400,
    PULLERS = 10,
    MANY = 3 * POOL_FREES
};

static struct trash trash;
static struct peer peers[PEERS];

static int setup_large(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config_of(1 << 30);
    trash = (struct trash){.allowance = UINT64_MAX};
    list_init(&trash.ranges);
    config.memory_bytes = 1 << 30;
    config.trash = &trash;
    rig_free(&f->rig);
    for (int p = 0; p < PEERS; p++)
        peer_init(&peers[p]);
    return rig_init(&f->rig, &config) ? 0 : -1;
}

static void create(struct fixture *f)
{
    rig_forget(&f->rig);
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_OK);
}

static void tick_until_done(struct fixture *f)
{
    while (f->rig.wake_at_ms == f->rig.now_ms + 1)
        rig_advance(&f->rig, 1);
}

/* -- Waiting pulls -- */

/* Every answer must have the sums of round 0. No step may have very many answers. */
static void step_and_send(struct fixture *f, struct event event)
{
    static struct pull *pulls[PULLERS * LIMIT_WAITING_PULLS + 1];
    struct update update;
    for (size_t n = 0;; event = (struct event){.kind = EVENT_SENT, .pull = pulls[--n]}) {
        const size_t before = n;
        rig_decide(&f->rig, event, &update);
        list_each (link, &update.actions) {
            const struct action *action = list_entry(link, struct action, link);
            if (action->kind != ACTION_REPLY || action->reply->request != EVENT_PULL)
                continue;
            assert_code(action->reply, CODE_OK);
            assert_int_equal(action->reply->pull->number, 0);
            assert_non_null(action->reply->pull->results);
            pulls[n++] = action->reply->pull;
        }
        assert_in_range(n - before, 0, 5000);
        if (n == 0)
            return;
    }
}

/* Closes round 0, for which many readers and then one worker wait. Round 1 is closing. */
static void close_with_many_pulls(struct fixture *f)
{
    const struct pull_offer ask = {.job = "job", .has_round = true, .wait_ms = 1000};
    f->spec.rules.retain_rounds = 1;
    create(f);
    push_w(f, 0, 0, 1, false);
    for (int p = 0; p < PULLERS; p++) {
        f->rig.peers[4 + p].reads_only = true;
        for (int i = 0; i < LIMIT_WAITING_PULLS; i++)
            rig_pull(&f->rig, 4 + p, &ask);
    }
    rig_pull(&f->rig, 3, &ask);
    f->rig.hold_folds = true;
    rig_close(&f->rig, 0, "job", 0);
    rig_close(&f->rig, 0, "job", 1);
    struct fold_task *task = list_entry(f->rig.folds.next, struct action, link)->task;
    list_remove(&task->action.link);
    fold_task_run(task);
    step_and_send(f, (struct event){.kind = EVENT_FOLDED, .task = task});
    const struct pull *last =
        list_entry(f->rig.peers[3 + PULLERS].pulls.prev, struct pull, peer_link);
    assert_null(last->results);
    assert_false(core_idle(f->rig.core));
}

static void send_all(struct fixture *f)
{
    for (; f->rig.wake_at_ms <= f->rig.now_ms + RETRY_MS; f->rig.now_ms++)
        step_and_send(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->rig.core->stats.pulls_waiting, 0);
    assert_true(core_idle(f->rig.core));
}

static void many_pulls_take_their_sums_in_several_steps_and_workers_first(void **state)
{
    struct fixture *f = *state;
    close_with_many_pulls(f);
    step_and_send(f, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->rig.peers[3].n_pulls, 0);
    send_all(f);
    assert_int_equal(f->rig.core->stats.rounds_closed, 2);
}

static void pulls_of_a_closed_round_do_not_time_out(void **state)
{
    struct fixture *f = *state;
    close_with_many_pulls(f);
    f->rig.now_ms += 1000;
    send_all(f);
}

static void pulls_of_a_closed_round_get_their_sums_after_a_deletion(void **state)
{
    struct fixture *f = *state;
    close_with_many_pulls(f);
    rig_delete(&f->rig, 0, "job");
    send_all(f);
    assert_int_equal(f->rig.core->overhead.bytes_used, 0);
}

static void the_next_round_closes_if_the_pulls_are_lost(void **state)
{
    struct fixture *f = *state;
    close_with_many_pulls(f);
    for (int p = 3; p < 4 + PULLERS; p++)
        rig_lose(&f->rig, p);
    send_all(f);
    assert_int_equal(f->rig.core->stats.rounds_closed, 2);
}

/* -- Freeing -- */

static void many_rounds_of_a_deleted_job_are_freed_in_several_steps(void **state)
{
    struct fixture *f = *state;
    create(f);
    f->rig.hold_folds = true;
    push_w(f, 0, 0, 1, false);
    for (uint64_t round = 0; round < STEP_FREES; round++) {
        rig_forget(&f->rig);
        rig_close(&f->rig, 0, "job", round);
    }
    rig_delete(&f->rig, 0, "job");
    assert_in_range(f->rig.core->closing, STEP_FREES / 2, STEP_FREES - 1);
    rig_run_folds(&f->rig);
    tick_until_done(f);
    assert_int_equal(f->rig.core->overhead.bytes_used, 0);
}

/* The worker is never final, so the round discards its pushes. */
static void many_pushes_of_a_round_are_freed_in_several_steps(void **state)
{
    struct fixture *f = *state;
    f->spec.rules.quorum = 1;
    create(f);
    for (uint64_t i = 0; i < MANY; i++) {
        rig_forget(&f->rig);
        assert_code(push_w(f, 1, i, 1, false), CODE_OK);
    }
    const uint64_t used = f->rig.core->staging.used;
    rig_close(&f->rig, 0, "job", 0);
    assert_int_equal(f->rig.core->stats.pushes_discarded, MANY);
    assert_in_range(f->rig.core->staging.used, used / 2, used - 1);
    tick_until_done(f);
    assert_int_equal(f->rig.core->staging.used, 0);
}

static void many_kept_blocks_are_freed_in_several_steps(void **state)
{
    struct fixture *f = *state;
    static void *blocks[MANY];
    struct pool *pool = &f->rig.core->staging;
    for (size_t i = 0; i < MANY; i++)
        blocks[i] = pool_take(pool, 64);
    for (size_t i = 0; i < MANY; i++)
        pool_give(pool, blocks[i], 64);
    const uint64_t kept = pool->kept; /* 0 with AddressSanitizer */
    rig_advance(&f->rig, POOL_AGE_MS);
    rig_advance(&f->rig, POOL_AGE_MS);
    assert_true(pool->kept >= kept / 2);
    tick_until_done(f);
    assert_int_equal(pool->kept, 0);
}

static void a_step_deletes_few_jobs_that_ended_long_ago(void **state)
{
    struct fixture *f = *state;
    char name[8];
    f->spec.job = name;
    for (int i = 0; i <= 100; i++) {
        snprintf(name, sizeof name, "x%d", i);
        f->rig.now_ms += i < 100 ? 1 : ENDED_JOB_MS + 1;
        create(f);
        rig_end(&f->rig, 0, name);
    }
    assert_in_range(f->rig.core->stats.jobs_removed, 2, 50);
}

static void stage_many_pushes(struct fixture *f)
{
    create(f);
    for (uint64_t i = 0; i < MANY; i++) {
        rig_forget(&f->rig);
        assert_code(push_w(f, 0, i, 1, false), CODE_OK);
    }
}

static void jobs_keep_their_limit_while_a_deleted_job_is_freed(void **state)
{
    struct fixture *f = *state;
    char name[8];
    stage_many_pushes(f);
    rig_advance(&f->rig, 1); /* no job can end at time 0 */
    f->spec.job = name;
    for (int i = 1; i < LIMIT_JOBS + 5; i++) {
        if (i == LIMIT_JOBS)
            rig_delete(&f->rig, 0, "job");
        snprintf(name, sizeof name, "x%d", i);
        create(f);
        if (i < 10)
            rig_end(&f->rig, 0, name);
        assert_in_range(f->rig.core->stats.jobs, 0, LIMIT_JOBS + 1);
    }
    tick_until_done(f);
}

/* Else a new job of the same size would be refused. */
static void the_parts_of_a_deleted_job_are_freed_before_its_pushes(void **state)
{
    struct fixture *f = *state;
    stage_many_pushes(f);
    f->spec.name = "second";
    create(f);
    rig_delete(&f->rig, 0, "job");
    rig_advance(&f->rig, 1);
    assert_true(list_empty(&f->rig.core->unfreed_parts));
    assert_true(has_unfreed(f->rig.core));
    tick_until_done(f);
}

/* -- Accumulators -- */

static void early_folds_make_few_accumulators_each_and_the_trash_frees_them(void **state)
{
    static const uint64_t shape[] = {FOLD_NEW_ELEMENTS};
    static float body[NODES][FOLD_NEW_ELEMENTS];
    struct fixture *f = *state;
    struct contribution list[NODES];
    struct push_offer offer = *offer_w(0, 0, false);
    for (uint64_t i = 0; i < NODES; i++) {
        f->nodes[i] = (struct node_spec){.name = f->nodes[i].name,
                                         .dtype = DTYPE_F32,
                                         .shape = shape,
                                         .ndim = 1,
                                         .requires_grad = true};
        list[i] = (struct contribution){.node = i, .dtype = DTYPE_F32, .shape = shape, .ndim = 1};
    }
    offer.contributions = list;
    offer.n_contributions = NODES;
    offer.body_bytes = sizeof body;
    create(f);
    f->rig.core->staging.max = sizeof body / 2 * 3;
    for (; offer.sequence < 2; offer.sequence++) {
        rig_push(&f->rig, 0, &offer, body);
        assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_ACCEPTED);
    }
    assert_int_equal(f->rig.core->stats.folds_early, NODES);
    const uint64_t used = f->rig.core->accumulators.bytes_used;
    trash.allowance = 0;
    rig_close(&f->rig, 0, "job", 0);
    assert_int_equal(f->rig.core->accumulators.bytes_used, 0);
    assert_true(trash.bytes >= used);
    for (; !list_empty(&trash.ranges); trash_end_piece(&trash))
        trash_free_piece(trash_begin_piece(&trash));
    assert_int_equal(trash.bytes, 0);
    trash.allowance = UINT64_MAX;
}

/* -- Shares -- */

/* Each check of a share looks at all jobs. */
static void a_step_checks_the_share_of_few_pushes_and_other_tokens_go_on(void **state)
{
    struct fixture *f = *state;
    char name[8];
    f->spec.job = name;
    for (int i = 0; i < 1000; i++) {
        snprintf(name, sizeof name, "x%d", i);
        create(f);
    }
    f->spec.job = "job";
    create(f);
    struct core *core = f->rig.core;
    core->stats.bodies_receiving++; /* so the pushes wait, and are not refused */
    core->staging.max = 1;
    for (int p = 0; p < PEERS; p++) {
        struct push_offer offer = *offer_w(0, (uint64_t)p, false);
        snprintf(name, sizeof name, "x%d", p);
        offer.job = p < PEERS - 1 ? name : "job";
        peers[p].scope = (struct scope){p < PEERS - 1 ? "x" : "job", 1};
        rig_step(&f->rig, (struct event){.kind = EVENT_PUSH, .peer = &peers[p], .offer = &offer});
    }
    core->stats.bodies_receiving--;
    core->staging.max = 1 << 30;
    rig_advance(&f->rig, OVER_SHARE_MS);
    assert_in_range(f->rig.n_granted, 2, 100);
    assert_int_equal(peers[PEERS - 1].intake.state, INTAKE_GRANTED);
    while (f->rig.wake_at_ms <= f->rig.now_ms + OVER_SHARE_MS)
        rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.n_granted, PEERS);
    for (int p = 0; p < PEERS; p++)
        rig_step(&f->rig, (struct event){.kind = EVENT_PEER_LOST, .peer = &peers[p]});
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_large, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(many_pulls_take_their_sums_in_several_steps_and_workers_first),
        TEST(pulls_of_a_closed_round_do_not_time_out),
        TEST(pulls_of_a_closed_round_get_their_sums_after_a_deletion),
        TEST(the_next_round_closes_if_the_pulls_are_lost),
        TEST(many_rounds_of_a_deleted_job_are_freed_in_several_steps),
        TEST(many_pushes_of_a_round_are_freed_in_several_steps),
        TEST(many_kept_blocks_are_freed_in_several_steps),
        TEST(a_step_deletes_few_jobs_that_ended_long_ago),
        TEST(jobs_keep_their_limit_while_a_deleted_job_is_freed),
        TEST(the_parts_of_a_deleted_job_are_freed_before_its_pushes),
        TEST(early_folds_make_few_accumulators_each_and_the_trash_frees_them),
        TEST(a_step_checks_the_share_of_few_pushes_and_other_tokens_go_on),
    };
    return cmocka_run_group_tests_name("core: steps", tests, NULL, NULL);
}
