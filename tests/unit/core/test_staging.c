/* Tests staging.c, interrupted.c, body_hash.c. */
#include <stdlib.h>

#include "fixture.h"

enum {
    BIG = 12 * 1024
}; /* elements of node w: 48 KiB; the job has room for two pushes, and nothing is lent */

static const uint64_t big[] = {BIG};
static const struct contribution big_w = {.node = W, .dtype = DTYPE_F32, .shape = big, .ndim = 1};

static int setup_small(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    rig_free(&f->rig);
    struct core_config config = rig_config();
    config.continue_bytes_min = 1000;
    f->nodes[W].shape = big;
    if (!rig_init(&f->rig, &config))
        return -1;
    rig_create(&f->rig, 0, &f->spec);
    f->spec.job = "other";
    rig_create(&f->rig, 0, &f->spec);
    take_memory(f, 0);
    return 0;
}

static struct push_offer offer_big(uint64_t sequence, bool final)
{
    return (struct push_offer){.job = "job",
                               .sequence = sequence,
                               .weight = 1,
                               .final = final,
                               .contributions = &big_w,
                               .n_contributions = 1,
                               .body_bytes = sizeof(float) * BIG};
}

static struct push_offer offer_small(uint32_t worker)
{
    static const uint64_t two[] = {2};
    static const struct contribution b = {.node = B, .dtype = DTYPE_I32, .shape = two, .ndim = 1};
    return (struct push_offer){.job = "job",
                               .weight = 1,
                               .worker = worker,
                               .contributions = &b,
                               .n_contributions = 1,
                               .body_bytes = 8};
}

static const float *body(float v)
{
    static float values[BIG];
    for (size_t i = 0; i < BIG; i++)
        values[i] = v;
    return values;
}

static enum intake_state intake(struct fixture *f, int p)
{
    return f->rig.peers[p].intake.state;
}

static void more_pushes_than_staging_holds_are_folded_early(void **state)
{
    struct fixture *f = *state;
    struct core_stats stats;
    for (uint64_t s = 0; s < 10; s++) {
        struct push_offer o = offer_big(s, false);
        rig_forget(&f->rig);
        rig_push(&f->rig, 0, &o, body((float)s));
        assert_code(rig_last(&f->rig), CODE_OK);
    }
    core_stats(f->rig.core, &stats);
    assert_true(stats.folds_early >= 4);
    rig_close(&f->rig, 0, "job", 0);
    struct rig_reply *r = pull_round(f, 0);
    assert_int_equal(r->contributions[W], 10);
    core_stats(f->rig.core, &stats);
    assert_int_equal(stats.staging_used, 0);
    assert_int_equal(stats.accumulators_used, 0);
}

static void a_push_waits_for_staging_and_goes_on(void **state)
{
    struct fixture *f = *state;
    struct push_offer o;
    for (int p = 0; p < 3; p++) {
        o = offer_big((uint64_t)p, false);
        rig_offer(&f->rig, p, &o);
    }
    assert_int_equal(intake(f, 1), INTAKE_GRANTED);
    assert_int_equal(intake(f, 2), INTAKE_WAITING);
    rig_body(&f->rig, 0, body(1)); /* the early fold frees staging */
    assert_int_equal(intake(f, 2), INTAKE_GRANTED);
    rig_body(&f->rig, 2, body(1));
    rig_body(&f->rig, 1, body(1));
    rig_close(&f->rig, 0, "job", 0);
    assert_int_equal(pull_round(f, 0)->contributions[W], 3);
}

static void small_pushes_do_not_overtake_a_waiting_large_one(void **state)
{
    struct fixture *f = *state;
    struct push_offer o;
    for (int p = 0; p < 3; p++) {
        o = offer_big((uint64_t)p, false);
        rig_offer(&f->rig, p, &o);
    }
    o = offer_small(1);
    rig_offer(&f->rig, 3, &o);
    assert_int_equal(intake(f, 3), INTAKE_WAITING);
    rig_lose(&f->rig, 2);
    assert_int_equal(intake(f, 3), INTAKE_GRANTED);
}

/* The bodies of the first job may never end. */
static void other_jobs_go_on_while_a_push_waits(void **state)
{
    struct fixture *f = *state;
    struct push_offer o;
    for (int p = 0; p < 3; p++) {
        o = offer_big((uint64_t)p, false);
        rig_offer(&f->rig, p, &o);
    }
    assert_int_equal(intake(f, 2), INTAKE_WAITING);
    for (int p = 3; p < 6; p++) {
        o = offer_small(0);
        o.job = "other";
        o.sequence = (uint64_t)p;
        rig_offer(&f->rig, p, &o);
        assert_int_equal(intake(f, p), INTAKE_GRANTED);
    }
    assert_int_equal(intake(f, 2), INTAKE_WAITING);
}

static void a_push_without_a_body_waits_for_nobody(void **state)
{
    struct fixture *f = *state;
    struct push_offer o;
    for (int p = 0; p < 3; p++) {
        o = offer_big((uint64_t)p, false);
        rig_offer(&f->rig, p, &o);
    }
    rig_forget(&f->rig);
    rig_push(&f->rig, 3, offer_empty(1, 0, true), NULL);
    assert_code(rig_last(&f->rig), CODE_OK);
    assert_int_equal(intake(f, 2), INTAKE_WAITING);
}

static void a_push_that_is_larger_than_the_room_is_refused(void **state)
{
    struct fixture *f = *state;
    struct contribution c[] = {big_w, big_w, big_w};
    struct push_offer o = offer_big(0, false);
    o.contributions = c;
    o.n_contributions = 3;
    o.body_bytes *= 3;
    rig_offer(&f->rig, 0, &o);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "GRADFOLDD_MEMORY"));
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_small, teardown)

/* -- Interrupted pushes -- */

enum {
    PART = 1001
};

/* Offers a big push on peer 1, sends a part of the body, and loses the connection. */
static struct push_offer interrupt(struct fixture *f)
{
    const struct push_offer offer = offer_big(7, true);
    uint64_t room;
    rig_offer(&f->rig, 1, &offer);
    memcpy(body_room(&f->rig.peers[1].intake, &room), body(3), PART);
    body_received(&f->rig.peers[1].intake, PART);
    rig_lose(&f->rig, 1);
    return offer;
}

static uint64_t staging_used(const struct fixture *f)
{
    struct core_stats stats;
    core_stats(f->rig.core, &stats);
    return stats.staging_used;
}

/* Offers the push again, without the first bytes of body(value). */
static void offer_rest(struct fixture *f, struct push_offer offer, uint64_t skip, float value)
{
    offer.skip = skip;
    offer.has_skip_hash = true;
    offer.skip_hash = body_hash(body(value), 0, skip);
    rig_forget(&f->rig);
    rig_offer(&f->rig, 1, &offer);
}

/* The server has not taken the offer. Returns how many bytes the client may leave out. */
static uint64_t received(struct fixture *f)
{
    assert_code(rig_last(&f->rig), CODE_OK);
    assert_int_equal(rig_last(&f->rig)->verdict, 0);
    return rig_last(&f->rig)->received;
}

static void an_interrupted_push_continues_with_the_rest(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = interrupt(f);
    offer_rest(f, offer, offer.body_bytes, 3);
    assert_int_equal(received(f), PART);
    offer_rest(f, offer, PART, 3);
    rig_body(&f->rig, 1, (const char *)body(3) + PART);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_ACCEPTED);
    offer_rest(f, offer, PART, 3); /* only all bytes show a duplicate */
    assert_int_equal(received(f), offer.body_bytes);
    offer_rest(f, offer, offer.body_bytes, 3);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
    offer_rest(f, offer, offer.body_bytes, 4);
    assert_code(rig_last(&f->rig), CODE_CONFLICT);
}

static void another_push_does_not_continue_it(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = interrupt(f);
    offer_rest(f, offer, PART, 4); /* other bytes */
    assert_int_equal(received(f), 0);
    offer.skip = PART; /* without a hash */
    rig_offer(&f->rig, 1, &offer);
    assert_int_equal(received(f), 0);
    offer.final = false; /* another header */
    offer_rest(f, offer, PART, 3);
    assert_int_equal(received(f), 0);
}

static void a_repeated_push_replaces_its_fragment(void **state)
{
    struct fixture *f = *state;
    rig_delete(&f->rig, 0, "greedy");
    interrupt(f);
    const uint64_t one_fragment = staging_used(f);
    for (int i = 0; i < 3; i++)
        interrupt(f);
    assert_int_equal(staging_used(f), one_fragment);
}

/* Else two workers with one key would cut each other's connections for ever. */
static void only_its_own_client_interrupts_an_arriving_push(void **state)
{
    struct fixture *f = *state;
    const struct push_offer offer = offer_big(7, true);
    f->rig.peers[2].client_id = 2;
    rig_offer(&f->rig, 2, &offer);
    offer_rest(f, offer, offer.body_bytes, 3);
    assert_int_equal(received(f), 0);
    f->rig.peers[1].client_id = 2;
    offer_rest(f, offer, offer.body_bytes, 3);
    assert_int_equal(received(f), offer.body_bytes);
}

static void an_interrupted_push_leaves_when_others_need_its_staging(void **state)
{
    struct fixture *f = *state;
    interrupt(f);
    const struct push_offer others[] = {offer_big(1, false), offer_big(2, false)};
    for (int i = 0; i < 2; i++) {
        rig_offer(&f->rig, 2 + i, &others[i]);
        assert_int_equal(f->rig.peers[2 + i].intake.state, INTAKE_GRANTED);
    }
}

static void an_interrupted_push_is_forgotten_after_a_minute(void **state)
{
    struct fixture *f = *state;
    interrupt(f);
    rig_advance(&f->rig, INTERRUPTED_MS - 1);
    assert_true(staging_used(f) > 0);
    rig_advance(&f->rig, 1);
    assert_int_equal(staging_used(f), 0);
}

static void the_end_of_a_job_frees_its_interrupted_pushes(void **state)
{
    struct fixture *f = *state;
    interrupt(f);
    rig_delete(&f->rig, 0, "job");
    assert_int_equal(staging_used(f), 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(more_pushes_than_staging_holds_are_folded_early),
        TEST(a_push_waits_for_staging_and_goes_on),
        TEST(small_pushes_do_not_overtake_a_waiting_large_one),
        TEST(other_jobs_go_on_while_a_push_waits),
        TEST(a_push_without_a_body_waits_for_nobody),
        TEST(a_push_that_is_larger_than_the_room_is_refused),
        TEST(an_interrupted_push_continues_with_the_rest),
        TEST(another_push_does_not_continue_it),
        TEST(a_repeated_push_replaces_its_fragment),
        TEST(only_its_own_client_interrupts_an_arriving_push),
        TEST(an_interrupted_push_leaves_when_others_need_its_staging),
        TEST(an_interrupted_push_is_forgotten_after_a_minute),
        TEST(the_end_of_a_job_frees_its_interrupted_pushes),
    };
    return cmocka_run_group_tests_name("core: staging", tests, NULL, NULL);
}
