/* One memory for the sums and the pushes of all jobs. */
#include <stdio.h>

#include "base/budget.h"
#include "base/pool.h"
#include "fixture.h"

enum {
    ELEMENTS = 16 * 1024, /* 64 KiB */
    MEMORY = 1 << 20,     /* fourteen of them may be sums */
    WEEK_MS = 7 * 86400 * 1000
};

static const uint64_t shape[] = {ELEMENTS};
static struct budget shared; /* buffers of clients */

static int setup_memory(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config();
    rig_free(&f->rig);
    budget_init(&shared, MEMORY);
    config.shared = &shared;
    config.memory_bytes = config.staging_bytes = config.result_bytes = MEMORY;
    f->nodes[W].shape = shape;
    f->spec.rules.world_size = 1;
    if (!rig_init(&f->rig, &config))
        return -1;
    rig_advance(&f->rig, 1); /* no job can end at time 0 */
    return 0;
}

static enum code create(struct fixture *f, const char *job, uint32_t retain_rounds)
{
    f->spec.job = job;
    f->spec.rules.retain_rounds = retain_rounds;
    rig_create(&f->rig, 0, &f->spec);
    return rig_last(&f->rig)->error.code;
}

static struct push_offer offer_of(const char *job, uint64_t sequence, bool final)
{
    static const struct contribution w = {.node = W, .dtype = DTYPE_F32, .shape = shape, .ndim = 1};
    return (struct push_offer){.job = job,
                               .sequence = sequence,
                               .weight = 1,
                               .final = final,
                               .contributions = &w,
                               .n_contributions = 1,
                               .body_bytes = ELEMENTS * sizeof(float)};
}

static enum code push(struct fixture *f, const char *job, uint64_t sequence, bool final)
{
    static const float ones[ELEMENTS] = {1};
    struct push_offer offer = offer_of(job, sequence, final);
    rig_push(&f->rig, 0, &offer, ones);
    return rig_last(&f->rig)->error.code;
}

static bool exists(struct fixture *f, const char *job)
{
    struct pull_offer ask = {.job = job, .has_round = true};
    rig_pull(&f->rig, 1, &ask);
    return rig_last(&f->rig)->error.code != CODE_NOT_FOUND;
}

static struct core_stats stats(const struct fixture *f)
{
    struct core_stats stats;
    core_stats(f->rig.core, &stats);
    return stats;
}

/* How many pushes the server takes at the same time. */
static int count_granted(struct fixture *f, const char *job)
{
    int granted = 0;
    for (int p = 0; p < RIG_PEERS; p++) {
        struct push_offer offer = offer_of(job, (uint64_t)p, false);
        rig_offer(&f->rig, p, &offer);
        granted += f->rig.peers[p].intake.state == INTAKE_GRANTED;
    }
    for (int p = 0; p < RIG_PEERS; p++)
        rig_lose(&f->rig, p);
    return granted;
}

static void pushes_may_use_what_the_sums_leave(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    const int alone = count_granted(f, "job");
    assert_in_range(alone, 9, 13);
    assert_int_equal(create(f, "sums", 7), CODE_OK);
    assert_int_equal(push(f, "sums", 0, true), CODE_OK);
    assert_in_range(count_granted(f, "job"), 2, alone - 6);
    rig_delete(&f->rig, 0, "sums");
    assert_int_equal(count_granted(f, "job"), alone);
}

static void a_refusal_says_what_is_needed_and_what_is_left(void **state)
{
    struct fixture *f = *state;
    char text[100];
    const uint64_t cost = pool_cost(ELEMENTS * sizeof(float) + 2 * sizeof(int32_t));
    assert_int_equal(create(f, "first", 5), CODE_OK);
    assert_int_equal(push(f, "first", 0, true), CODE_OK);
    assert_int_equal(create(f, "second", 7), CODE_RESOURCE_EXHAUSTED);
    snprintf(text, sizeof text, "need %lu bytes more, and %lu are left", 8 * cost,
             MEMORY - MEMORY / 8 - 6 * cost);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, text));
    assert_string_equal(rig_last(&f->rig)->largest, "first");
}

static void a_job_that_has_ended_gives_its_memory_to_the_next_one(void **state)
{
    static const char *const names[] = {"a", "b", "c", "d", "e"};
    struct fixture *f = *state;
    for (int i = 0; i < 5; i++) {
        assert_int_equal(create(f, names[i], 5), CODE_OK);
        assert_int_equal(push(f, names[i], 0, true), CODE_OK);
        rig_end(&f->rig, 0, names[i]);
        assert_int_equal(rig_last(&f->rig)->error.code, CODE_OK);
        assert_true(exists(f, names[i])); /* for late readers */
    }
    assert_false(exists(f, "a"));
    assert_int_equal(stats(f).jobs_removed, 4);
    assert_int_equal(core_memory_left(f->rig.core), MEMORY);
    assert_int_equal(stats(f).memory_used, 0);
}

static void an_expendable_part_gives_its_memory_only_to_other_kinds(void **state)
{
    struct fixture *f = *state;
    f->spec.expendable = true;
    assert_int_equal(create(f, "state", 5), CODE_OK);
    assert_int_equal(push(f, "state", 0, true), CODE_OK);
    assert_int_equal(create(f, "other-state", 5), CODE_RESOURCE_EXHAUSTED);
    f->spec.expendable = false;
    assert_int_equal(create(f, "training", 5), CODE_OK);
    assert_true(exists(f, "state"));
    assert_int_equal(push(f, "training", 0, true), CODE_OK);
    assert_false(exists(f, "state"));
}

static void an_expendable_part_is_deleted_before_a_push_is_refused(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_of("training", 0, true);
    const struct contribution w = offer.contributions[0];
    const struct contribution four[] = {w, w, w, w};
    assert_int_equal(create(f, "training", 1), CODE_OK);
    f->spec.expendable = true;
    assert_int_equal(create(f, "state", 7), CODE_OK);
    assert_int_equal(push(f, "state", 0, true), CODE_OK);
    assert_int_equal(push(f, "training", 1, false), CODE_OK);
    assert_true(exists(f, "state"));
    offer.contributions = four;
    offer.n_contributions = 4;
    offer.body_bytes *= 4;
    rig_offer(&f->rig, 0, &offer);
    assert_false(exists(f, "state"));
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_GRANTED);
    rig_lose(&f->rig, 0);
}

static void a_push_makes_an_ended_job_go_on(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "job", 5), CODE_OK);
    assert_int_equal(push(f, "job", 0, true), CODE_OK);
    rig_end(&f->rig, 0, "job");
    assert_int_equal(push(f, "job", 1, true), CODE_OK);
    assert_int_equal(create(f, "next", 7), CODE_RESOURCE_EXHAUSTED);
    assert_true(exists(f, "job"));
}

static void helpers_do_not_make_an_ended_job_go_on(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "job", 5), CODE_OK);
    assert_int_equal(push(f, "job", 0, true), CODE_OK);
    rig_end(&f->rig, 0, "job");
    f->spec.name = "helper";
    f->spec.helper = true;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    f->spec.name = "";
    f->spec.helper = false;
    assert_int_equal(create(f, "next", 7), CODE_OK);
    assert_int_equal(push(f, "next", 0, true), CODE_OK);
    assert_false(exists(f, "job"));
}

static void an_ended_job_is_deleted_after_a_week(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    rig_end(&f->rig, 0, "job");
    rig_advance(&f->rig, WEEK_MS - 1);
    assert_int_equal(create(f, "early", 1), CODE_OK);
    assert_true(exists(f, "job"));
    rig_advance(&f->rig, 2);
    assert_int_equal(create(f, "late", 1), CODE_OK);
    assert_false(exists(f, "job"));
}

/* Otherwise the reply names a round that the same step has freed. */
static void an_ended_job_is_deleted_before_a_request_is_answered(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "job", 5), CODE_OK);
    assert_int_equal(push(f, "job", 0, true), CODE_OK);
    rig_end(&f->rig, 0, "job");
    assert_true(budget_charge(&shared, MEMORY));
    rig_close(&f->rig, 0, "job", 1);
    assert_int_equal(rig_last(&f->rig)->error.code, CODE_NOT_FOUND);
    assert_int_equal(f->rig.rounds_closed, 1);
    budget_discharge(&shared, MEMORY);
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_memory, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(pushes_may_use_what_the_sums_leave),
        TEST(a_refusal_says_what_is_needed_and_what_is_left),
        TEST(a_job_that_has_ended_gives_its_memory_to_the_next_one),
        TEST(an_expendable_part_gives_its_memory_only_to_other_kinds),
        TEST(an_expendable_part_is_deleted_before_a_push_is_refused),
        TEST(a_push_makes_an_ended_job_go_on),
        TEST(helpers_do_not_make_an_ended_job_go_on),
        TEST(an_ended_job_is_deleted_after_a_week),
        TEST(an_ended_job_is_deleted_before_a_request_is_answered),
    };
    return cmocka_run_group_tests_name("core: memory", tests, NULL, NULL);
}
