/* Tests claim.c. */
/* An elastic job on a server whose disk has no room for a checkpoint. */
#include "core/elastic/elastic_job.h"
#include "fixture.h"

enum {
    SAVER = 0,
    WAITER = 1,
    LONG_MS = 60'000
};

static bool has_no_room([[maybe_unused]] struct store *store, [[maybe_unused]] uint64_t bytes)
{
    return false;
}

static void begin_job(struct rig *rig)
{
    const struct part_spec spec = {.job = "job",
                                   .name = CHECKPOINT_PART,
                                   .is_elastic = true,
                                   .internal = true,
                                   .run = 1, /* has begun elsewhere, so it needs no first state */
                                   .rules = rig_rules(1),
                                   .has_elastic_spec = true,
                                   .elastic_spec = {.microbatches = 2, .settings = ""}};
    struct core_config config = rig_config();
    config.records = true;
    assert_true(rig_init(rig, &config));
    rig_create(rig, SAVER, &spec);
    assert_code(rig_last(rig), CODE_OK);
}

static void claim(struct rig *rig, int peer, enum want want)
{
    const struct claim_offer offer = {.job = "job",
                                      .name = "worker",
                                      .want = (int)want,
                                      .state = {.is_known = true, .hash = 1},
                                      .times = {.presence_ms = LONG_MS, .wait_ms = LONG_MS}};
    rig_forget(rig);
    rig_step(rig, (struct event){.kind = EVENT_CLAIM,
                                 .peer = &rig->peers[peer],
                                 .request_id = ++rig->next_id,
                                 .claim = &offer});
}

/* Otherwise it would wait forever, and never try a different server. */
static void a_worker_that_waits_for_the_result_gets_the_refusal([[maybe_unused]] void **state)
{
    static struct rig rig;
    const struct blob_name blob = {.hash = 7, .bytes = 4};
    const struct save_offer save = {.job = "job", .hash = 1, .blobs = &blob, .n_blobs = 1};
    begin_job(&rig);
    claim(&rig, SAVER, WANT_STEP);
    claim(&rig, SAVER, WANT_RESULT);
    assert_code(rig_last(&rig), CODE_OK);
    claim(&rig, WAITER, WANT_RESULT);
    assert_int_equal(rig.n_replies, 0);

    rig.has_room = has_no_room;
    rig_step(&rig, (struct event){.kind = EVENT_SAVE, .peer = &rig.peers[SAVER], .save = &save});
    assert_code(rig_last(&rig), CODE_UNAVAILABLE);
    claim(&rig, WAITER, WANT_RESULT); /* a worker renews its claim while it waits */
    assert_code(rig_last(&rig), CODE_RESOURCE_EXHAUSTED);
    assert_ptr_equal(rig_last(&rig)->peer, &rig.peers[WAITER]);
    assert_non_null(strstr(rig_last(&rig)->error.message, "no room for the checkpoint"));
    rig_free(&rig);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_worker_that_waits_for_the_result_gets_the_refusal),
    };
    return cmocka_run_group_tests_name("full_disk", tests, NULL, NULL);
}
