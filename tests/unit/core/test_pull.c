/* Tests pulls.c, results.c. */
#include "core/state.h"
#include "fixture.h"

static int setup_complete_after_two(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    f->nodes[W].expected = 2;
    rig_create(&f->rig, 0, &f->spec);
    return 0;
}

static struct rig_reply *pull(struct fixture *f, const struct pull_offer *ask)
{
    rig_forget(&f->rig);
    rig_pull(&f->rig, 3, ask);
    return f->rig.n_replies == 0 ? NULL : rig_last(&f->rig);
}

static void a_pull_skips_only_bytes_of_the_same_sums(void **state)
{
    struct fixture *f = *state;
    const uint64_t node = W;
    struct pull_offer ask = {.job = "job", .nodes = &node, .n_nodes = 1};
    push_w(f, 0, 0, 1, true);
    push_w(f, 1, 0, 2, true);
    f->rig.hold_bodies = true;
    pull(f, &ask);
    ask.origin = pull_origin(f->rig.viewed[0]);
    ask.skip = 16;
    pull(f, &ask);
    assert_int_equal(f->rig.viewed[1]->skip, 16);
    ask.skip = 17; /* more than the node has */
    pull(f, &ask);
    assert_int_equal(f->rig.viewed[2]->skip, 0);
    ask.skip = 16;
    ask.origin++;
    pull(f, &ask);
    assert_int_equal(f->rig.viewed[3]->skip, 0);
}

static void a_pull_waits_for_the_close(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .wait_ms = 500};
    push_w(f, 0, 0, 1, true);
    assert_null(pull(f, &ask));
    rig_push(&f->rig, 1, offer_empty(1, 0, true), NULL);
    struct rig_reply *r = &f->rig.replies[1];
    assert_int_equal(r->request, EVENT_PULL);
    assert_code(r, CODE_OK);
    assert_int_equal(r->state, ROUND_CLOSED);
    assert_float_equal(sum_w(r), 1, 0);
    assert_int_equal(r->n_gradients, NODES);
    assert_true(f->rig.wake_at_ms > f->rig.now_ms + 500); /* the deadline is removed */
}

static void a_pull_that_waits_too_long_is_told(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .wait_ms = 500};
    assert_null(pull(f, &ask));
    assert_int_equal(f->rig.wake_at_ms, 500);
    rig_advance(&f->rig, 499);
    assert_int_equal(f->rig.n_replies, 0);
    rig_advance(&f->rig, 1);
    assert_code(rig_last(&f->rig), CODE_DEADLINE_EXCEEDED);
    ask.wait_ms = 0;
    assert_code(pull(f, &ask), CODE_DEADLINE_EXCEEDED);
}

static void a_node_with_all_it_expects_can_be_pulled_in_the_open_round(void **state)
{
    struct fixture *f = *state;
    const uint64_t nodes[] = {W, FROZEN, W};
    struct pull_offer ask = {
        .job = "job", .has_round = true, .nodes = nodes, .n_nodes = 3, .wait_ms = 500};
    push_w(f, 0, 0, 1, false);
    assert_null(pull(f, &ask));
    const float body[4] = {2, 2, 2, 2};
    rig_push(&f->rig, 1, offer_w(1, 0, false), body);
    struct rig_reply *r = rig_last(&f->rig);
    assert_int_equal(r->request, EVENT_PULL);
    assert_int_equal(r->state, ROUND_OPEN);
    assert_int_equal(r->n_gradients, 3);
    assert_int_equal(r->contributions[0], 2);
    assert_int_equal(r->contributions[1], 0);
    assert_float_equal(sum_w(r), 3, 0);
    assert_memory_equal(r->sums, r->sums + 16 + 12, 16);
    ask.n_nodes = 0;
    ask.wait_ms = 0;
    assert_code(pull(f, &ask), CODE_DEADLINE_EXCEEDED); /* "b" is not complete */
    rig_close(&f->rig, 0, "job", 0);
    assert_float_equal(sum_w(pull_round(f, 0)), 3, 0);
}

static void frozen_nodes_are_zero_at_any_time(void **state)
{
    struct fixture *f = *state;
    const uint64_t nodes[] = {FROZEN};
    struct pull_offer ask = {.job = "job", .nodes = nodes, .n_nodes = 1};
    struct rig_reply *r = pull(f, &ask);
    assert_code(r, CODE_OK);
    assert_int_equal(r->state, ROUND_OPEN);
    assert_int_equal(r->contributions[0], 0);
}

static void unknown_nodes_and_jobs(void **state)
{
    struct fixture *f = *state;
    const uint64_t nodes[] = {W, NODES};
    struct pull_offer ask = {.job = "job", .nodes = nodes, .n_nodes = 2, .wait_ms = 500};
    assert_code(pull(f, &ask), CODE_UNKNOWN_NODE);
    ask.job = "none";
    assert_code(pull(f, &ask), CODE_NOT_FOUND);
}

static void an_absent_round_is_the_newest_closed_one(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .wait_ms = 500};
    push_w(f, 0, 0, 1, false);
    rig_close(&f->rig, 0, "job", 0);
    push_w(f, 0, 0, 2, false);
    assert_int_equal(pull(f, &ask)->round, 0);
    rig_close(&f->rig, 0, "job", 1);
    assert_int_equal(pull(f, &ask)->round, 1);
}

static void a_sum_out_of_range_is_refused_and_the_others_can_be_had(void **state)
{
    struct fixture *f = *state;
    static const uint64_t two[] = {2};
    struct contribution c = {B, DTYPE_I32, two, 1};
    struct push_offer o = {
        .job = "job", .weight = 1, .contributions = &c, .n_contributions = 1, .body_bytes = 8};
    const int32_t body[2] = {INT32_MAX, 1};
    push_w(f, 0, 9, 1, false);
    for (o.sequence = 0; o.sequence < 2; o.sequence++)
        rig_push(&f->rig, 0, &o, body);
    rig_close(&f->rig, 0, "job", 0);
    struct rig_reply *r = pull_round(f, 0);
    assert_code(r, CODE_OUT_OF_RANGE);
    assert_non_null(strstr(r->error.message, "node 1"));
    const uint64_t nodes[] = {W};
    struct pull_offer ask = {.job = "job", .nodes = nodes, .n_nodes = 1};
    r = pull(f, &ask);
    assert_code(r, CODE_OK);
    assert_float_equal(sum_w(r), 1, 0);
}

static void a_lost_connection_takes_its_pulls_along(void **state)
{
    struct fixture *f = *state;
    struct core_stats stats;
    struct pull_offer ask = {.job = "job", .wait_ms = 500};
    for (int i = 0; i < 3; i++)
        assert_null(pull(f, &ask));
    f->rig.now_ms += 500; /* the pulls would expire in the same step */
    rig_lose(&f->rig, 3);
    assert_int_equal(f->rig.n_replies, 0);
    core_stats(f->rig.core, &stats);
    assert_int_equal(stats.pulls_waiting, 0);
}

static void a_connection_may_not_pile_up_pulls(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .wait_ms = 500};
    for (int i = 0; i < LIMIT_WAITING_PULLS; i++)
        assert_null(pull(f, &ask));
    assert_code(pull(f, &ask), CODE_RESOURCE_EXHAUSTED);
    rig_lose(&f->rig, 3);
    assert_null(pull(f, &ask));
}

static void waiting_pulls_list_a_bounded_number_of_nodes(void **state)
{
    struct fixture *f = *state;
    static uint64_t nodes[LIMIT_NODES + 1];
    struct pull_offer ask = {
        .job = "job", .nodes = nodes, .wait_ms = 500, .n_nodes = LIMIT_NODES + 1};
    assert_code(pull(f, &ask), CODE_RESOURCE_EXHAUSTED);
    ask.n_nodes = LIMIT_NODES;
    for (int i = 0; i < LIMIT_WAITING_PULL_NODES / LIMIT_NODES; i++)
        assert_null(pull(f, &ask));
    ask.n_nodes = 1;
    assert_code(pull(f, &ask), CODE_RESOURCE_EXHAUSTED);
    ask.n_nodes = 0; /* all */
    assert_code(pull(f, &ask), CODE_RESOURCE_EXHAUSTED);
    rig_advance(&f->rig, 500); /* the pulls are answered, so the next one may wait */
    ask.n_nodes = LIMIT_NODES;
    assert_null(pull(f, &ask));
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_complete_after_two, teardown)

/* Packing an answer takes time in which no other client is served. */
static void many_wide_pulls_are_answered_in_several_steps(void **state)
{
    struct fixture *f = *state;
    static const uint64_t nodes[LIMIT_NODES];
    const struct pull_offer ask = {.job = f->spec.job,
                                   .has_round = true,
                                   .nodes = nodes,
                                   .n_nodes = LIMIT_NODES,
                                   .wait_ms = 1};
    rig_create(&f->rig, 0, &f->spec);
    for (int p = 0; p < 10; p++)
        rig_pull(&f->rig, p, &ask);
    rig_forget(&f->rig);
    rig_close(&f->rig, 10, f->spec.job, 0);
    assert_in_range(f->rig.n_replies, 2, 4);
    rig_lose(&f->rig, 9);
    rig_delete(&f->rig, 10, f->spec.job);
    while (f->rig.wake_at_ms != NO_WAKE)
        rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.n_replies, 2 + 9);
    for (size_t i = 0; i < f->rig.n_replies; i++)
        assert_int_equal(f->rig.replies[i].error.code, CODE_OK);
}

/* Makes a job, and lets the peer wait for n pulls of its first round. */
static void wait_with_token(struct fixture *f, int p, const char *job, size_t n_nodes, int n)
{
    static const uint64_t nodes[LIMIT_NODES];
    const struct pull_offer ask = {
        .job = job, .has_round = true, .nodes = nodes, .n_nodes = n_nodes, .wait_ms = 1000};
    f->spec.job = job;
    f->rig.peers[p].scope = (struct scope){job, 1};
    rig_create(&f->rig, RIG_PEERS - 1, &f->spec);
    for (int i = 0; i < n; i++)
        rig_pull(&f->rig, p, &ask);
    assert_int_equal(f->rig.peers[p].n_pulls, n);
    rig_forget(&f->rig);
}

static void tokens_take_turns_with_their_answers(void **state)
{
    struct fixture *f = *state;
    static const char *const jobs[] = {"xa", "xb", "xc", "good"};
    for (int p = 0; p < 4; p++)
        wait_with_token(f, p, jobs[p], LIMIT_NODES, p < 3 ? 16 : 6);
    for (int p = 0; p < 4; p++)
        rig_close(&f->rig, 10, jobs[p], 0);
    for (int tick = 0; tick < 4; tick++)
        rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.peers[3].n_pulls, 0);
    assert_true(f->rig.peers[0].n_pulls > 0);
    rig_lose(&f->rig, 0); /* it has the first pull of its token */
    rig_lose(&f->rig, 2);
    while (f->rig.wake_at_ms != NO_WAKE)
        rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.peers[1].n_pulls, 0);
}

/* Sends the event, and then ticks until no pull waits. Returns the most replies of one step. */
static size_t most_replies_of_a_step(struct fixture *f, struct event event)
{
    struct core_stats stats;
    struct update update;
    size_t most = 0;
    do {
        size_t n = 0;
        rig_decide(&f->rig, event, &update);
        list_each (link, &update.actions)
            n++;
        most = n > most ? n : most;
        core_stats(f->rig.core, &stats);
        assert_true(stats.pulls_waiting == 0 || update.wake_at_ms == f->rig.now_ms + 1);
        f->rig.now_ms++;
        event = (struct event){.kind = EVENT_TICK};
    } while (stats.pulls_waiting > 0);
    return most;
}

static void very_many_pulls_time_out_in_several_steps(void **state)
{
    struct fixture *f = *state;
    for (int p = 0; p < 10; p++)
        wait_with_token(f, p, "x", 1, LIMIT_WAITING_PULLS);
    f->rig.now_ms += 1000;
    assert_in_range(most_replies_of_a_step(f, (struct event){.kind = EVENT_TICK}), 1, 5000);
}

static void very_many_pulls_of_a_deleted_job_are_refused_in_several_steps(void **state)
{
    struct fixture *f = *state;
    const struct event event = {.kind = EVENT_DELETE_JOB, .peer = f->rig.peers, .job = "x"};
    for (int p = 0; p < 10; p++)
        wait_with_token(f, p, "x", 1, LIMIT_WAITING_PULLS);
    assert_in_range(most_replies_of_a_step(f, event), 1, 5000);
}

/* The peers from 4 on wait for w and b, and then peer 3 waits for w alone. */
static void wait_behind_many_pulls(struct fixture *f, bool of_readers, size_t first)
{
    static const uint64_t nodes[] = {W, B};
    struct pull_offer ask = {
        .job = "job", .has_round = true, .nodes = nodes + first, .wait_ms = 1000};
    ask.n_nodes = 2 - first;
    for (int p = 4; p < 14; p++) {
        f->rig.peers[p].reads_only = of_readers;
        for (int i = 0; i < LIMIT_WAITING_PULLS; i++)
            rig_pull(&f->rig, p, &ask);
    }
    ask.nodes = nodes;
    ask.n_nodes = 1;
    assert_null(pull(f, &ask));
    push_w(f, 0, 0, 1, false);
    push_w(f, 1, 0, 1, false);
}

/* How many pulls of the peers from 4 on are known to have the sum of their first node. */
static unsigned checked_pulls(struct fixture *f)
{
    unsigned n = 0;
    for (int p = 4; p < 14; p++)
        list_each (link, &f->rig.peers[p].pulls)
            n += list_entry(link, struct pull, peer_link)->ready > 0;
    return n;
}

static void assert_checks_take_several_steps(struct fixture *f)
{
    assert_in_range(checked_pulls(f), 1, 5000);
    while (f->rig.wake_at_ms == f->rig.now_ms + 1)
        rig_advance(&f->rig, 1);
    assert_int_equal(checked_pulls(f), 10 * LIMIT_WAITING_PULLS);
    assert_int_equal(f->rig.peers[3].n_pulls, 0);
    rig_lose(&f->rig, 4);
    most_replies_of_a_step(
        f, (struct event){.kind = EVENT_DELETE_JOB, .peer = f->rig.peers, .job = "job"});
}

static void a_fold_does_not_check_pulls_that_wait_for_other_nodes(void **state)
{
    struct fixture *f = *state;
    wait_behind_many_pulls(f, false, 1);
    assert_int_equal(f->rig.peers[3].n_pulls, 0);
    assert_true(f->rig.wake_at_ms > f->rig.now_ms + 1);
}

static void very_many_pulls_of_a_complete_node_are_checked_in_several_steps(void **state)
{
    wait_behind_many_pulls(*state, false, 0);
    assert_checks_take_several_steps(*state);
}

static void pulls_of_readers_are_checked_after_those_of_workers(void **state)
{
    struct fixture *f = *state;
    wait_behind_many_pulls(f, true, 0);
    assert_int_equal(f->rig.peers[3].n_pulls, 0);
    assert_checks_take_several_steps(f);
}

static void a_deletion_leaves_most_of_very_many_pulls_to_later_steps(void **state)
{
    struct fixture *f = *state;
    struct update update;
    for (int p = 0; p < 10; p++)
        wait_with_token(f, p, "x", 1, LIMIT_WAITING_PULLS);
    rig_decide(&f->rig, (struct event){.kind = EVENT_DELETE_JOB, .peer = f->rig.peers, .job = "x"},
               &update);
    const struct pull *last = list_entry(f->rig.peers[9].pulls.prev, struct pull, peer_link);
    assert_code(&last->reply, CODE_OK);
    assert_false(core_idle(f->rig.core));
    rig_lose(&f->rig, 5);
    f->rig.now_ms += 1000; /* no timeout names the round, which is freed */
    rig_decide(&f->rig, (struct event){.kind = EVENT_TICK}, &update);
    list_each (link, &update.actions)
        assert_code(list_entry(link, struct action, link)->reply, CODE_NOT_FOUND);
    most_replies_of_a_step(f, (struct event){.kind = EVENT_TICK});
}

static void waiting_pulls_count_in_the_share_of_their_token(void **state)
{
    struct fixture *f = *state;
    struct core *core = f->rig.core;
    wait_with_token(f, 0, "x", LIMIT_NODES, 4);
    const struct part *part = parts_find(core, "x", NULL);
    const struct scope *scope = &f->rig.peers[0].scope;
    const uint64_t pulls = part->job->pull_bytes;
    const uint64_t need = SHARE_OF(core->overhead.bytes_max) - part_overhead_bytes(part) - pulls;
    assert_int_equal(share_check(core, scope, part, RESOURCE_LISTS, need - pulls, NULL), CODE_OK);
    assert_int_equal(share_check(core, scope, part, RESOURCE_LISTS, need + pulls / 6, NULL),
                     CODE_RESOURCE_EXHAUSTED);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_pull_waits_for_the_close),
        TEST(a_pull_that_waits_too_long_is_told),
        TEST(a_pull_skips_only_bytes_of_the_same_sums),
        TEST(a_node_with_all_it_expects_can_be_pulled_in_the_open_round),
        TEST(frozen_nodes_are_zero_at_any_time),
        TEST(unknown_nodes_and_jobs),
        TEST(an_absent_round_is_the_newest_closed_one),
        TEST(a_sum_out_of_range_is_refused_and_the_others_can_be_had),
        TEST(a_lost_connection_takes_its_pulls_along),
        TEST(a_connection_may_not_pile_up_pulls),
        TEST(waiting_pulls_list_a_bounded_number_of_nodes),
        TEST(many_wide_pulls_are_answered_in_several_steps),
        TEST(tokens_take_turns_with_their_answers),
        TEST(very_many_pulls_time_out_in_several_steps),
        TEST(very_many_pulls_of_a_deleted_job_are_refused_in_several_steps),
        TEST(a_fold_does_not_check_pulls_that_wait_for_other_nodes),
        TEST(very_many_pulls_of_a_complete_node_are_checked_in_several_steps),
        TEST(pulls_of_readers_are_checked_after_those_of_workers),
        TEST(a_deletion_leaves_most_of_very_many_pulls_to_later_steps),
        TEST(waiting_pulls_count_in_the_share_of_their_token),
    };
    return cmocka_run_group_tests_name("core: pull", tests, NULL, NULL);
}
