/* Tests in_place.c. */
/* In-place folds that are given up. */
#include "core/state.h"
#include "in_place_fixture.h"

static void a_push_accepted_during_the_fold_ends_it(void **state)
{
    struct fixture *f = *state;
    f->rig.hold_folds = true;
    offer_final(f, 0, 1);
    offer_final(f, 1, 1);
    rig_push(&f->rig, 2, offer_w(1, 50, false), (const float[]){100, 0, 0, 0});
    assert_int_equal(reply_of(f, 2)->verdict, VERDICT_ACCEPTED);
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    assert_int_equal(intake(f, 0), INTAKE_GRANTED);
    rig_copy(&f->rig, 0);
    rig_copy(&f->rig, 1);
    assert_exactly(sum_of(f, 0), 103);
    assert_int_equal(rig_last(&f->rig)->contributions[W], 3);
}

/* Another push with the key of a waiting push: only one of them counts. */
static void a_key_that_is_used_meanwhile_is_a_conflict(void **state)
{
    struct fixture *f = *state;
    offer_final(f, 0, 1);
    rig_push(&f->rig, 2, offer_w(0, 1, false), (const float[]){100, 0, 0, 0});
    offer_final(f, 1, 1);
    assert_int_equal(stats(f).folds_in_place, 0);
    rig_copy(&f->rig, 0);
    assert_code(reply_of(f, 0), CODE_CONFLICT);
    rig_copy(&f->rig, 1);
    push_final(f, 0);
    assert_exactly(sum_of(f, 0), 102);
}

static void a_worker_that_becomes_final_meanwhile_is_refused(void **state)
{
    struct fixture *f = *state;
    offer_final(f, 0, 1);
    rig_push(&f->rig, 2, offer_w(0, 9, true), (const float[]){100, 0, 0, 0});
    rig_advance(&f->rig, 1);
    assert_int_equal(stats(f).folds_in_place, 0); /* worker 1 has sent nothing */
    rig_copy(&f->rig, 0);
    assert_code(reply_of(f, 0), CODE_INVALID_ARGUMENT);
    offer_final(f, 1, 1);
    assert_exactly(sum_of(f, 0), 102);
}

static void a_second_push_of_a_worker_is_copied(void **state)
{
    struct fixture *f = *state;
    offer_final(f, 0, 1);
    rig_offer(&f->rig, 2, offer_shared(&memory[0], 0, 1, true));
    assert_int_equal(intake(f, 2), INTAKE_GRANTED);
    rig_copy(&f->rig, 2);
    assert_int_equal(reply_of(f, 2)->verdict, VERDICT_ACCEPTED);
    rig_copy(&f->rig, 0); /* worker 0 is final, so no push has to wait */
    assert_int_equal(reply_of(f, 0)->verdict, VERDICT_DUPLICATE);
    offer_final(f, 1, 1);
    assert_exactly(sum_of(f, 0), 3);
}

static void what_cannot_be_accepted_together_is_decided_one_by_one(void **state)
{
    struct fixture *f = *state;
    f->spec.job = "expects";
    f->nodes[W].expected = 1;
    rig_create(&f->rig, 0, &f->spec);
    rig_forget(&f->rig);
    for (uint32_t w = 0; w < 2; w++) {
        struct push_offer *offer = offer_shared(&memory[w], w, 1, true);
        offer->job = "expects";
        rig_offer(&f->rig, (int)w, offer);
    }
    assert_int_equal(stats(f).folds_in_place, 0);
    rig_copy(&f->rig, 1);
    rig_copy(&f->rig, 0);
    assert_int_equal(reply_of(f, 1)->verdict, VERDICT_ACCEPTED);
    assert_code(reply_of(f, 0), CODE_INVALID_ARGUMENT);
}

static void a_lost_peer_leaves_the_others(void **state)
{
    struct fixture *f = *state;
    f->rig.hold_folds = true;
    offer_final(f, 0, 1);
    offer_final(f, 1, 1);
    rig_lose(&f->rig, 1);
    assert_int_equal(shared_held(&memory[1]), 1); /* the fold still reads the memory */
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    assert_int_equal(shared_held(&memory[1]), 0);
    rig_copy(&f->rig, 0);
    assert_int_equal(f->rig.rounds_closed, 0);
    offer_final(f, 1, 1);
    rig_copy(&f->rig, 1);
    assert_exactly(sum_of(f, 0), 3);
}

static void a_retry_after_a_lost_connection_counts_once(void **state)
{
    struct fixture *f = *state;
    f->rig.hold_folds = true;
    offer_final(f, 0, 1);
    offer_final(f, 1, 1);
    rig_lose(&f->rig, 1);
    offer_final(f, 1, 1);
    assert_int_equal(intake(f, 1), INTAKE_GRANTED);
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    rig_copy(&f->rig, 0);
    rig_copy(&f->rig, 1);
    assert_int_equal(stats(f).rounds_in_place, 0);
    assert_exactly(sum_of(f, 0), 3);
}

static void the_job_may_be_deleted_during_the_fold(void **state)
{
    struct fixture *f = *state;
    f->rig.hold_folds = true;
    offer_final(f, 0, 1);
    offer_final(f, 1, 1);
    rig_delete(&f->rig, 2, "job");
    assert_code(reply_of(f, 0), CODE_NOT_FOUND);
    assert_code(reply_of(f, 1), CODE_NOT_FOUND);
    assert_int_equal(shared_held(&memory[0]), 1);
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    assert_int_equal(shared_held(&memory[0]), 0);
    assert_int_equal(stats(f).results_used, 0);
}

static void a_closing_round_refuses_waiting_pushes(void **state)
{
    struct fixture *f = *state;
    offer_final(f, 0, 1);
    rig_close(&f->rig, 2, "job", 0);
    rig_copy(&f->rig, 0);
    assert_code(reply_of(f, 0), CODE_STALE_ROUND);
    assert_int_equal(f->rig.rounds_closed, 1);
}

static void a_round_that_closes_during_the_fold_refuses_the_pushes(void **state)
{
    struct fixture *f = *state;
    push_w(f, 0, 0, 10, false);
    f->rig.hold_folds = true;
    offer_final(f, 0, 1);
    offer_final(f, 1, 1);
    rig_close(&f->rig, 2, "job", 0);
    assert_int_equal(f->rig.rounds_closed, 0);
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    rig_step(&f->rig, (struct event){.kind = EVENT_TICK});
    assert_int_equal(f->rig.rounds_closed, 1);
    rig_copy(&f->rig, 0);
    rig_copy(&f->rig, 1);
    assert_code(reply_of(f, 0), CODE_STALE_ROUND);
    assert_exactly(sum_of(f, 0), 10);
}

static void a_stopping_server_refuses_waiting_pushes(void **state)
{
    struct fixture *f = *state;
    offer_final(f, 0, 1);
    rig_step(&f->rig, (struct event){.kind = EVENT_STOP});
    assert_code(reply_of(f, 0), CODE_UNAVAILABLE);
    assert_true(core_idle(f->rig.core));
}

static void a_stopping_server_refuses_what_is_tried(void **state)
{
    struct fixture *f = *state;
    f->rig.hold_folds = true;
    offer_final(f, 0, 1);
    offer_final(f, 1, 1);
    rig_step(&f->rig, (struct event){.kind = EVENT_STOP});
    assert_code(reply_of(f, 0), CODE_UNAVAILABLE);
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    assert_int_equal(f->rig.rounds_closed, 0);
    assert_true(core_idle(f->rig.core));
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup_in_place, teardown_in_place)
    const struct CMUnitTest tests[] = {
        TEST(a_push_accepted_during_the_fold_ends_it),
        TEST(a_key_that_is_used_meanwhile_is_a_conflict),
        TEST(a_worker_that_becomes_final_meanwhile_is_refused),
        TEST(a_second_push_of_a_worker_is_copied),
        TEST(what_cannot_be_accepted_together_is_decided_one_by_one),
        TEST(a_lost_peer_leaves_the_others),
        TEST(a_retry_after_a_lost_connection_counts_once),
        TEST(the_job_may_be_deleted_during_the_fold),
        TEST(a_closing_round_refuses_waiting_pushes),
        TEST(a_round_that_closes_during_the_fold_refuses_the_pushes),
        TEST(a_stopping_server_refuses_waiting_pushes),
        TEST(a_stopping_server_refuses_what_is_tried),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
