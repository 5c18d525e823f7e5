/* The steps of one token do not look at all that another token keeps waiting. */
#include <stdio.h>

#include "core/state.h"
#include "fixture.h"

enum {
    PARTS = 600,
    HOLDERS = 100,
    ELEMENTS = 1 << 20,
    MEMORY = 256 << 20,
    GOOD_PUSHES = 20
};

static const uint64_t shape[] = {ELEMENTS};
static struct peer peers[HOLDERS + PARTS];
static unsigned looks; /* at a waiting push, at a round without memory, or at all parts */

bool __real_pool_lacks_block(const struct pool *pool, uint64_t bytes);
bool __wrap_pool_lacks_block(const struct pool *pool, uint64_t bytes);
uint64_t __real_memory_for_pushes(const struct core *core);
uint64_t __wrap_memory_for_pushes(const struct core *core);
bool __real_schedule_early(struct core *core, struct update *update, const struct scope *over);
bool __wrap_schedule_early(struct core *core, struct update *update, const struct scope *over);
struct results *__real_results_new(struct core *core, struct part *part);
struct results *__wrap_results_new(struct core *core, struct part *part);

bool __wrap_pool_lacks_block(const struct pool *pool, uint64_t bytes)
{
    looks++;
    return __real_pool_lacks_block(pool, bytes);
}

uint64_t __wrap_memory_for_pushes(const struct core *core)
{
    looks++;
    return __real_memory_for_pushes(core);
}

bool __wrap_schedule_early(struct core *core, struct update *update, const struct scope *over)
{
    looks += PARTS;
    return __real_schedule_early(core, update, over);
}

struct results *__wrap_results_new(struct core *core, struct part *part)
{
    looks++;
    return __real_results_new(core, part);
}

static void create(struct fixture *f, const char *job, const char *part)
{
    f->spec.job = job;
    f->spec.name = part;
    rig_forget(&f->rig);
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_OK);
}

/* Valid until the next call. */
static const char *part_name(int i)
{
    static char name[16];
    snprintf(name, sizeof name, "%d", i);
    return name;
}

/* The job "x" has many parts. The jobs "job" and "root" have one. */
static int setup_parts(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    struct core_config config = rig_config_of(MEMORY);
    config.memory_bytes = MEMORY;
    rig_free(&f->rig);
    if (!rig_init(&f->rig, &config))
        return -1;
    f->nodes[FROZEN].shape = shape;
    f->spec.rules.world_size = 1;
    create(f, "job", "");
    create(f, "root", "");
    for (int i = 0; i < PARTS; i++)
        create(f, "x", part_name(i));
    for (int p = 0; p < HOLDERS + PARTS; p++)
        peer_init(&peers[p]);
    f->rig.peers[0].scope = (struct scope){"job", sizeof "job"};
    return 0;
}

/* Only "x" is used with a share. The body never arrives. */
static void offer_large(struct fixture *f, int p, const char *job, const char *part)
{
    struct push_offer offer = *offer_w(0, (uint64_t)p, false);
    const struct contribution both[] = {
        *offer.contributions, {.node = FROZEN, .dtype = DTYPE_F32, .shape = shape, .ndim = 1}};
    offer.job = job;
    offer.part = part;
    offer.contributions = both;
    offer.n_contributions = 2;
    offer.body_bytes += ELEMENTS * sizeof(float);
    peers[p].scope = (struct scope){job, job[0] == 'x'};
    rig_step(&f->rig, (struct event){.kind = EVENT_PUSH, .peer = &peers[p], .offer = &offer});
}

static void offer_to_all_parts(struct fixture *f)
{
    for (int i = 0; i < PARTS; i++)
        offer_large(f, HOLDERS + i, "x", part_name(i));
    assert_true(f->rig.core->stats.pushes_waiting > PARTS - HOLDERS);
}

static void assert_small_pushes_are_cheap(struct fixture *f)
{
    rig_advance(&f->rig, OVER_SHARE_MS);
    looks = 0;
    for (uint64_t i = 0; i < GOOD_PUSHES; i++)
        assert_code(push_w(f, 0, i, 1, false), CODE_OK);
    assert_in_range(looks, 0, PARTS / 2);
}

/* Each push that has its staging is lost. Only the ticks that the core asks for are sent. */
static void assert_all_get_staging(struct fixture *f)
{
    const struct core_stats *stats = &f->rig.core->stats;
    const uint64_t pushes = stats->pushes_waiting + stats->bodies_receiving;
    for (uint64_t lost = 0; lost < pushes;) {
        if (stats->bodies_receiving == 0) {
            assert_true(f->rig.wake_at_ms <= f->rig.now_ms + OVER_SHARE_MS);
            rig_advance(&f->rig, f->rig.wake_at_ms - f->rig.now_ms);
        }
        for (int p = 0; p < HOLDERS + PARTS; p++) {
            if (peers[p].intake.state != INTAKE_GRANTED)
                continue;
            rig_step(&f->rig, (struct event){.kind = EVENT_PEER_LOST, .peer = &peers[p]});
            lost++;
        }
    }
}

static void pushes_that_wait_for_their_share_cost_others_nothing(void **state)
{
    struct fixture *f = *state;
    offer_to_all_parts(f);
    assert_small_pushes_are_cheap(f);
    assert_all_get_staging(f);
}

static void pushes_that_wait_for_a_full_staging_cost_others_nothing(void **state)
{
    struct fixture *f = *state;
    for (int p = 0; p < HOLDERS; p++)
        offer_large(f, p, "root", "");
    offer_to_all_parts(f);
    assert_small_pushes_are_cheap(f);
    assert_all_get_staging(f);
}

static void pushes_that_wait_for_pages_cost_others_nothing(void **state)
{
    struct fixture *f = *state;
    static struct trash trash = {.bytes = MEMORY};
    f->rig.core->config.trash = &trash;
    offer_to_all_parts(f);
    assert_small_pushes_are_cheap(f);
    trash.bytes = 0;
    assert_all_get_staging(f);
}

static void rounds_that_wait_for_memory_cost_others_nothing(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = *offer_w(0, 0, true);
    offer.job = "x";
    f->rig.core->results.max = 0;
    for (int i = 0; i < PARTS; i++) {
        offer.part = part_name(i);
        rig_forget(&f->rig);
        rig_push(&f->rig, 1, &offer, (float[4]){0});
    }
    assert_small_pushes_are_cheap(f);
    assert_int_equal(f->rig.rounds_closed, 0);
    assert_true(core_readers_hurry(f->rig.core));
    f->rig.core->results.max = MEMORY;
    assert_true(f->rig.wake_at_ms <= f->rig.now_ms + RETRY_MS);
    rig_advance(&f->rig, f->rig.wake_at_ms - f->rig.now_ms);
    assert_int_equal(f->rig.rounds_closed, PARTS);
}

static void many_rounds_behind_a_fold_close_in_several_steps(void **state)
{
    struct fixture *f = *state;
    f->rig.peers[0].scope.n = 0; /* a token for some jobs can have only 256 closing rounds */
    f->rig.hold_folds = true;
    push_w(f, 0, 0, 1, false);
    for (uint64_t round = 0; round < PARTS; round++) {
        rig_forget(&f->rig);
        rig_close(&f->rig, 0, "job", round);
    }
    rig_run_folds(&f->rig);
    const uint64_t closed = f->rig.rounds_closed;
    assert_in_range(closed, 2, 100);
    rig_close(&f->rig, 1, "root", 0); /* it does not wait for them, and closes none of them */
    assert_int_equal(f->rig.rounds_closed, closed + 1);
    for (uint64_t before; (before = f->rig.rounds_closed) < PARTS + 1;) {
        assert_int_equal(f->rig.wake_at_ms, f->rig.now_ms + 1);
        rig_advance(&f->rig, 1);
        assert_in_range(f->rig.rounds_closed - before, 1, 100);
    }
}

static void many_graces_end_in_several_steps(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = *offer_empty(0, 0, true);
    f->spec.rules = rig_rules(2);
    f->spec.rules.quorum = 1;
    f->spec.rules.grace_ms = 100;
    offer.job = "y";
    for (int i = 0; i < PARTS; i++) {
        create(f, "y", offer.part = part_name(i));
        rig_push(&f->rig, 1, &offer, NULL);
    }
    f->spec.rules.grace_ms = 101;
    create(f, "z", offer.part = "");
    offer.job = "z";
    rig_push(&f->rig, 1, &offer, NULL);
    rig_advance(&f->rig, 100);
    assert_in_range(f->rig.rounds_closed, 1, 100);
    rig_advance(&f->rig, 1);
    rig_advance(&f->rig, 1);
    assert_non_null(round_newest_closed(parts_find(f->rig.core, "z", NULL)));
    assert_in_range(f->rig.rounds_closed, 1, PARTS / 2);
    for (int ms = 0; ms < 20; ms++)
        rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.rounds_closed, PARTS + 1);
}

/* The grace of the other job ends last, in the same step. */
static void many_graces_of_one_owner_do_not_prolong_that_of_another(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = *offer_empty(0, 0, true);
    f->spec.rules = rig_rules(2);
    f->spec.rules.quorum = 1;
    for (int i = 0; i <= PARTS; i++) {
        f->spec.rules.grace_ms = i < PARTS ? 100 : 101;
        create(f, offer.job = i < PARTS ? "y" : "z", offer.part = i < PARTS ? part_name(i) : "");
        rig_push(&f->rig, 1, &offer, NULL);
    }
    rig_advance(&f->rig, 101);
    assert_non_null(round_newest_closed(parts_find(f->rig.core, "z", NULL)));
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_parts, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(pushes_that_wait_for_their_share_cost_others_nothing),
        TEST(pushes_that_wait_for_a_full_staging_cost_others_nothing),
        TEST(pushes_that_wait_for_pages_cost_others_nothing),
        TEST(rounds_that_wait_for_memory_cost_others_nothing),
        TEST(many_rounds_behind_a_fold_close_in_several_steps),
        TEST(many_graces_end_in_several_steps),
        TEST(many_graces_of_one_owner_do_not_prolong_that_of_another),
    };
    return cmocka_run_group_tests_name("core: waiting", tests, NULL, NULL);
}
