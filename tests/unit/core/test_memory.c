/* One memory for the sums and the pushes of all jobs. */
#include <stdio.h>

#include "base/pool.h"
#include "fixture.h"

enum {
    ELEMENTS = 16 * 1024, /* 64 KiB */
    MEMORY = 1 << 20,     /* fourteen of them may be sums */
    WEEK_MS = 7 * 86400 * 1000
};

static const uint64_t shape[] = {ELEMENTS};

static int setup_with(void **state, bool has_disk)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config();
    rig_free(&f->rig);
    config.records = config.store_copies = has_disk;
    config.log_bytes = config.disk_bytes = MEMORY;
    config.memory_bytes = config.staging_bytes = config.result_bytes = MEMORY;
    f->nodes[W].shape = shape;
    f->spec.rules.world_size = 1;
    if (!rig_init(&f->rig, &config))
        return -1;
    rig_advance(&f->rig, 1); /* no job can end at time 0 */
    return 0;
}

static int setup_memory(void **state)
{
    return setup_with(state, false);
}

static int setup_disk(void **state)
{
    return setup_with(state, true);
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
    assert_int_equal(create(f, "next", 7), CODE_OK);
    struct update update;
    struct push_offer offer = offer_of("next", 0, false);
    offer.skip = 1; /* only reserves memory for the sums */
    rig_decide(&f->rig, (struct event){.kind = EVENT_PUSH, .peer = f->rig.peers, .offer = &offer},
               &update);
    assert_int_equal(stats(f).jobs, 2);
    rig_close(&f->rig, 0, "job", 1);
    assert_int_equal(rig_last(&f->rig)->error.code, CODE_NOT_FOUND);
    assert_int_equal(f->rig.rounds_closed, 1);
}

/* The job "full" has all staging, and waits for its worker 0. A push of another job is offered. */
static void offer_behind_a_late_worker(struct fixture *f)
{
    struct push_offer offer = offer_of("other", 0, true);
    const struct contribution w = offer.contributions[0];
    const struct contribution three[] = {w, w, w};
    assert_int_equal(create(f, "other", 1), CODE_OK);
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = 1;
    assert_int_equal(create(f, "full", 1), CODE_OK);
    for (uint64_t i = 0; push(f, "full", i, false) == CODE_OK; i++)
        ;
    offer.contributions = three;
    offer.n_contributions = 3;
    offer.body_bytes *= 3;
    rig_offer(&f->rig, 1, &offer);
    rig_advance(&f->rig, LATE_WORKER_MS - 1);
    assert_int_equal(f->rig.peers[1].intake.state, INTAKE_WAITING);
}

static void a_push_waits_for_the_staging_of_a_job_with_a_late_worker(void **state)
{
    struct fixture *f = *state;
    offer_behind_a_late_worker(f);
    rig_close(&f->rig, 0, "full", 0);
    assert_int_equal(f->rig.peers[1].intake.state, INTAKE_GRANTED);
    rig_lose(&f->rig, 1);
}

static void a_push_is_refused_if_the_late_worker_of_another_job_never_comes(void **state)
{
    struct fixture *f = *state;
    offer_behind_a_late_worker(f);
    assert_int_equal(f->rig.wake_at_ms, f->rig.now_ms + 1);
    rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.peers[1].intake.state, INTAKE_NONE);
    assert_int_equal(rig_last(&f->rig)->error.code, CODE_RESOURCE_EXHAUSTED);
}

/* -- The shares of tokens -- */

static void use_token(struct fixture *f, const char *prefix)
{
    for (int p = 0; p < RIG_PEERS; p++)
        f->rig.peers[p].scope = (struct scope){prefix, strlen(prefix)};
}

static void a_push_beyond_its_share_waits_for_the_late_worker_of_another_job(void **state)
{
    struct fixture *f = *state;
    f->rig.peers[1].scope = (struct scope){"other", sizeof "other"};
    offer_behind_a_late_worker(f);
    assert_int_equal(f->rig.wake_at_ms, f->rig.now_ms + 1);
    rig_close(&f->rig, 0, "full", 0);
    assert_int_equal(f->rig.peers[1].intake.state, INTAKE_GRANTED);
    rig_lose(&f->rig, 1);
}

/* How many pushes of the open round the server accepts. */
static int count_accepted(struct fixture *f, const char *job)
{
    int n = 0;
    for (; n < 100 && push(f, job, (uint64_t)n, false) == CODE_OK; n++)
        rig_forget(&f->rig);
    return n;
}

static void a_token_gets_two_thirds_of_the_disk_that_others_leave(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x1", 1), CODE_OK);
    assert_int_equal(create(f, "x2", 1), CODE_OK);
    assert_int_equal(count_accepted(f, "x1"), 10); /* of 16 */
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "720896 bytes of the disk"));
    assert_int_equal(count_accepted(f, "x2"), 0);
    use_token(f, "y");
    assert_int_equal(create(f, "y", 1), CODE_OK);
    assert_int_equal(count_accepted(f, "y"), 4);
}

static void a_job_keeps_the_room_on_the_disk_that_it_has_needed(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x", 3), CODE_OK);
    for (int round = 0; round < 5; round++)
        assert_int_equal(push(f, "x", 0, true), CODE_OK);
    use_token(f, "");
    assert_int_equal(create(f, "all", 1), CODE_OK);
    assert_int_equal(count_accepted(f, "all"), 100);
    use_token(f, "x");
    for (int round = 0; round < 5; round++)
        assert_int_equal(push(f, "x", 0, true), CODE_OK);
}

static void ended_jobs_give_their_room_on_the_disk(void **state)
{
    static const char *const names[] = {"xa", "xb", "xc"};
    struct fixture *f = *state;
    use_token(f, "x");
    for (int i = 0; i < 3; i++) {
        assert_int_equal(create(f, names[i], 1), CODE_OK);
        assert_int_equal(count_accepted(f, names[i]), 10);
        rig_end(&f->rig, 0, names[i]);
        assert_int_equal(stats(f).jobs, 1);
    }
}

static void an_ended_job_goes_on_only_within_the_share(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x1", 1), CODE_OK);
    assert_int_equal(push(f, "x1", 0, true), CODE_OK);
    rig_end(&f->rig, 0, "x1");
    assert_int_equal(create(f, "x2", 5), CODE_OK);
    assert_int_equal(push(f, "x2", 0, true), CODE_OK);
    assert_int_equal(push(f, "x1", 1, true), CODE_RESOURCE_EXHAUSTED);
    rig_delete(&f->rig, 0, "x2");
    assert_int_equal(push(f, "x1", 1, true), CODE_OK);
}

static void pushes_beyond_a_share_wait_and_delay_no_other_token(void **state)
{
    struct fixture *f = *state;
    const int other = RIG_PEERS - 1;
    assert_int_equal(create(f, "x", 1), CODE_OK);
    assert_int_equal(create(f, "y", 1), CODE_OK);
    use_token(f, "x");
    f->rig.peers[other].scope.job = f->rig.peers[other - 1].scope.job = "y";
    for (int p = 0; p < RIG_PEERS; p++) {
        struct push_offer offer = offer_of(f->rig.peers[p].scope.job, (uint64_t)p, false);
        if (p == other)
            rig_lose(&f->rig, other - 1);
        rig_offer(&f->rig, p, &offer);
    }
    assert_int_equal(f->rig.peers[other - 2].intake.state, INTAKE_WAITING);
    assert_int_equal(f->rig.peers[other].intake.state, INTAKE_GRANTED);
    for (int p = RIG_PEERS - 1; p >= 0; p--)
        rig_lose(&f->rig, p);
}

static void sums_of_a_deleted_job_count_while_a_reply_reads_them(void **state)
{
    struct fixture *f = *state;
    char name[] = "xa";
    use_token(f, "x");
    f->rig.hold_bodies = true;
    for (; create(f, name, 1) == CODE_OK && push(f, name, 0, true) == CODE_OK; name[1]++) {
        assert_true(exists(f, name));
        rig_delete(&f->rig, 0, name);
        rig_forget(&f->rig);
    }
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "their share"));
    use_token(f, "");
    assert_int_equal(create(f, "y", 1), CODE_OK);
    assert_int_equal(push(f, "y", 0, true), CODE_OK);
}

static void expendable_parts_of_others_do_not_reduce_a_share(void **state)
{
    struct fixture *f = *state;
    f->spec.expendable = true;
    assert_int_equal(create(f, "state", 5), CODE_OK);
    assert_int_equal(push(f, "state", 0, true), CODE_OK);
    f->spec.expendable = false;
    use_token(f, "x");
    assert_int_equal(create(f, "x", 5), CODE_OK);
    assert_int_equal(push(f, "x", 0, true), CODE_OK);
}

static void pushes_of_ended_jobs_do_not_reduce_a_share(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = 1; /* pushes stay in the staging */
    for (char name[] = "xa"; name[1] < 'e'; name[1]++) {
        assert_int_equal(create(f, name, 1), CODE_OK);
        assert_true(count_accepted(f, name) > 5);
        rig_end(&f->rig, 0, name);
    }
}

/* Otherwise pushes and sums together could take all memory. */
static void sums_are_reserved_when_the_staging_of_the_token_has_room(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x1", 1), CODE_OK);
    assert_int_equal(create(f, "x2", 3), CODE_OK);
    for (int p = 1; p < 8; p++) {
        struct push_offer offer = offer_of("x1", (uint64_t)p, false);
        rig_offer(&f->rig, p, &offer);
    }
    const uint64_t used = stats(f).memory_used;
    struct push_offer offer = offer_of("x2", 0, true);
    rig_offer(&f->rig, 0, &offer);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_WAITING);
    assert_int_equal(stats(f).memory_used, used);
    for (int p = 1; p < 8; p++)
        rig_lose(&f->rig, p);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_GRANTED);
    assert_true(stats(f).memory_used >= 7 * ELEMENTS * sizeof(float));
    rig_lose(&f->rig, 0);
}

#define TEST(f)      cmocka_unit_test_setup_teardown(f, setup_memory, teardown)
#define DISK_TEST(f) cmocka_unit_test_setup_teardown(f, setup_disk, teardown)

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
        TEST(a_push_waits_for_the_staging_of_a_job_with_a_late_worker),
        TEST(a_push_is_refused_if_the_late_worker_of_another_job_never_comes),
        TEST(a_push_beyond_its_share_waits_for_the_late_worker_of_another_job),
        DISK_TEST(a_token_gets_two_thirds_of_the_disk_that_others_leave),
        DISK_TEST(a_job_keeps_the_room_on_the_disk_that_it_has_needed),
        DISK_TEST(ended_jobs_give_their_room_on_the_disk),
        TEST(an_ended_job_goes_on_only_within_the_share),
        TEST(sums_of_a_deleted_job_count_while_a_reply_reads_them),
        TEST(expendable_parts_of_others_do_not_reduce_a_share),
        TEST(pushes_of_ended_jobs_do_not_reduce_a_share),
        TEST(pushes_beyond_a_share_wait_and_delay_no_other_token),
        TEST(sums_are_reserved_when_the_staging_of_the_token_has_room),
    };
    return cmocka_run_group_tests_name("core: memory", tests, NULL, NULL);
}
