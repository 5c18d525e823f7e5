/* One memory for the sums and the pushes of all jobs. */
#include <stdio.h>

#include "base/pool.h"
#include "core/state.h"
#include "fixture.h"

enum {
    ELEMENTS = 16 * 1024, /* 64 KiB */
    MEMORY = 1 << 20,     /* fourteen of them may be sums */
    ACCUMULATORS = 380 * 1024,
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
    config.memory_bytes = config.staging_bytes = config.result_bytes = MEMORY << has_disk;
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

/* Room for many pushes, but only for the accumulators of two jobs. */
static int setup_accumulators(void **state)
{
    if (setup_memory(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config_of(4 * MEMORY);
    config.memory_bytes = 4 * MEMORY;
    config.accumulator_bytes = ACCUMULATORS;
    rig_free(&f->rig);
    f->spec.rules.world_size = 2;
    return rig_init(&f->rig, &config) ? 0 : -1;
}

static int setup_much_memory(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config_of(1024 * MEMORY);
    rig_free(&f->rig);
    return rig_init(&f->rig, &config) ? 0 : -1;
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

static void unused_staging_goes_back_to_the_system_without_a_request(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "a", 1), CODE_OK);
    assert_int_equal(push(f, "a", 0, true), CODE_OK);
    const uint64_t pushed_ms = f->rig.now_ms;
    if (stats(f).staging_kept == 0)
        skip(); /* with AddressSanitizer, pools keep nothing */
    while (stats(f).staging_kept > 0) {
        assert_true(f->rig.wake_at_ms != NO_WAKE);
        rig_advance(&f->rig, f->rig.wake_at_ms - f->rig.now_ms);
    }
    assert_in_range(f->rig.now_ms - pushed_ms, POOL_AGE_MS, 2 * POOL_AGE_MS);
    assert_true(f->rig.wake_at_ms == NO_WAKE);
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

/* Also waits until the server gives up on the late workers of other jobs. */
static enum code push_and_wait(struct fixture *f, const char *job, uint64_t sequence, bool final)
{
    static const float ones[ELEMENTS] = {1};
    struct push_offer offer = offer_of(job, sequence, final);
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, &offer, ones);
    if (f->rig.peers[0].intake.state == INTAKE_WAITING)
        rig_advance(&f->rig, LATE_WORKER_MS);
    if (f->rig.peers[0].intake.state == INTAKE_GRANTED)
        rig_body(&f->rig, 0, ones);
    if (f->rig.peers[0].intake.state == INTAKE_NONE)
        return rig_last(&f->rig)->error.code;
    rig_lose(&f->rig, 0);
    return CODE_DEADLINE_EXCEEDED;
}

/* How many pushes of the open round the server accepts. */
static int count_accepted(struct fixture *f, const char *job)
{
    int n = 0;
    while (n < 100 && push_and_wait(f, job, (uint64_t)n, false) == CODE_OK)
        n++;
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

/* The server deletes the job that has ended first, and that job can be empty. */
static void empty_jobs_that_have_ended_do_not_let_a_token_fill_the_disk(void **state)
{
    struct fixture *f = *state;
    char name[8];
    use_token(f, "x");
    for (int i = 0; i < 40; i++) {
        rig_forget(&f->rig);
        snprintf(name, sizeof name, "x%d", i);
        assert_int_equal(create(f, name, 1), CODE_OK);
        rig_end(&f->rig, 0, name);
    }
    f->spec.helper = true; /* its pushes do not make the job go on */
    assert_int_equal(create(f, "xlarge", 1), CODE_OK);
    rig_advance(&f->rig, 1);
    rig_end(&f->rig, 0, "xlarge");
    assert_in_range(count_accepted(f, "xlarge"), 1, 16);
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
    f->spec.helper = true; /* with the sums of two rounds, the job would exceed its own share */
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

static void store_state(struct fixture *f, const char *job, uint32_t retain_rounds)
{
    f->spec.expendable = true;
    assert_int_equal(create(f, job, retain_rounds), CODE_OK);
    assert_int_equal(push(f, job, 0, true), CODE_OK);
    f->spec.expendable = false;
}

static void a_token_gets_the_memory_only_of_its_own_expendable_parts(void **state)
{
    struct fixture *f = *state;
    store_state(f, "state", 1);
    use_token(f, "x");
    store_state(f, "xstate", 2);
    assert_int_equal(create(f, "x", 5), CODE_RESOURCE_EXHAUSTED);
    assert_int_equal(create(f, "x", 4), CODE_OK);
    assert_true(exists(f, "xstate"));
    assert_int_equal(push_and_wait(f, "x", 0, true), CODE_OK);
    assert_false(exists(f, "xstate"));
    assert_true(exists(f, "state"));
}

/* Another token can keep a body arriving for days. */
static void a_token_deletes_its_expendable_part_while_others_are_busy(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_of("busy", 0, false);
    use_token(f, "busy");
    assert_int_equal(create(f, "busy", 1), CODE_OK);
    rig_offer(&f->rig, 1, &offer);
    f->rig.peers[0].scope = (struct scope){"x", 1};
    store_state(f, "xstate", 2);
    assert_int_equal(create(f, "x", 2), CODE_OK);
    assert_int_equal(push_and_wait(f, "x", 0, true), CODE_OK);
    assert_false(exists(f, "xstate"));
    rig_lose(&f->rig, 1);
}

static void keep_a_body_arriving(struct fixture *f)
{
    struct push_offer offer = offer_of("busy", 0, false);
    use_token(f, "busy");
    assert_int_equal(create(f, "busy", 1), CODE_OK);
    rig_offer(&f->rig, 1, &offer);
}

static void a_job_without_a_token_deletes_its_expendable_part_while_others_are_busy(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_of("busy", 1, false);
    keep_a_body_arriving(f);
    rig_offer(&f->rig, 2, &offer);
    f->rig.peers[0].scope.n = 0;
    f->spec.helper = true; /* has the sums of one round */
    store_state(f, "other", 1);
    f->spec.helper = false;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    assert_int_equal(push(f, "job", 0, true), CODE_OK);
    f->spec.name = "state";
    f->spec.expendable = true;
    assert_int_equal(create(f, "job", 4), CODE_OK);
    offer = offer_of("job", 0, true);
    offer.part = "state";
    offer.skip = 1; /* only reserves memory for the sums */
    rig_offer(&f->rig, 0, &offer);
    offer = offer_of("job", 0, true);
    offer.part = "";
    rig_offer(&f->rig, 0, &offer);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_GRANTED);
    assert_null(parts_find(f->rig.core, "job", "state"));
    assert_true(exists(f, "other"));
    for (int p = 0; p < 3; p++)
        rig_lose(&f->rig, p);
}

/* The connection of a push that waits cannot send the pushes of the training. */
static void an_expendable_push_beyond_its_share_does_not_wait_for_others(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_of("x", 0, false);
    keep_a_body_arriving(f);
    for (int p = 2; p < 6; p++) {
        struct push_offer more = offer_of("busy", (uint64_t)p, false);
        rig_offer(&f->rig, p, &more);
    }
    f->rig.peers[0].scope = (struct scope){"x", 1};
    f->spec.expendable = true;
    assert_int_equal(create(f, "x", 4), CODE_OK);
    rig_forget(&f->rig);
    rig_offer(&f->rig, 0, &offer);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_NONE);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    for (int p = 1; p < 6; p++)
        rig_lose(&f->rig, p);
}

static void create_without_ticks(struct fixture *f, int p)
{
    const struct event event = {
        .kind = EVENT_CREATE_JOB, .peer = &f->rig.peers[p], .spec = &f->spec};
    rig_step_once(&f->rig, event);
}

/* Each step deletes one job that has ended, and the first ones can be empty. */
static void ended_jobs_of_a_token_leave_room_for_the_nodes_of_a_new_job(void **state)
{
    struct fixture *f = *state;
    char name[8];
    budget_init(&f->rig.core->overhead, 4 * MEMORY);
    use_token(f, "x");
    f->rig.peers[1].scope = (struct scope){"good", 4};
    for (int i = 0; i < 120; i++) {
        f->spec.job = name;
        f->spec.rules.world_size = i < 100 ? 1 : i < 110 ? 1024 : 256;
        snprintf(name, sizeof name, "x%d", i);
        rig_forget(&f->rig);
        f->rig.now_ms++;
        create_without_ticks(f, 0);
        if (rig_last(&f->rig)->error.code == CODE_OK)
            rig_step_once(&f->rig, (struct event){.kind = EVENT_DELETE_JOB,
                                                  .peer = f->rig.peers,
                                                  .job = name,
                                                  .when_needed = true});
    }
    f->spec.job = "good";
    f->spec.rules.world_size = 512;
    create_without_ticks(f, 1);
    assert_code(rig_last(&f->rig), CODE_OK);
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

/* -- A running job keeps what it has needed -- */

/* The job is a token's only one. With a quorum, the pushes of a worker cannot be folded early. */
static void create_with_quorum(struct fixture *f, const char *job)
{
    use_token(f, job);
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = 1;
    assert_int_equal(create(f, job, 1), CODE_OK);
}

static void play_round(struct fixture *f, const char *job, uint64_t pushes)
{
    use_token(f, job);
    for (uint64_t i = 0; i < pushes; i++)
        assert_int_equal(push_and_wait(f, job, i, i + 1 == pushes), CODE_OK);
    rig_advance(&f->rig, f->spec.rules.grace_ms + 1);
}

/* The token x makes jobs, and fills the staging with each of them. */
static void take_all_memory(struct fixture *f)
{
    use_token(f, "x");
    for (char name[] = "xa"; name[1] < 'k' && create(f, name, 1) == CODE_OK; name[1]++)
        count_accepted(f, name);
}

static void a_job_keeps_the_staging_that_it_has_needed(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "good");
    play_round(f, "good", 7);
    take_all_memory(f);
    assert_true(exists(f, "xa"));
    play_round(f, "good", 7);
}

/* With a store in memory, no push is folded early. So the job cannot go on with less. */
static void a_job_without_a_share_keeps_the_staging_that_its_rounds_need(void **state)
{
    struct fixture *f = *state;
    struct core_config config = f->rig.core->config;
    config.records = true;
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &config));
    rig_advance(&f->rig, 1);
    create_with_quorum(f, "good");
    for (int round = 0; round < 2; round++) {
        use_token(f, "");
        for (uint64_t i = 0; i < 8; i++)
            assert_int_equal(push_and_wait(f, "good", i, i == 7), CODE_OK);
        rig_advance(&f->rig, f->spec.rules.grace_ms + 1);
        if (round == 0)
            take_all_memory(f);
    }
}

static int setup_store_in_memory(void **state)
{
    if (setup_memory(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config_of(4 * MEMORY);
    config.memory_bytes = config.log_bytes = 4 * MEMORY;
    config.records = true;
    rig_free(&f->rig);
    const bool ok = rig_init(&f->rig, &config);
    rig_advance(&f->rig, 1);
    return ok ? 0 : -1;
}

static void restart_with(struct fixture *f, uint64_t memory_bytes)
{
    struct core_config config = f->rig.core->config;
    config.memory_bytes = config.staging_bytes = config.result_bytes = memory_bytes;
    rig_restart(&f->rig, &config);
}

/* Pushes to a job of the token that is in use, without the end of the round. */
static void stage(struct fixture *f, const char *job, uint64_t pushes)
{
    for (uint64_t i = 1; i <= pushes; i++)
        assert_int_equal(push_and_wait(f, job, i, false), CODE_OK);
}

static void end_round(struct fixture *f, const char *job)
{
    assert_int_equal(push_and_wait(f, job, 0, true), CODE_OK);
}

static void make_round(struct fixture *f, const char *token, const char *job, uint64_t pushes)
{
    use_token(f, token);
    assert_int_equal(create(f, job, 1), CODE_OK);
    stage(f, job, pushes - 1);
    end_round(f, job);
}

static void fill_share_of_x(struct fixture *f)
{
    use_token(f, "x");
    assert_int_equal(create(f, "x", 1), CODE_OK);
    assert_in_range(count_accepted(f, "x"), 1, 99);
}

static void a_job_keeps_its_staging_after_a_restart(void **state)
{
    struct fixture *f = *state;
    make_round(f, "good", "good", 30);
    const struct job before = *core_find_job(f->rig.core, "good");
    for (int restarts = 0; restarts < 2; restarts++) {
        restart_with(f, 4 * MEMORY);
        fill_share_of_x(f);
    }
    assert_int_equal(core_find_job(f->rig.core, "good")->memory_peak, before.memory_peak);
    assert_int_equal(core_find_job(f->rig.core, "good")->result_peak, before.result_peak);
    make_round(f, "good", "good", 30);
}

static void a_job_without_a_share_keeps_its_staging_after_a_restart(void **state)
{
    struct fixture *f = *state;
    make_round(f, "", "good", 30);
    restart_with(f, 4 * MEMORY);
    fill_share_of_x(f);
    make_round(f, "", "good", 30);
}

static void all_jobs_of_a_token_keep_their_staging_after_a_restart(void **state)
{
    struct fixture *f = *state;
    use_token(f, "g");
    assert_int_equal(create(f, "ga", 1), CODE_OK);
    assert_int_equal(create(f, "gb", 1), CODE_OK);
    for (int round = 0; round < 2; round++) {
        use_token(f, "g");
        stage(f, "ga", 14);
        stage(f, "gb", 14);
        end_round(f, "ga");
        end_round(f, "gb");
        restart_with(f, 4 * MEMORY);
        fill_share_of_x(f);
    }
}

/* The jobs were created without a token, so only the ends of their rounds tell the owner. */
static void memory_that_jobs_have_passed_on_is_kept_once_after_a_restart(void **state)
{
    struct fixture *f = *state;
    static const char *const names[] = {"xa", "xb", "xc", "xd"};
    for (size_t i = 0; i < 4; i++) {
        use_token(f, "");
        assert_int_equal(create(f, names[i], 1), CODE_OK);
        make_round(f, "x", names[i], 15);
    }
    const uint64_t before = shares_spared(f->rig.core, NULL);
    restart_with(f, 4 * MEMORY);
    assert_in_range(shares_spared(f->rig.core, NULL), 1, before);
}

static void memory_that_a_token_has_given_up_stays_with_others_after_a_restart(void **state)
{
    struct fixture *f = *state;
    use_token(f, "good");
    assert_int_equal(create(f, "good", 1), CODE_OK);
    make_round(f, "x", "x", 36);
    rig_lose(&f->rig, 0);
    rig_advance(&f->rig, 2 * IDLE_JOB_MS);
    make_round(f, "good", "good", 30);
    restart_with(f, 4 * MEMORY);
    fill_share_of_x(f);
    assert_true(memory_unused(f->rig.core) >= shares_spared(f->rig.core, NULL) + 4 * MEMORY / 16);
    make_round(f, "good", "good", 30);
}

static unsigned token_sums;

uint64_t __real_share_of_token(const struct core *core, const struct job *job);
uint64_t __wrap_share_of_token(const struct core *core, const struct job *job);

uint64_t __wrap_share_of_token(const struct core *core, const struct job *job)
{
    token_sums++;
    return __real_share_of_token(core, job);
}

static void rounds_that_end_together_do_not_each_look_at_all_jobs(void **state)
{
    struct fixture *f = *state;
    struct core_config config = rig_config_of(1024 * MEMORY);
    char name[16];
    config.records = true;
    config.log_bytes = 1024 * MEMORY;
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &config));
    for (int i = 0; i < 600; i++) {
        token_sums = i == 500 ? 0 : token_sums;
        snprintf(name, sizeof name, "x%d", i);
        make_round(f, "x", name, 1);
    }
    assert_int_equal(token_sums, 0);
    rig_advance(&f->rig, 2);
    end_round(f, name);
    assert_int_equal(token_sums, 1);
}

static void a_token_keeps_at_most_three_quarters_of_a_smaller_memory(void **state)
{
    struct fixture *f = *state;
    make_round(f, "x", "x", 36);
    restart_with(f, 2 * MEMORY);
    assert_int_equal(core_find_job(f->rig.core, "x")->memory_peak, TENSOR_SHARE_OF(2 * MEMORY));
    fill_share_of_x(f);
    make_round(f, "good", "good", 2);
}

/* A training stores its state in a new part from time to time. */
static void a_job_keeps_the_room_for_sums_that_it_has_needed(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "good");
    play_round(f, "good", 1);
    for (int i = 0; i < 2; i++) {
        f->spec.name = "state";
        use_token(f, "good");
        assert_int_equal(create(f, "good", 3), CODE_OK);
        play_round(f, "good", 1); /* the newest part gets the pushes */
        rig_step(&f->rig, (struct event){.kind = EVENT_DELETE_JOB,
                                         .peer = f->rig.peers,
                                         .job = "good",
                                         .part = "state"});
        f->spec.name = "";
        take_all_memory(f);
    }
}

static void a_job_that_has_ended_keeps_no_staging(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "good");
    play_round(f, "good", 7);
    rig_end(&f->rig, 0, "good");
    create_with_quorum(f, "next");
    play_round(f, "next", 7);
}

/* A round of DiLoCo can take an hour. */
static void a_job_keeps_its_staging_while_a_worker_is_connected(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "good");
    play_round(f, "good", 7);
    rig_advance(&f->rig, 2 * IDLE_JOB_MS);
    f->rig.now_ms += 2 * IDLE_JOB_MS; /* a quiet server makes no step */
    rig_lose(&f->rig, 0);
    create_with_quorum(f, "next");
    assert_true(count_accepted(f, "next") < 6);
}

/* A job whose workers have crashed never ends. */
static void a_job_without_workers_keeps_its_staging_only_for_a_while(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "good");
    for (int i = 0; i < 3; i++) {
        play_round(f, "good", i == 0 ? 7 : 1);
        rig_advance(&f->rig, IDLE_JOB_MS * 2 / 3);
    }
    create_with_quorum(f, "next");
    assert_true(count_accepted(f, "next") < 6);
    rig_close(&f->rig, 0, "next", 0);
    rig_advance(&f->rig, IDLE_JOB_MS);
    play_round(f, "next", 6);
}

static void the_jobs_of_a_token_keep_only_one_share_together(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "xa");
    use_token(f, "x");
    assert_int_equal(create(f, "xb", 1), CODE_OK);
    for (uint64_t round = 0; round < 2; round++) {
        assert_true(count_accepted(f, round == 0 ? "xa" : "xb") >= 6);
        rig_close(&f->rig, 0, round == 0 ? "xa" : "xb", 0);
    }
    assert_true(count_accepted(f, "xa") + count_accepted(f, "xb") <= 7);
}

/* The pushes of an ended job count in no share. */
static void an_ended_job_gets_nothing_that_another_job_keeps(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "xa");
    use_token(f, "x");
    assert_true(count_accepted(f, "xa") >= 6);
    rig_close(&f->rig, 0, "xa", 0);
    f->spec.helper = true;
    assert_int_equal(create(f, "xb", 1), CODE_OK);
    rig_end(&f->rig, 0, "xb");
    rig_lose(&f->rig, 0);
    use_token(f, "x");
    assert_int_equal(push_and_wait(f, "xb", 0, false), CODE_OK);
    assert_int_equal(core_find_job(f->rig.core, "xb")->memory_peak, 0);
}

static void unread_sums_take_no_staging_that_a_job_has_needed(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "x");
    play_round(f, "x", 1);
    create_with_quorum(f, "good");
    play_round(f, "good", 6);
    use_token(f, "x");
    f->rig.hold_bodies = true;
    for (int round = 0; round < 4; round++) {
        rig_pull(&f->rig, 1, &(struct pull_offer){.job = "x"});
        push_and_wait(f, "x", 0, true);
        rig_advance(&f->rig, f->spec.rules.grace_ms + 1);
    }
    count_accepted(f, "x");
    play_round(f, "good", 6);
}

static void unread_sums_count_with_their_list_of_nodes(void **state)
{
    enum {
        N = 4096
    };
    static struct node_spec nodes[N];
    struct fixture *f = *state;
    struct push_offer offer = offer_of("x", 0, true);
    offer.contributions = &(struct contribution){.node = 0, .dtype = DTYPE_F32};
    offer.body_bytes = sizeof(float);
    for (size_t i = 0; i < N; i++)
        nodes[i] = (struct node_spec){.name = "", .dtype = DTYPE_F32, .requires_grad = i == 0};
    f->spec.nodes = nodes;
    f->spec.n_nodes = N;
    assert_int_equal(create(f, "x", 1), CODE_OK);
    f->rig.hold_bodies = true;
    const uint64_t closed = f->rig.rounds_closed;
    for (uint64_t round = 0; round < 32 && f->rig.rounds_closed == closed + round; round++) {
        rig_forget(&f->rig);
        rig_push(&f->rig, 0, &offer, &(float){1});
        rig_pull(&f->rig, 1,
                 &(struct pull_offer){.job = "x",
                                      .has_round = true,
                                      .round = round,
                                      .nodes = &(uint64_t){0},
                                      .n_nodes = 1});
    }
    assert_in_range(f->rig.rounds_closed - closed, 3, MEMORY / (N * sizeof(struct node_sum)));
    assert_true(f->rig.core->retired_bytes > N * sizeof(struct node_sum));
}

/* A restored job has no owner either. Without one, each job of a token has its own turns. */
static void closing_a_round_makes_a_token_the_owner_of_the_job(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "x1", 1), CODE_OK);
    const struct job *job = list_entry(f->rig.core->jobs.next, struct job, link);
    assert_int_equal(job->scope_bytes, 0);
    use_token(f, "x");
    rig_close(&f->rig, 0, "x1", 0);
    assert_int_equal(job->scope_bytes, 1);
}

static void without_tokens_no_round_waits_for_what_other_jobs_keep(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    for (char name[] = "a"; name[0] < 'c'; name[0]++) {
        assert_int_equal(create(f, name, 1), CODE_OK);
        assert_int_equal(push(f, name, 0, true), CODE_OK);
        count_granted(f, name);
        rig_forget(&f->rig);
    }
    assert_int_equal(push(f, "job", 0, true), CODE_OK);
    f->rig.hold_bodies = true;
    rig_pull(&f->rig, 1, &(struct pull_offer){.job = "job"});
    const uint64_t closed = f->rig.rounds_closed;
    for (int round = 0; round < 2; round++)
        assert_int_equal(push(f, "job", 0, true), CODE_OK);
    assert_int_equal(f->rig.rounds_closed, closed + 2);
}

static void a_push_beyond_its_share_drops_no_interrupted_push_of_another_token(void **state)
{
    struct fixture *f = *state;
    struct core_config config = f->rig.core->config;
    struct push_offer offer = offer_of("good", 0, false);
    uint64_t room;
    config.continue_bytes_min = 1;
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &config));
    create_with_quorum(f, "good");
    rig_offer(&f->rig, 1, &offer);
    memset(body_room(&f->rig.peers[1].intake, &room), 0, 1000);
    body_received(&f->rig.peers[1].intake, 1000);
    rig_lose(&f->rig, 1);
    create_with_quorum(f, "x");
    assert_in_range(count_accepted(f, "x"), 1, 99);
    use_token(f, "good");
    offer.skip = 1000;
    rig_offer(&f->rig, 1, &offer);
    assert_int_equal(f->rig.peers[1].intake.state, INTAKE_GRANTED);
}

/* The check of a share looks at all jobs, and gives the push a reason for its refusal. */
static void a_step_checks_the_share_of_each_token_once(void **state)
{
    struct fixture *f = *state;
    static const char *const jobs[] = {"xa", "ya", "xb", "yb", "xc", "yc"};
    int checked = 0;
    for (int i = 0; i < 6; i++) {
        f->rig.peers[0].scope = (struct scope){jobs[i], 1};
        assert_int_equal(create(f, jobs[i], 1), CODE_OK);
    }
    for (int p = 0; p < RIG_PEERS; p++) {
        const struct push_offer offer = offer_of(jobs[p % 6], (uint64_t)p, false);
        f->rig.peers[p].scope = (struct scope){offer.job, 1};
        rig_offer(&f->rig, p, &offer);
    }
    for (int p = 0; p < RIG_PEERS; p++)
        error_clear(&f->rig.peers[p].intake.reply.error);
    rig_step_once(&f->rig, (struct event){.kind = EVENT_TICK});
    for (int p = 0; p < RIG_PEERS; p++)
        checked += f->rig.peers[p].intake.reply.error.code != CODE_OK;
    assert_int_equal(checked, 2);
}

/* Makes the check of a share slow, and creates the job "good". */
static void create_among_many_parts(struct fixture *f, uint32_t quorum)
{
    char job[8], part[8];
    f->spec.name = part;
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = quorum;
    for (int n = 0; n < 4000; n++) {
        rig_forget(&f->rig);
        snprintf(job, sizeof job, "x%d", n / 100);
        snprintf(part, sizeof part, "%d", n % 100);
        assert_int_equal(create(f, job, 1), CODE_OK);
    }
    f->spec.name = "";
    use_token(f, "good");
    assert_int_equal(create(f, "good", 1), CODE_OK);
    rig_forget(&f->rig);
}

static void offer_among_many_parts(struct fixture *f, uint32_t quorum)
{
    create_among_many_parts(f, quorum);
    for (int p = 0; p < RIG_PEERS; p++) {
        const struct push_offer offer = offer_of("good", (uint64_t)p, false);
        rig_offer(&f->rig, p, &offer);
    }
    assert_true(stats(f).pushes_waiting > 4);
}

static void send_granted_bodies(struct fixture *f)
{
    static const float zeros[ELEMENTS];
    for (int p = 0; p < RIG_PEERS; p++)
        if (f->rig.peers[p].intake.state == INTAKE_GRANTED)
            rig_body(&f->rig, p, zeros);
}

static void among_many_parts_pushes_beyond_a_share_are_refused_in_several_steps(void **state)
{
    struct fixture *f = *state;
    offer_among_many_parts(f, 1);
    send_granted_bodies(f);
    assert_true(stats(f).pushes_waiting > 0);
    while (f->rig.wake_at_ms != NO_WAKE)
        rig_advance(&f->rig, f->rig.wake_at_ms - f->rig.now_ms);
    assert_int_equal(stats(f).pushes_waiting, 0);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
}

/* The share is checked again after each of them, and a token can have thousands. */
static void among_many_parts_interrupted_pushes_are_dropped_in_several_steps(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = offer_of("good", 0, false);
    const struct contribution w = offer.contributions[0];
    uint64_t room;
    f->rig.core->config.continue_bytes_min = 1;
    create_among_many_parts(f, 1);
    for (; offer.sequence < 8; offer.sequence++) {
        rig_offer(&f->rig, 1, &offer);
        memset(body_room(&f->rig.peers[1].intake, &room), 0, 1000);
        body_received(&f->rig.peers[1].intake, 1000);
        rig_lose(&f->rig, 1);
    }
    offer.contributions = (struct contribution[]){w, w, w, w};
    offer.n_contributions = 4;
    offer.body_bytes *= 4;
    rig_offer(&f->rig, 0, &offer);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_WAITING);
    while (f->rig.peers[0].intake.state == INTAKE_WAITING)
        rig_advance(&f->rig, f->rig.wake_at_ms - f->rig.now_ms);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_GRANTED);
    rig_lose(&f->rig, 0);
}

static void among_many_parts_a_job_that_frees_staging_goes_on_at_once(void **state)
{
    struct fixture *f = *state;
    offer_among_many_parts(f, 2);
    send_granted_bodies(f);
    assert_int_equal(f->rig.n_replies, RIG_PEERS);
    assert_code(rig_last(&f->rig), CODE_OK);
}

static void a_job_cannot_use_the_room_of_a_deleted_part_while_its_sums_are_read(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "x");
    f->rig.hold_bodies = true;
    f->spec.name = "read";
    while (create(f, "x", 1) == CODE_OK) {
        play_round(f, "x", 1); /* the newest part gets the pushes */
        rig_pull(&f->rig, 1, &(struct pull_offer){.job = "x"});
        const struct event event = {
            .kind = EVENT_DELETE_JOB, .peer = f->rig.peers, .job = "x", .part = "read"};
        rig_step(&f->rig, event);
    }
    f->spec.helper = true; /* with the sums of two rounds, the job would exceed its own share */
    create_with_quorum(f, "good");
    play_round(f, "good", 1);
}

static void sums_of_a_deleted_job_count_besides_what_others_have_reserved(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "other", 3), CODE_OK);
    assert_int_equal(push(f, "other", 0, true), CODE_OK);
    const uint64_t before = stats(f).memory_used;
    assert_int_equal(create(f, "read", 5), CODE_OK);
    f->rig.hold_bodies = true;
    for (int round = 0; round < 5; round++) {
        assert_int_equal(push(f, "read", 0, true), CODE_OK);
        rig_pull(&f->rig, 1, &(struct pull_offer){.job = "read"});
    }
    rig_delete(&f->rig, 0, "read");
    assert_int_equal(stats(f).memory_used - before, before / 4 * 5);
}

static void waiting_pulls_of_a_token_leave_half_of_the_room_for_new_jobs(void **state)
{
    struct fixture *f = *state;
    budget_init(&f->rig.core->overhead, MEMORY / 2);
    use_token(f, "x");
    assert_int_equal(create(f, "x", 1), CODE_OK);
    const uint64_t before = stats(f).overhead_used;
    for (rig_forget(&f->rig); f->rig.n_replies == 0;)
        rig_pull(&f->rig, 0, &(struct pull_offer){.job = "x", .wait_ms = 1000});
    assert_in_range(stats(f).overhead_used - before, MEMORY / 8, MEMORY / 2 * 7 / 16);
}

/* Many pushes are offered while the tables of keys are full, and each doubles its table. */
static void pushes_that_arrive_together_get_keys_only_within_the_share(void **state)
{
    struct fixture *f = *state;
    char names[RIG_PEERS][8];
    budget_init(&f->rig.core->overhead, MEMORY / 3);
    use_token(f, "x");
    for (int p = 1; p < RIG_PEERS; p++) {
        snprintf(names[p], sizeof names[p], "x%d", p);
        assert_int_equal(create(f, names[p], 1), CODE_OK);
        struct push_offer offer = *offer_empty(0, 0, false);
        offer.job = names[p];
        for (const struct keys *keys = &round_open(parts_find(f->rig.core, offer.job, ""))->keys;
             keys->count < 100 || keys->count < keys->n_buckets; offer.sequence++) {
            rig_forget(&f->rig);
            rig_push(&f->rig, 0, &offer, NULL);
            assert_code(rig_last(&f->rig), CODE_OK);
        }
        rig_offer(&f->rig, p, &offer);
    }
    for (int p = 1; p < RIG_PEERS; p++)
        rig_body(&f->rig, p, NULL);
    assert_in_range(stats(f).overhead_used, 0, SHARE_OF(MEMORY / 3));
}

static void unread_sums_leave_half_of_what_no_job_keeps(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    f->spec.rules.quorum = 1;
    assert_int_equal(create(f, "x", 15), CODE_OK);
    play_round(f, "x", 25);
    f->rig.hold_bodies = true;
    for (int round = 0; round < RIG_VIEWS - 1; round++) {
        rig_pull(&f->rig, 1, &(struct pull_offer){.job = "x"});
        push_and_wait(f, "x", 0, true);
        rig_advance(&f->rig, f->spec.rules.grace_ms + 1);
    }
    const uint64_t left = 4 * MEMORY - core_find_job(f->rig.core, "x")->memory_peak;
    assert_in_range(f->rig.core->unread_bytes, 1, left / 2);
    create_with_quorum(f, "good");
    play_round(f, "good", 1);
}

/* A check of a share looks at all parts, and each step would repeat it for each waiting part. The
 * check shows here because it passes on what another job of the token keeps. */
static void the_share_is_not_checked_for_a_push_that_cannot_overtake(void **state)
{
    struct fixture *f = *state;
    create_with_quorum(f, "xb");
    assert_int_equal(push_and_wait(f, "xb", 0, false), CODE_OK);
    create_with_quorum(f, "xa");
    play_round(f, "xa", 1);
    create_with_quorum(f, "root");
    use_token(f, "");
    struct push_offer offer = offer_of("root", 0, false);
    int p = 0;
    do {
        offer.sequence++;
        rig_offer(&f->rig, p, &offer);
    } while (f->rig.peers[p++].intake.state == INTAKE_GRANTED);
    const uint64_t kept = core_find_job(f->rig.core, "xa")->memory_peak;
    f->rig.peers[p].scope = (struct scope){"x", 1};
    offer = offer_of("xb", 1, false);
    offer.contributions = (struct contribution[]){*offer.contributions, *offer.contributions};
    offer.n_contributions = 2;
    offer.body_bytes *= 2;
    rig_offer(&f->rig, p, &offer);
    assert_int_equal(f->rig.peers[p].intake.state, INTAKE_WAITING);
    assert_int_equal(core_find_job(f->rig.core, "xa")->memory_peak, kept);
}

static void a_token_gets_two_thirds_of_the_accumulators(void **state)
{
    struct fixture *f = *state;
    take_all_memory(f);
    assert_in_range(stats(f).accumulators_used, 1, SHARE_OF(ACCUMULATORS));
}

static void a_job_keeps_the_accumulators_that_it_has_needed(void **state)
{
    struct fixture *f = *state;
    use_token(f, "good");
    assert_int_equal(create(f, "good", 1), CODE_OK);
    assert_int_equal(count_accepted(f, "good"), 100);
    rig_close(&f->rig, 0, "good", 0);
    take_all_memory(f);
    use_token(f, "good");
    assert_int_equal(count_accepted(f, "good"), 100);
}

static void a_job_gets_the_accumulators_that_another_job_of_its_token_does_not_use(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    for (char name[] = "xa"; name[1] < 'd'; name[1]++) {
        assert_int_equal(create(f, name, 1), CODE_OK);
        assert_int_equal(count_accepted(f, name), 100);
        rig_close(&f->rig, 0, name, 0);
    }
}

/* -- What makes a step long -- */

static void a_token_has_a_share_of_the_parts(void **state)
{
    struct fixture *f = *state;
    char job[8], part[8];
    int n = 0;
    use_token(f, "x");
    f->spec.name = part;
    do {
        rig_forget(&f->rig);
        snprintf(job, sizeof job, "x%d", n / 100);
        snprintf(part, sizeof part, "%d", n % 100);
    } while (create(f, job, 1) == CODE_OK && ++n < 20000);
    assert_int_equal(n, SHARE_OF(LIMIT_ALL_PARTS));
    use_token(f, "y");
    assert_int_equal(create(f, "y", 1), CODE_OK);
}

static void deleted_parts_count_for_a_token_while_replies_keep_them(void **state)
{
    struct fixture *f = *state;
    static struct part *kept[LIMIT_ALL_PARTS];
    int n = 0;
    use_token(f, "x");
    for (; n < LIMIT_ALL_PARTS && create(f, "x", 1) == CODE_OK; n++) {
        part_ref(kept[n] = parts_find(f->rig.core, "x", NULL));
        rig_delete(&f->rig, 0, "x");
        rig_forget(&f->rig);
    }
    assert_int_equal(n, SHARE_OF(LIMIT_ALL_PARTS));
    while (n > 0)
        part_unref(kept[--n]);
    assert_int_equal(create(f, "x", 1), CODE_OK);
}

/* Two closing rounds of a part are never refused. */
static void the_closing_rounds_of_a_token_leave_parts_to_others(void **state)
{
    struct fixture *f = *state;
    char job[8];
    use_token(f, "x");
    f->spec.rules.world_size = 1;
    f->rig.hold_folds = true;
    for (int n = 0; n < LIMIT_ALL_PARTS / 2; n++) {
        rig_forget(&f->rig);
        snprintf(job, sizeof job, "x%d", n);
        assert_int_equal(create(f, job, 1), CODE_OK);
    }
    for (int n = 0; n < LIMIT_ALL_PARTS / 2; n++) {
        rig_forget(&f->rig);
        snprintf(job, sizeof job, "x%d", n);
        struct push_offer offer = *offer_w(0, 0, true);
        offer.job = job;
        rig_push(&f->rig, 0, &offer, (const float[16]){0});
        rig_close(&f->rig, 0, job, 1);
    }
    assert_int_equal(f->rig.core->closing, LIMIT_ALL_PARTS);
    use_token(f, "y");
    assert_int_equal(create(f, "y", 1), CODE_OK);
}

/* Makes so many jobs, and closes their rounds behind a fold until that is refused. */
static void close_until_refused(struct fixture *f, int jobs)
{
    char job[8];
    use_token(f, "x");
    f->spec.rules.world_size = 1;
    f->rig.hold_folds = true;
    for (int pass = 0; pass < 2; pass++)
        for (int n = 0; n < jobs; n++) {
            struct push_offer offer = *offer_w(0, 0, true);
            snprintf(job, sizeof job, "x%d", n);
            offer.job = job;
            rig_forget(&f->rig);
            if (pass == 0)
                assert_int_equal(create(f, job, 1), CODE_OK);
            else
                rig_push(&f->rig, 0, &offer, (const float[4]){0});
            for (uint64_t round = 1; pass == 1 && rig_last(&f->rig)->error.code == CODE_OK;
                 round++) {
                rig_forget(&f->rig);
                rig_close(&f->rig, 0, job, round);
            }
        }
}

static void a_token_has_a_share_of_the_rounds_that_are_closing(void **state)
{
    struct fixture *f = *state;
    close_until_refused(f, 60);
    assert_in_range(f->rig.core->closing, SHARE_OF(LIMIT_CLOSING_ROUNDS),
                    SHARE_OF(LIMIT_CLOSING_ROUNDS) + 2 * 60);
}

static void closing_rounds_count_in_the_share_of_the_lists(void **state)
{
    struct fixture *f = *state;
    struct budget *lists = &f->rig.core->overhead;
    lists->bytes_max = 4 << 20;
    close_until_refused(f, 40);
    assert_true(budget_left(lists) > lists->bytes_max / 5);
}

static void a_part_of_a_token_has_few_rounds_that_are_closing(void **state)
{
    struct fixture *f = *state;
    uint64_t n = 0;
    use_token(f, "job");
    f->spec.rules.world_size = 1;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    f->rig.hold_folds = true;
    assert_code(push_w(f, 0, 0, 1, true), CODE_OK);
    while (push_final(f, 0)->error.code == CODE_OK && ++n < 20000)
        ;
    assert_int_equal(n + 1, LIMIT_CLOSING_OF_PART);
    rig_close(&f->rig, 0, "job", n + 1);
    assert_code(rig_last(&f->rig), CODE_UNAVAILABLE);
}

/* Keys need no check while the part has reserved their room. Its rounds then lack that room. */
static void a_round_beyond_the_reserve_of_its_part_counts_in_the_share(void **state)
{
    struct fixture *f = *state;
    struct budget *lists = &f->rig.core->overhead;
    use_token(f, "job");
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = 1;
    f->spec.rules.grace_ms = 10;
    assert_int_equal(create(f, "job", 64), CODE_OK);
    const struct part *part = job_main_part(core_find_job(f->rig.core, "job"));
    for (uint64_t n = 0; part->used_bytes <= part->reserved_bytes; n++) {
        rig_forget(&f->rig);
        rig_push(&f->rig, 0, offer_empty(0, n, false), NULL);
    }
    assert_code(push_final(f, 1), CODE_OK);
    lists->bytes_max = lists->bytes_used / 4 * 5;
    rig_advance(&f->rig, 20);
    rig_close(&f->rig, 0, "job", 0);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    assert_int_equal(round_open(part)->number, 0);
    lists->bytes_max = 2 * lists->bytes_max;
    rig_advance(&f->rig, LONGER_GRACE_MS);
    assert_int_equal(round_open(part)->number, 1);
}

/* The reserve of the part has room for one round, and the share has none. */
static void keys_and_scalars_leave_the_reserve_to_the_round_that_their_push_opens(void **state)
{
    struct fixture *f = *state;
    struct budget *lists = &f->rig.core->overhead;
    use_token(f, "job");
    f->spec.rules.world_size = 1;
    assert_int_equal(create(f, "job", 1), CODE_OK);
    struct part *part = job_main_part(core_find_job(f->rig.core, "job"));
    const uint64_t keys = KEYS_MIN * KEY_BYTES;
    const uint64_t taken = part->reserved_bytes - part->used_bytes - round_new_bytes(part) - keys;
    lists->bytes_max = lists->bytes_used / 4 * 5;
    assert_true(part_charge(part, taken + 1));
    assert_code(push_final(f, 0), CODE_RESOURCE_EXHAUSTED);
    part_discharge(part, 1);
    struct push_offer offer = *offer_empty(0, 1, true);
    offer.scalars = &(struct scalar){"loss", 1};
    offer.n_scalars = 1;
    rig_push(&f->rig, 0, &offer, NULL);
    assert_code(rig_last(&f->rig), CODE_OK);
    assert_null(round_find(part, 0)->traces->workers[0].scalars);
    part_discharge(part, taken);
}

static void scalars_need_no_share_if_their_round_has_its_block(void **state)
{
    struct fixture *f = *state;
    struct budget *lists = &f->rig.core->overhead;
    use_token(f, "job");
    assert_int_equal(create(f, "job", 1), CODE_OK);
    struct part *part = job_main_part(core_find_job(f->rig.core, "job"));
    struct push_offer offer = *offer_empty(0, 0, false);
    offer.scalars = &(struct scalar){"loss", 1};
    offer.n_scalars = 1;
    rig_push(&f->rig, 0, &offer, NULL);
    const uint64_t taken = part->reserved_bytes - part->used_bytes;
    assert_true(part_charge(part, taken));
    lists->bytes_max = lists->bytes_used / 4 * 5;
    offer.worker = 1;
    rig_push(&f->rig, 1, &offer, NULL);
    part_discharge(part, taken);
    assert_code(rig_last(&f->rig), CODE_OK);
    assert_int_equal(round_open(part)->traces->workers[1].n_scalars, 1);
}

/* Pushes twice as many tensors as a job may have in the staging. Returns the last code. */
static enum code push_many_tensors(struct fixture *f)
{
    enum {
        TENSORS = 4096
    };
    static struct contribution list[TENSORS];
    static const float zeros[TENSORS][4];
    struct push_offer offer = *offer_w(0, 0, false);
    for (size_t i = 0; i < TENSORS; i++)
        list[i] = offer.contributions[0];
    offer.contributions = list;
    offer.n_contributions = TENSORS;
    offer.body_bytes = sizeof zeros;
    use_token(f, "job");
    assert_int_equal(create(f, "job", 1), CODE_OK);
    do {
        rig_forget(&f->rig);
        rig_push(&f->rig, 0, &offer, zeros);
    } while (rig_last(&f->rig)->error.code == CODE_OK &&
             ++offer.sequence < 2 * LIMIT_STAGED_TERMS / TENSORS);
    return rig_last(&f->rig)->error.code;
}

static void very_many_tensors_are_folded_early(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(push_many_tensors(f), CODE_OK);
    assert_true(stats(f).folds_early > 0);
}

static void very_many_tensors_that_cannot_be_folded_are_refused(void **state)
{
    struct fixture *f = *state;
    f->spec.rules.quorum = 1;
    assert_int_equal(push_many_tensors(f), CODE_RESOURCE_EXHAUSTED);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "tensors in the staging"));
}

static void a_token_can_end_a_round_that_takes_no_more_pushes(void **state)
{
    struct fixture *f = *state;
    uint64_t n = 0;
    use_token(f, "job");
    assert_int_equal(create(f, "job", 1), CODE_OK);
    do {
        rig_forget(&f->rig);
        rig_push(&f->rig, 0, offer_empty(0, n, false), NULL);
    } while (rig_last(&f->rig)->error.code == CODE_OK && ++n <= LIMIT_SHARED_KEYS);
    assert_int_equal(n, LIMIT_SHARED_KEYS);
    rig_push(&f->rig, 0, offer_empty(0, n, true), NULL);
    assert_code(rig_last(&f->rig), CODE_OK);
    assert_code(push_w(f, 1, 0, 1, false), CODE_RESOURCE_EXHAUSTED);
    f->rig.peers[1].scope.n = 0;
    assert_code(push_w(f, 1, 0, 1, false), CODE_OK);
}

#define TEST(f)      cmocka_unit_test_setup_teardown(f, setup_memory, teardown)
#define DISK_TEST(f) cmocka_unit_test_setup_teardown(f, setup_disk, teardown)
#define KEEP_TEST(f) cmocka_unit_test_setup_teardown(f, setup_store_in_memory, teardown)
#define FOLD_TEST(f) cmocka_unit_test_setup_teardown(f, setup_accumulators, teardown)
#define MANY_TEST(f) cmocka_unit_test_setup_teardown(f, setup_much_memory, teardown)

/* Else the large block would overfill the memory, and the next small one would wait instead. */
static void a_large_block_waits_until_the_kept_blocks_that_it_replaces_are_freed(void **state)
{
    const uint64_t mib = 1 << 20;
    struct trash trash = {.allowance = 0};
    struct core_config config = rig_config_of(128 * mib);
    struct rig rig;
    (void)state;
    list_init(&trash.ranges);
    config.memory_bytes = 128 * mib;
    config.trash = &trash;
    assert_true(rig_init(&rig, &config));
    pool_give(&rig.core->staging, pool_take(&rig.core->staging, 80 * mib), 80 * mib);
    assert_false(memory_has_pages(rig.core, 64 * mib));
    rig_advance(&rig, 1);
    assert_false(memory_has_pages(rig.core, 64 * mib));
    assert_true(memory_has_pages(rig.core, 8 * mib));
    for (; !list_empty(&trash.ranges); trash_end_piece(&trash))
        trash_free_piece(trash_begin_piece(&trash));
    assert_true(memory_has_pages(rig.core, 64 * mib));
    rig_free(&rig);
}

/* A core with 128 MiB, all of which lie in the trash. */
static void begin_with_full_trash(struct rig *rig, struct trash *trash)
{
    *trash = (struct trash){.bytes = 128 << 20};
    struct core_config config = rig_config_of(trash->bytes);
    config.memory_bytes = trash->bytes;
    config.trash = trash;
    assert_true(rig_init(rig, &config));
}

/* A token takes small blocks, and makes trash of them as fast as the trash is freed. */
static void small_blocks_of_another_token_do_not_overtake_a_large_one_for_ever(void **state)
{
    const uint64_t mib = 1 << 20;
    const struct job busy = {.name = "x1", .scope_bytes = 1}, good = {.name = "good"};
    struct trash trash;
    struct rig rig;
    (void)state;
    begin_with_full_trash(&rig, &trash);
    unsigned granted = 0;
    for (unsigned step = 0; step < 64; step++) {
        trash.bytes -= mib;
        assert_false(memory_claim_pages(rig.core, &busy, 100 * mib));
        while (memory_claim_pages(rig.core, &busy, mib))
            trash.bytes += mib;
        if (memory_claim_pages(rig.core, &good, 8 * mib)) {
            trash.bytes += 8 * mib;
            granted++;
        }
    }
    assert_in_range(granted, 3, 8);
    rig_free(&rig);
}

/* The small blocks of the other token would always leave an eighth free, but never half. */
static void a_block_of_half_the_memory_is_not_overtaken_for_ever(void **state)
{
    const uint64_t mib = 1 << 20;
    const struct job busy = {.name = "x1", .scope_bytes = 1}, good = {.name = "good"};
    struct trash trash;
    struct rig rig;
    (void)state;
    begin_with_full_trash(&rig, &trash);
    unsigned steps = 0, overtaken = 0;
    for (; steps < 1000 && !memory_claim_pages(rig.core, &good, 64 * mib); steps++) {
        rig_advance(&rig, 10);
        trash.bytes -= mib;
        for (; memory_claim_pages(rig.core, &busy, mib); overtaken++)
            trash.bytes += mib;
    }
    assert_in_range(steps, 64, 200);
    assert_true(overtaken > 0);
    rig_free(&rig);
}

/* Pushes until the small pushes of the token would count twice their limit, or until one is
 * refused. Each push counts as a page. Returns how many were accepted. */
static uint64_t push_many_small(struct fixture *f)
{
    struct core_config config = rig_config_of(8 * SMALL_TENSORS_MIN);
    config.memory_bytes = config.staging_bytes;
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &config));
    use_token(f, "job");
    assert_int_equal(create(f, "job", 1), CODE_OK);
    uint64_t n = 0;
    do
        rig_forget(&f->rig);
    while (push_w(f, 0, n, 1, false)->error.code == CODE_OK &&
           ++n < 2 * SMALL_TENSORS_MIN / HEAP_PAGE_BYTES);
    return n;
}

static void very_many_small_pushes_are_folded_early(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(push_many_small(f), 2 * SMALL_TENSORS_MIN / HEAP_PAGE_BYTES);
    assert_true(stats(f).folds_early > 0);
}

static void very_many_small_pushes_that_cannot_be_folded_are_refused(void **state)
{
    struct fixture *f = *state;
    struct push_offer other = *offer_w(0, 0, false);
    f->spec.rules.quorum = 1;
    assert_int_equal(push_many_small(f), SMALL_TENSORS_MIN / HEAP_PAGE_BYTES);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "pushes of less than 64 KiB"));
    other.job = "other";
    use_token(f, "other");
    assert_int_equal(create(f, "other", 1), CODE_OK);
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, &other, (float[4]){0});
    assert_code(rig_last(&f->rig), CODE_OK);
}

/* -- Finished jobs that are still in use -- */

/* The job "a" takes more than half of the memory, and peer 0 says that it has ended. */
static void finish_large_job(struct fixture *f)
{
    assert_int_equal(create(f, "a", 5), CODE_OK);
    assert_int_equal(push(f, "a", 0, true), CODE_OK);
    rig_end(&f->rig, 0, "a");
}

/* Can a token for "x" get a job that needs the memory of "a"? */
static bool token_gets_room(struct fixture *f)
{
    f->spec.job = "x";
    f->rig.peers[2].scope = (struct scope){"x", 2};
    rig_create(&f->rig, 2, &f->spec);
    return rig_last(&f->rig)->error.code == CODE_OK;
}

static void a_finished_job_ends_with_its_last_user(void **state)
{
    struct fixture *f = *state;
    finish_large_job(f);
    assert_false(token_gets_room(f));
    assert_true(exists(f, "a")); /* peer 1 pulls */
    rig_lose(&f->rig, 0);
    assert_false(token_gets_room(f));
    rig_lose(&f->rig, 1);
    assert_true(token_gets_room(f));
}

static void a_worker_uses_a_job_that_it_has_only_pushed_to(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "a", 5), CODE_OK);
    rig_lose(&f->rig, 0);
    assert_int_equal(push(f, "a", 0, true), CODE_OK);
    rig_end(&f->rig, 3, "a");
    assert_false(token_gets_room(f));
}

static void a_reader_and_a_user_of_another_job_keep_no_finished_job(void **state)
{
    struct fixture *f = *state;
    finish_large_job(f);
    f->rig.peers[1].reads_only = true;
    assert_true(exists(f, "a"));
    assert_int_equal(create(f, "b", 1), CODE_OK);
    f->spec.rules.retain_rounds = 5;
    assert_true(token_gets_room(f));
}

static void a_new_job_of_the_same_name_has_no_earlier_users(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "a", 1), CODE_OK);
    assert_true(exists(f, "a"));
    rig_delete(&f->rig, 0, "a");
    finish_large_job(f);
    rig_lose(&f->rig, 1);
    assert_false(token_gets_room(f));
    rig_lose(&f->rig, 0);
    assert_true(token_gets_room(f));
}

static void a_token_gets_the_share_of_its_own_finished_job(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x1", 3), CODE_OK);
    assert_int_equal(push(f, "x1", 0, true), CODE_OK);
    assert_true(exists(f, "x1"));
    assert_int_equal(create(f, "x2", 3), CODE_RESOURCE_EXHAUSTED);
    rig_end(&f->rig, 0, "x1");
    assert_int_equal(create(f, "x2", 3), CODE_OK);
}

static void assert_pushes_get_memory_of_finished_job(struct fixture *f)
{
    assert_int_equal(create(f, "x1", 3), CODE_OK);
    assert_int_equal(push(f, "x1", 0, true), CODE_OK);
    assert_true(exists(f, "x1"));
    rig_end(&f->rig, 0, "x1");
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = 1;
    assert_int_equal(create(f, "x2", 1), CODE_OK);
    assert_true(count_accepted(f, "x2") >= 6);
    assert_false(exists(f, "x1"));
}

static void a_push_gets_the_memory_of_a_finished_job(void **state)
{
    assert_pushes_get_memory_of_finished_job(*state);
}

static void a_push_gets_the_share_of_its_tokens_finished_job(void **state)
{
    use_token(*state, "x");
    assert_pushes_get_memory_of_finished_job(*state);
}

static void a_client_without_a_share_does_not_end_the_finished_job_of_a_token(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x", 1), CODE_OK);
    assert_true(exists(f, "x"));
    rig_end(&f->rig, 0, "x");
    use_token(f, "");
    assert_int_equal(create(f, "large", 100), CODE_RESOURCE_EXHAUSTED);
    assert_int_equal(core_find_job(f->rig.core, "x")->ended_ms, 0);
}

static void finished_jobs_without_a_token_give_their_lists_back(void **state)
{
    struct fixture *f = *state;
    f->spec.rules.world_size = 512;
    f->spec.rules.retain_rounds = 1;
    rig_create(&f->rig, 0, &f->spec);
    f->rig.core->overhead.bytes_max = 10 * f->rig.core->reserved_list_bytes;
    for (char name[] = "a"; name[0] < 'a' + RIG_PEERS; name[0]++) {
        f->spec.job = name;
        rig_create(&f->rig, name[0] - 'a', &f->spec);
        assert_code(rig_last(&f->rig), CODE_OK);
        rig_end(&f->rig, 0, name);
    }
}

static void the_lists_of_a_token_do_not_end_a_finished_job_without_a_token(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(create(f, "a", 1), CODE_OK);
    assert_true(exists(f, "a"));
    rig_end(&f->rig, 0, "a");
    use_token(f, "x");
    f->spec.rules.world_size = 4096;
    assert_int_equal(create(f, "x", 1), CODE_OK);
    f->rig.core->overhead.bytes_max = f->rig.core->reserved_list_bytes / 2 * 3;
    use_token(f, "");
    f->spec.rules.world_size = 1;
    assert_int_equal(create(f, "b", 1), CODE_OK);
    assert_int_equal(core_find_job(f->rig.core, "a")->ended_ms, 0);
}

static void a_finished_job_gives_its_memory_before_an_expendable_part_does(void **state)
{
    struct fixture *f = *state;
    finish_large_job(f);
    assert_true(exists(f, "a"));
    f->spec.expendable = true;
    assert_int_equal(create(f, "state", 2), CODE_OK);
    assert_int_equal(push(f, "state", 0, true), CODE_OK);
    f->spec.expendable = false;
    assert_int_equal(create(f, "b", 2), CODE_OK);
    assert_int_equal(push(f, "b", 0, true), CODE_OK);
    assert_non_null(core_find_job(f->rig.core, "state"));
    assert_null(core_find_job(f->rig.core, "a"));
}

/* A training deletes the state that it has sent to a new worker, and pushes at once. */
static void push_after_a_reply_keeps_a_deleted_part(struct fixture *f, bool reads_only)
{
    static const uint64_t large[] = {7 * ELEMENTS}, tiny[] = {1};
    static const float values[7 * ELEMENTS];
    const struct contribution c = {.node = W, .dtype = DTYPE_F32, .shape = large, .ndim = 1};
    const struct contribution state = {.node = W, .dtype = DTYPE_F32, .shape = tiny, .ndim = 1};
    struct push_offer offer = offer_of("x", 0, true);
    use_token(f, "x");
    assert_int_equal(create(f, "x", 2), CODE_OK);
    f->spec.helper = f->spec.expendable = true;
    f->spec.name = "state";
    f->nodes[W].shape = tiny;
    assert_int_equal(create(f, "x", 1), CODE_OK);
    offer.part = "state";
    offer.contributions = &state;
    offer.body_bytes = sizeof(float);
    rig_push(&f->rig, 0, &offer, values);
    f->spec.name = offer.part = "sent";
    f->spec.expendable = false;
    f->nodes[W].shape = large;
    assert_int_equal(create(f, "x", 1), CODE_OK);
    offer.contributions = &c;
    offer.body_bytes = sizeof values;
    f->rig.core->config.memory_bytes *= 2; /* room for the body */
    rig_push(&f->rig, 0, &offer, values);
    assert_code(rig_last(&f->rig), CODE_OK);
    f->rig.core->config.memory_bytes /= 2;
    f->rig.hold_bodies = true;
    f->rig.peers[1].reads_only = reads_only;
    rig_pull(&f->rig, 1, &(struct pull_offer){.job = "x", .part = "sent", .has_round = true});
    rig_step(
        &f->rig,
        (struct event){.kind = EVENT_DELETE_JOB, .peer = f->rig.peers, .job = "x", .part = "sent"});
    share_give_up(core_find_job(f->rig.core, "x"));
    rig_forget(&f->rig);
    offer = offer_of("x", 0, true);
    rig_offer(&f->rig, 0, &offer);
}

static void a_push_waits_until_a_reader_of_a_deleted_part_is_cut_off(void **state)
{
    struct fixture *f = *state;
    push_after_a_reply_keeps_a_deleted_part(f, true);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_WAITING);
    assert_true(pull_is_overdue(f->rig.viewed[0]));
    rig_end_view(&f->rig, 0, EVENT_SENT);
    assert_int_equal(f->rig.peers[0].intake.state, INTAKE_GRANTED);
    assert_non_null(parts_find(f->rig.core, "x", "state"));
}

/* Nobody cuts that reply off. */
static void a_push_does_not_wait_for_a_worker_that_reads_a_deleted_part(void **state)
{
    struct fixture *f = *state;
    push_after_a_reply_keeps_a_deleted_part(f, false);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
}

/* -- A limit for each token -- */

static void with_a_limit_the_last_token_gets_as_much_as_the_first(void **state)
{
    struct fixture *f = *state;
    f->rig.core->config.token_percent = 35;
    create_with_quorum(f, "x");
    const int first = count_accepted(f, "x");
    assert_in_range(first, 2, 3); /* with the sums, a third of the memory */
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "--token-share"));
    create_with_quorum(f, "y");
    assert_int_equal(count_accepted(f, "y"), first);
}

static void the_limit_of_a_token_holds_for_waiting_pulls(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x", 1), CODE_OK);
    f->rig.core->config.token_percent = 1;
    f->rig.core->overhead.bytes_max = MEMORY;
    for (rig_forget(&f->rig); f->rig.n_replies == 0;)
        rig_pull(&f->rig, 0, &(struct pull_offer){.job = "x", .wait_ms = 1000});
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    assert_in_range(core_find_job(f->rig.core, "x")->pull_bytes, 1, MEMORY / 100);
}

static void the_limit_of_a_token_holds_for_the_disk(void **state)
{
    struct fixture *f = *state;
    f->rig.core->config.token_percent = 25;
    use_token(f, "x");
    assert_int_equal(create(f, "x", 1), CODE_OK);
    assert_int_equal(count_accepted(f, "x"), 4); /* of 16 */
}

/* -- A token for x1 beside one for x* -- */

/* Else the jobs that one token has made for others would share their accumulators and turns. */
static void a_narrow_token_becomes_the_owner_of_a_job_that_a_wider_one_has_made(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    assert_int_equal(create(f, "x1", 1), CODE_OK);
    use_token(f, "x1");
    assert_int_equal(push(f, "x1", 0, true), CODE_OK);
    assert_int_equal(job_scope(core_find_job(f->rig.core, "x1")).n, 2);
}

static void fill_share_with_parts(struct fixture *f, const char *job)
{
    char name[16];
    f->spec.name = name;
    f->spec.rules.world_size = 128;
    f->rig.core->overhead.bytes_max = MEMORY;
    int n = 0;
    do {
        snprintf(name, sizeof name, "p%d", n++);
        rig_forget(&f->rig);
    } while (create(f, job, 1) == CODE_OK);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "their share is"));
    f->spec.name = "";
}

static void a_narrow_token_cannot_use_up_the_share_of_a_wider_one(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x1");
    fill_share_with_parts(f, "x1");
    use_token(f, "x");
    assert_int_equal(create(f, "x2", 1), CODE_OK);
}

/* Else the wider token would get a new share each time. */
static void a_job_stays_in_the_share_of_the_widest_token_that_has_changed_it(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x");
    fill_share_with_parts(f, "x1");
    use_token(f, "x1");
    assert_int_equal(create(f, "x1", 1), CODE_RESOURCE_EXHAUSTED);
    use_token(f, "x");
    assert_int_equal(create(f, "x2", 1), CODE_RESOURCE_EXHAUSTED);
}

static void one_part_makes_a_token_the_owner_of_the_job(void **state)
{
    struct fixture *f = *state;
    use_token(f, "x1");
    assert_int_equal(create(f, "x1", 3), CODE_OK);
    assert_int_equal(core_find_job(f->rig.core, "x1")->scope_bytes, 2);
}

/* Returns how many pulls can wait on new connections with a token for this prefix. */
static uint64_t fill_pulls(struct fixture *f, const char *prefix, const char *job, int first_peer)
{
    const struct pull_offer ask = {.job = job, .has_round = true, .wait_ms = 1000};
    const uint64_t before = stats(f).pulls_waiting;
    use_token(f, prefix);
    for (int i = 0; i < 3 * LIMIT_WAITING_PULLS; i++) {
        rig_forget(&f->rig);
        rig_pull(&f->rig, first_peer + i % 3, &ask);
    }
    return stats(f).pulls_waiting - before;
}

static void pulls_of_a_narrow_token_count_only_for_pulls_from_such_jobs(void **state)
{
    struct fixture *f = *state;
    static const char *const jobs[] = {"x1", "x2", "x"};
    for (size_t i = 0; i < 3; i++) {
        use_token(f, jobs[i]);
        assert_int_equal(create(f, jobs[i], 1), CODE_OK);
    }
    f->rig.core->overhead.bytes_max = MEMORY;
    const uint64_t narrow = fill_pulls(f, "x1", "x1", 1);
    assert_true(fill_pulls(f, "x", "x2", 4) < narrow / 4);
    assert_true(fill_pulls(f, "x", "x", 7) > narrow / 3);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(pushes_may_use_what_the_sums_leave),
        TEST(unused_staging_goes_back_to_the_system_without_a_request),
        TEST(a_refusal_says_what_is_needed_and_what_is_left),
        TEST(a_job_that_has_ended_gives_its_memory_to_the_next_one),
        TEST(a_finished_job_ends_with_its_last_user),
        TEST(a_worker_uses_a_job_that_it_has_only_pushed_to),
        TEST(a_reader_and_a_user_of_another_job_keep_no_finished_job),
        TEST(a_new_job_of_the_same_name_has_no_earlier_users),
        TEST(a_token_gets_the_share_of_its_own_finished_job),
        TEST(a_push_gets_the_memory_of_a_finished_job),
        TEST(a_push_gets_the_share_of_its_tokens_finished_job),
        TEST(a_client_without_a_share_does_not_end_the_finished_job_of_a_token),
        TEST(finished_jobs_without_a_token_give_their_lists_back),
        TEST(the_lists_of_a_token_do_not_end_a_finished_job_without_a_token),
        TEST(a_finished_job_gives_its_memory_before_an_expendable_part_does),
        TEST(a_narrow_token_becomes_the_owner_of_a_job_that_a_wider_one_has_made),
        TEST(a_push_waits_until_a_reader_of_a_deleted_part_is_cut_off),
        TEST(a_push_does_not_wait_for_a_worker_that_reads_a_deleted_part),
        TEST(with_a_limit_the_last_token_gets_as_much_as_the_first),
        TEST(the_limit_of_a_token_holds_for_waiting_pulls),
        TEST(a_narrow_token_cannot_use_up_the_share_of_a_wider_one),
        TEST(a_job_stays_in_the_share_of_the_widest_token_that_has_changed_it),
        TEST(one_part_makes_a_token_the_owner_of_the_job),
        TEST(pulls_of_a_narrow_token_count_only_for_pulls_from_such_jobs),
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
        DISK_TEST(the_limit_of_a_token_holds_for_the_disk),
        DISK_TEST(a_job_keeps_the_room_on_the_disk_that_it_has_needed),
        DISK_TEST(empty_jobs_that_have_ended_do_not_let_a_token_fill_the_disk),
        DISK_TEST(ended_jobs_give_their_room_on_the_disk),
        TEST(an_ended_job_goes_on_only_within_the_share),
        TEST(sums_of_a_deleted_job_count_while_a_reply_reads_them),
        TEST(a_token_gets_the_memory_only_of_its_own_expendable_parts),
        TEST(a_token_deletes_its_expendable_part_while_others_are_busy),
        TEST(a_job_without_a_token_deletes_its_expendable_part_while_others_are_busy),
        TEST(an_expendable_push_beyond_its_share_does_not_wait_for_others),
        TEST(ended_jobs_of_a_token_leave_room_for_the_nodes_of_a_new_job),
        cmocka_unit_test(a_large_block_waits_until_the_kept_blocks_that_it_replaces_are_freed),
        cmocka_unit_test(small_blocks_of_another_token_do_not_overtake_a_large_one_for_ever),
        cmocka_unit_test(a_block_of_half_the_memory_is_not_overtaken_for_ever),
        TEST(pushes_of_ended_jobs_do_not_reduce_a_share),
        TEST(pushes_beyond_a_share_wait_and_delay_no_other_token),
        TEST(sums_are_reserved_when_the_staging_of_the_token_has_room),
        TEST(a_job_keeps_the_staging_that_it_has_needed),
        TEST(a_job_without_a_share_keeps_the_staging_that_its_rounds_need),
        KEEP_TEST(a_job_keeps_its_staging_after_a_restart),
        KEEP_TEST(a_job_without_a_share_keeps_its_staging_after_a_restart),
        KEEP_TEST(all_jobs_of_a_token_keep_their_staging_after_a_restart),
        KEEP_TEST(memory_that_jobs_have_passed_on_is_kept_once_after_a_restart),
        KEEP_TEST(memory_that_a_token_has_given_up_stays_with_others_after_a_restart),
        KEEP_TEST(rounds_that_end_together_do_not_each_look_at_all_jobs),
        KEEP_TEST(a_token_keeps_at_most_three_quarters_of_a_smaller_memory),
        TEST(a_job_keeps_the_room_for_sums_that_it_has_needed),
        TEST(a_job_that_has_ended_keeps_no_staging),
        TEST(a_job_without_workers_keeps_its_staging_only_for_a_while),
        TEST(a_job_keeps_its_staging_while_a_worker_is_connected),
        TEST(the_jobs_of_a_token_keep_only_one_share_together),
        TEST(an_ended_job_gets_nothing_that_another_job_keeps),
        TEST(unread_sums_take_no_staging_that_a_job_has_needed),
        TEST(unread_sums_count_with_their_list_of_nodes),
        TEST(closing_a_round_makes_a_token_the_owner_of_the_job),
        TEST(without_tokens_no_round_waits_for_what_other_jobs_keep),
        TEST(a_push_beyond_its_share_drops_no_interrupted_push_of_another_token),
        TEST(a_step_checks_the_share_of_each_token_once),
        TEST(among_many_parts_pushes_beyond_a_share_are_refused_in_several_steps),
        TEST(among_many_parts_interrupted_pushes_are_dropped_in_several_steps),
        TEST(among_many_parts_a_job_that_frees_staging_goes_on_at_once),
        TEST(a_job_cannot_use_the_room_of_a_deleted_part_while_its_sums_are_read),
        TEST(sums_of_a_deleted_job_count_besides_what_others_have_reserved),
        TEST(pushes_that_arrive_together_get_keys_only_within_the_share),
        TEST(waiting_pulls_of_a_token_leave_half_of_the_room_for_new_jobs),
        FOLD_TEST(unread_sums_leave_half_of_what_no_job_keeps),
        TEST(the_share_is_not_checked_for_a_push_that_cannot_overtake),
        FOLD_TEST(a_token_gets_two_thirds_of_the_accumulators),
        FOLD_TEST(a_job_keeps_the_accumulators_that_it_has_needed),
        FOLD_TEST(a_job_gets_the_accumulators_that_another_job_of_its_token_does_not_use),
        MANY_TEST(a_token_has_a_share_of_the_parts),
        MANY_TEST(the_closing_rounds_of_a_token_leave_parts_to_others),
        MANY_TEST(deleted_parts_count_for_a_token_while_replies_keep_them),
        MANY_TEST(a_token_has_a_share_of_the_rounds_that_are_closing),
        MANY_TEST(closing_rounds_count_in_the_share_of_the_lists),
        MANY_TEST(a_part_of_a_token_has_few_rounds_that_are_closing),
        MANY_TEST(a_round_beyond_the_reserve_of_its_part_counts_in_the_share),
        MANY_TEST(keys_and_scalars_leave_the_reserve_to_the_round_that_their_push_opens),
        MANY_TEST(scalars_need_no_share_if_their_round_has_its_block),
        MANY_TEST(a_token_can_end_a_round_that_takes_no_more_pushes),
        MANY_TEST(very_many_tensors_are_folded_early),
        MANY_TEST(very_many_tensors_that_cannot_be_folded_are_refused),
        MANY_TEST(very_many_small_pushes_are_folded_early),
        MANY_TEST(very_many_small_pushes_that_cannot_be_folded_are_refused),
    };
    return cmocka_run_group_tests_name("core: memory", tests, NULL, NULL);
}
