/* Tests idempotency_keys.c, and how a repeated push is compared. */
#include "core/rounds/idempotency_keys.h"
#include "fixture.h"

static void keys_are_found_again_among_many(void **state)
{
    (void)state;
    struct idempotency_keys keys = {0};
    for (uint32_t w = 0; w < 30; w++) {
        for (uint64_t s = 0; s < 300; s++) {
            assert_true(idempotency_keys_reserve(&keys, 1));
            idempotency_keys_insert(&keys, w, s << 32)->ignored = w * 1000 + (uint32_t)s;
        }
    }
    assert_int_equal(keys.count, 9000);
    for (uint32_t w = 0; w < 30; w++)
        for (uint64_t s = 0; s < 300; s++)
            assert_int_equal(idempotency_keys_find(&keys, w, s << 32)->ignored, w * 1000 + s);
    assert_null(idempotency_keys_find(&keys, 30, 0));
    assert_null(idempotency_keys_find(&keys, 0, 1));
    idempotency_keys_free(&keys);
}

static void what_cannot_be_reserved_changes_nothing(void **state)
{
    (void)state;
    struct idempotency_keys keys = {.hint = 1000};
    assert_false(idempotency_keys_reserve(&keys, UINT32_MAX));
    assert_true(idempotency_keys_reserve(&keys, 1));
    idempotency_keys_insert(&keys, 1, 2)->ignored = 3;
    assert_false(idempotency_keys_reserve(&keys, UINT32_MAX));
    assert_int_equal(keys.count, 1);
    assert_int_equal(idempotency_keys_find(&keys, 1, 2)->ignored, 3);
    assert_null(idempotency_keys_find(&keys, 2, 1));
    idempotency_keys_free(&keys);
}

static void retry_after_lost_reply_counts_once(void **state)
{
    struct fixture *f = *state;
    struct rig_reply *r = push_w(f, 0, 5, 1, false);
    assert_int_equal(r->verdict, VERDICT_ACCEPTED);
    r = push_w(f, 0, 5, 1, false);
    assert_code(r, CODE_OK);
    assert_int_equal(r->verdict, VERDICT_DUPLICATE);
    assert_int_equal(r->round, 0);
    push_final(f, 0);
    push_final(f, 1);
    assert_exactly(sum_w(pull_round(f, 0)), 1);
}

static void retry_is_recognised_until_its_round_is_retired(void **state)
{
    struct fixture *f = *state;
    struct push_offer again;
    const float ones[] = {1, 1, 1, 1};
    push_w(f, 0, 5, 1, false);
    for (uint64_t round = 0; round < 3; round++) {
        again = *offer_w(0, 5, false);
        again.has_round = true;
        again.round = 0;
        rig_forget(&f->rig);
        rig_push(&f->rig, 0, &again, ones);
        assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
        rig_close(&f->rig, 0, "job", round);
    }
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, &again, NULL);
    assert_code(rig_last(&f->rig), CODE_STALE_ROUND);
}

static struct rig_reply *again(struct fixture *f, const struct push_offer *offer)
{
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, offer, NULL);
    return rig_last(&f->rig);
}

static void the_same_key_for_another_push_is_a_conflict(void **state)
{
    struct fixture *f = *state;
    push_w(f, 0, 5, 1, false);
    struct push_offer o = *offer_w(0, 5, true);
    assert_code(again(f, &o), CODE_CONFLICT);
    o = *offer_w(0, 5, false);
    o.has_checksum = true;
    assert_code(again(f, &o), CODE_CONFLICT);
    o = *offer_empty(0, 5, false);
    assert_code(again(f, &o), CODE_CONFLICT);
    struct contribution c = *offer_w(0, 5, false)->contributions;
    c.node = 99;
    o = *offer_w(0, 5, false);
    o.contributions = &c;
    assert_code(again(f, &o), CODE_CONFLICT);
}

enum {
    BIG = 20000, /* elements of the first node */
    SMALL = 3
};

static struct rig_reply *push_big(struct fixture *f, const float *body)
{
    static const uint64_t shapes[] = {BIG, SMALL};
    static const struct contribution both[] = {{0, DTYPE_F32, &shapes[0], 1},
                                               {1, DTYPE_F32, &shapes[1], 1},
                                               {2, DTYPE_F32, &shapes[1], 1}};
    struct push_offer offer = *offer_w(0, 5, false);
    offer.job = "big";
    offer.contributions = both;
    offer.n_contributions = 3;
    offer.body_bytes = (BIG + 2 * SMALL) * sizeof *body;
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, &offer, body);
    return rig_last(&f->rig);
}

static void other_tensors_under_a_used_key_are_a_conflict(void **state)
{
    static const uint64_t shapes[] = {BIG, SMALL};
    static float body[BIG + 2 * SMALL];
    struct fixture *f = *state;
    push_w(f, 0, 5, 1, false);
    assert_code(push_w(f, 0, 5, 2, false), CODE_CONFLICT);
    f->nodes[0] = (struct node_spec){
        "big", DTYPE_F32, &shapes[0], 1, true, 0, false, false, .rounding = ROUNDING_OFF};
    f->nodes[1] = (struct node_spec){
        "small", DTYPE_F32, &shapes[1], 1, true, 0, false, false, .rounding = ROUNDING_OFF};
    f->nodes[2] = (struct node_spec){
        "frozen", DTYPE_F32, &shapes[1], 1, false, 0, false, false, .rounding = ROUNDING_OFF};
    f->spec.job = "big";
    rig_create(&f->rig, 0, &f->spec);
    assert_int_equal(push_big(f, body)->verdict, VERDICT_ACCEPTED);
    for (size_t i = BIG + 2 * SMALL; i > 0; i -= i > BIG ? 1 : 125) {
        body[i - 1] = 1;
        assert_code(push_big(f, body), CODE_CONFLICT);
        body[i - 1] = 0;
    }
    assert_int_equal(push_big(f, body)->verdict, VERDICT_DUPLICATE);
    assert_int_equal(rig_last(&f->rig)->ignored, 1);
}

/* The staging can be full of pushes that wait for the end of the round. */
static void a_repeated_push_needs_no_staging(void **state)
{
    struct fixture *f = *state;
    const float body[4] = {1, 1, 1, 1};
    push_w(f, 0, 5, 1, false);
    struct core_stats before, now;
    core_stats(f->rig.core, &before);
    rig_offer(&f->rig, 0, offer_w(0, 5, false));
    core_stats(f->rig.core, &now);
    assert_int_equal(now.staging_used, before.staging_used);
    rig_body(&f->rig, 0, body);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
}

static void two_half_sent_pushes_of_one_key_count_once(void **state)
{
    struct fixture *f = *state;
    const float body[4] = {1, 1, 1, 1};
    rig_offer(&f->rig, 0, offer_w(0, 5, false));
    rig_offer(&f->rig, 1, offer_w(0, 5, false));
    rig_body(&f->rig, 1, body);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_ACCEPTED);
    rig_body(&f->rig, 0, body);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
    push_final(f, 0);
    push_final(f, 1);
    assert_exactly(sum_w(pull_round(f, 0)), 1);
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_job, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(keys_are_found_again_among_many),
        cmocka_unit_test(what_cannot_be_reserved_changes_nothing),
        TEST(retry_after_lost_reply_counts_once),
        TEST(retry_is_recognised_until_its_round_is_retired),
        TEST(the_same_key_for_another_push_is_a_conflict),
        TEST(other_tensors_under_a_used_key_are_a_conflict),
        TEST(a_repeated_push_needs_no_staging),
        TEST(two_half_sent_pushes_of_one_key_count_once),
    };
    return cmocka_run_group_tests_name("core: keys", tests, NULL, NULL);
}
