/* Tests requests/push.c, add_grad_all.c. */
/* Pushes that count in whatever round is open when their body is complete. */
#include "fixture.h"

static struct push_offer offer_any(uint32_t worker, uint64_t sequence, bool final)
{
    struct push_offer offer = *offer_w(worker, sequence, final);
    offer.any_round = true;
    return offer;
}

static struct rig_reply *push_any(struct fixture *f, int peer, const struct push_offer *offer)
{
    const float body[4] = {1, 1, 1, 1};
    rig_forget(&f->rig);
    rig_push(&f->rig, peer, offer, body);
    return rig_last(&f->rig);
}

static void a_push_counts_in_the_round_that_opened_under_its_body(void **state)
{
    struct fixture *f = *state;
    const float body[4] = {1, 1, 1, 1};
    struct push_offer offer = offer_any(0, 7, true);
    rig_offer(&f->rig, 0, &offer);
    rig_close(&f->rig, 1, "job", 0);
    rig_close(&f->rig, 1, "job", 1);
    rig_body(&f->rig, 0, body);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_ACCEPTED);
    assert_int_equal(rig_last(&f->rig)->round, 2);
    rig_close(&f->rig, 1, "job", 2);
    assert_exactly(sum_w(pull_round(f, 1)), 0);
    assert_exactly(sum_w(pull_round(f, 2)), 1);
}

static void a_retry_after_the_close_counts_once(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_any(0, 7, true);
    assert_int_equal(push_any(f, 0, &offer)->verdict, VERDICT_ACCEPTED);
    rig_close(&f->rig, 1, "job", 0);
    rig_close(&f->rig, 1, "job", 1);
    assert_int_equal(push_any(f, 2, &offer)->verdict, VERDICT_DUPLICATE);
    assert_int_equal(rig_last(&f->rig)->round, 0);
    offer.weight = 2;
    assert_code(push_any(f, 2, &offer), CODE_CONFLICT);
}

/* The verdict was lost, and the worker was away for many rounds. */
static void a_final_push_counts_once_though_its_round_is_retired(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_any(0, 7, true);
    struct push_offer next = offer_any(0, 8, true);
    rig_close(&f->rig, 1, "job", 0);
    assert_int_equal(push_any(f, 0, &offer)->verdict, VERDICT_ACCEPTED);
    for (uint64_t round = 1; round < 9; round++)
        rig_close(&f->rig, 1, "job", round);
    assert_code(pull_round(f, 1), CODE_NOT_FOUND);
    assert_int_equal(push_any(f, 2, &offer)->verdict, VERDICT_DUPLICATE);
    assert_int_equal(rig_last(&f->rig)->round, 1);
    assert_int_equal(push_any(f, 2, &next)->verdict, VERDICT_ACCEPTED);
    assert_int_equal(rig_last(&f->rig)->round, 9);
    offer.has_checksum = true;
    assert_code(push_any(f, 2, &offer), CODE_CONFLICT);
}

static void two_half_sent_pushes_count_once_across_a_close(void **state)
{
    struct fixture *f = *state;
    const float body[4] = {1, 1, 1, 1};
    struct push_offer offer = offer_any(0, 7, true);
    rig_offer(&f->rig, 0, &offer);
    rig_offer(&f->rig, 1, &offer);
    rig_body(&f->rig, 1, body);
    rig_close(&f->rig, 2, "job", 0);
    rig_body(&f->rig, 0, body);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
    assert_int_equal(rig_last(&f->rig)->round, 0);
}

static void two_processes_with_one_number_are_told_apart(void **state)
{
    struct fixture *f = *state;
    struct push_offer first = offer_any(0, 7, true);
    struct push_offer second = offer_any(0, 8, true);
    assert_int_equal(push_any(f, 0, &first)->verdict, VERDICT_ACCEPTED);
    assert_code(push_any(f, 1, &second), CODE_INVALID_ARGUMENT);
    rig_close(&f->rig, 2, "job", 0);
    assert_int_equal(push_any(f, 1, &second)->round, 1);
}

static void a_push_cannot_have_a_round_as_well(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_any(0, 7, true);
    offer.has_round = true;
    assert_code(push_any(f, 0, &offer), CODE_INVALID_ARGUMENT);
}

/* Its round could drop it, and the worker would get no error. */
static void a_push_that_is_not_final_is_refused(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_any(0, 7, false);
    assert_code(push_any(f, 0, &offer), CODE_INVALID_ARGUMENT);
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_job, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_push_counts_in_the_round_that_opened_under_its_body),
        TEST(a_retry_after_the_close_counts_once),
        TEST(a_final_push_counts_once_though_its_round_is_retired),
        TEST(two_half_sent_pushes_count_once_across_a_close),
        TEST(two_processes_with_one_number_are_told_apart),
        TEST(a_push_cannot_have_a_round_as_well),
        TEST(a_push_that_is_not_final_is_refused),
    };
    return cmocka_run_group_tests_name("core: any_round", tests, NULL, NULL);
}
