/* Tests restore.c, recording.c. */
/* A core that is killed, and a new one that continues from its records. */
#include <stdlib.h>

#include "core/restore.h"
#include "core/rounds/part.h"
#include "fixture.h"

/* The linker redirects these calls of the core and of the record store to this file. */
void *__wrap_malloc(size_t size);
void *__real_malloc(size_t size);
void *__wrap_calloc(size_t n, size_t size);
void *__real_calloc(size_t n, size_t size);
void *__wrap_realloc(void *old, size_t size);
void *__real_realloc(void *old, size_t size);
enum code __wrap_core_restore(struct core *core, const struct record *record, uint64_t now_ms,
                              struct error *error);
enum code __real_core_restore(struct core *core, const struct record *record, uint64_t now_ms,
                              struct error *error);

static unsigned failing_call; /* the allocation that fails, counted from now; 0: none */
static bool memory_is_scarce;
static unsigned refusals[RECORD_SUMS + 1]; /* by kind of record */

static bool allocation_fails(void)
{
    return failing_call > 0 && --failing_call == 0;
}

void *__wrap_malloc(size_t size)
{
    return allocation_fails() ? NULL : __real_malloc(size);
}

void *__wrap_calloc(size_t n, size_t size)
{
    return allocation_fails() ? NULL : __real_calloc(n, size);
}

void *__wrap_realloc(void *old, size_t size)
{
    return allocation_fails() ? NULL : __real_realloc(old, size);
}

/* While memory is scarce, one more allocation succeeds in each attempt to restore the record. */
enum code __wrap_core_restore(struct core *core, const struct record *record, uint64_t now_ms,
                              struct error *error)
{
    for (unsigned call = 1; memory_is_scarce; call++) {
        failing_call = call;
        enum code code = __real_core_restore(core, record, now_ms, error);
        failing_call = 0;
        if (code == CODE_OK)
            return code;
        assert_int_equal(code, CODE_RESOURCE_EXHAUSTED);
        assert_non_null(strstr(error->message, "cannot restore job 1, round "));
        assert_non_null(strstr(error->message, "memory is exhausted"));
        refusals[record->kind]++;
    }
    return __real_core_restore(core, record, now_ms, error);
}

static struct core_config config;

static int setup_with_store(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    rig_free(&f->rig);
    config = rig_config();
    config.records = true;
    return rig_init(&f->rig, &config) ? 0 : -1;
}

static int setup_recorded(void **state)
{
    if (setup_with_store(state) != 0)
        return -1;
    struct fixture *f = *state;
    rig_create(&f->rig, 0, &f->spec);
    return 0;
}

static void restart(struct fixture *f)
{
    rig_restart(&f->rig, &config);
}

static void accepted_pushes_count_after_a_restart(void **state)
{
    struct fixture *f = *state;
    push_w(f, 0, 1, 1, false);
    restart(f);
    assert_int_equal(push_w(f, 0, 1, 1, false)->verdict, VERDICT_DUPLICATE);
    push_w(f, 0, 2, 2, true);
    push_w(f, 1, 1, 4, false);
    restart(f);
    push_final(f, 1);
    struct rig_reply *r = pull_round(f, 0);
    assert_exactly(sum_w(r), 7);
    assert_int_equal(r->contributions[W], 3);
}

static void a_round_that_was_closing_is_folded_again(void **state)
{
    struct fixture *f = *state;
    f->rig.hold_folds = true;
    push_w(f, 0, 1, 1, true);
    push_w(f, 1, 1, 2, true);
    push_w(f, 0, 1, 10, false);
    assert_int_equal(f->rig.rounds_closed, 0);
    restart(f);
    assert_int_equal(f->rig.rounds_closed, 1);
    assert_exactly(sum_w(pull_round(f, 0)), 3);
    push_final(f, 0);
    push_final(f, 1);
    assert_exactly(sum_w(pull_round(f, 1)), 10);
}

/* Otherwise the stored states of a training would need twice their memory after a restart. */
static void an_internal_part_with_one_round_reserves_no_more_after_a_restart(void **state)
{
    struct fixture *f = *state;
    f->spec.internal = true;
    rig_create(&f->rig, 0, &f->spec);
    push_w(f, 0, 1, 1, true);
    push_w(f, 1, 1, 1, true);
    const uint64_t before = core_find_job(f->rig.core, "job")->reserved_bytes;
    restart(f);
    assert_int_equal(core_find_job(f->rig.core, "job")->reserved_bytes, before);
}

static void a_retained_round_keeps_its_sums_and_keys(void **state)
{
    struct fixture *f = *state;
    push_w(f, 0, 1, 1, true);
    push_w(f, 1, 1, 2, true);
    restart(f);
    restart(f);
    struct rig_reply *r = pull_round(f, 0);
    assert_exactly(sum_w(r), 3);
    assert_int_equal(r->contributions[B], 0);
    struct push_offer again = *offer_w(1, 1, true);
    again.has_round = true;
    rig_push(&f->rig, 1, &again, (const float[]){2, 2, 2, 2});
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
    rig_push(&f->rig, 1, &again, (const float[]){2, 2, 3, 2});
    assert_code(rig_last(&f->rig), CODE_CONFLICT);
    for (uint64_t round = 1; round <= 2; round++)
        rig_close(&f->rig, 0, "job", round);
    restart(f);
    assert_code(pull_round(f, 0), CODE_NOT_FOUND);
    assert_code(pull_round(f, 1), CODE_OK);
}

/* The verdict was lost. The worker came back after many rounds and a restart. */
static void a_final_push_of_a_retired_round_is_not_forgotten(void **state)
{
    struct fixture *f = *state;
    struct push_offer offer = *offer_w(0, 1, true);
    const float ones[] = {1, 1, 1, 1};
    offer.any_round = true;
    rig_push(&f->rig, 0, &offer, ones);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_ACCEPTED);
    for (uint64_t round = 0; round < 5; round++) {
        rig_close(&f->rig, 0, "job", round);
        restart(f);
    }
    assert_code(pull_round(f, 0), CODE_NOT_FOUND);
    rig_push(&f->rig, 0, &offer, ones);
    assert_int_equal(rig_last(&f->rig)->verdict, VERDICT_DUPLICATE);
    assert_int_equal(rig_last(&f->rig)->round, 0);
}

static void a_quorum_gets_its_whole_grace_again(void **state)
{
    struct fixture *f = *state;
    f->spec.job = "graced";
    f->spec.rules.quorum = 1;
    f->spec.rules.grace_ms = 100;
    rig_create(&f->rig, 0, &f->spec);
    struct push_offer offer = *offer_w(0, 1, true);
    offer.job = "graced";
    rig_push(&f->rig, 0, &offer, (const float[]){1, 1, 1, 1});
    rig_advance(&f->rig, 90);
    restart(f);
    assert_int_equal(f->rig.wake_at_ms, 190);
    rig_advance(&f->rig, 99);
    assert_int_equal(f->rig.rounds_closed, 0);
    rig_advance(&f->rig, 1);
    assert_int_equal(f->rig.rounds_closed, 1);
}

static void a_job_can_be_deleted_in_the_step_that_closes_its_round(void **state)
{
    struct fixture *f = *state;
    f->spec.job = "graced";
    f->spec.rules.quorum = 1;
    f->spec.rules.grace_ms = 100;
    rig_create(&f->rig, 0, &f->spec);
    struct push_offer offer = *offer_w(0, 1, true);
    offer.job = "graced";
    rig_push(&f->rig, 0, &offer, (const float[]){1, 1, 1, 1});
    f->rig.now_ms += 100; /* the core learns it from the next request */
    rig_delete(&f->rig, 0, "graced");
    restart(f);
    rig_push(&f->rig, 0, &offer, (const float[]){1, 1, 1, 1});
    assert_code(rig_last(&f->rig), CODE_NOT_FOUND);
}

static void a_deleted_job_stays_deleted(void **state)
{
    struct fixture *f = *state;
    push_w(f, 0, 1, 1, false);
    rig_delete(&f->rig, 0, "job");
    restart(f);
    assert_code(push_w(f, 0, 1, 1, false), CODE_NOT_FOUND);
    rig_create(&f->rig, 0, &f->spec);
    restart(f);
    assert_int_equal(push_w(f, 0, 1, 1, false)->verdict, VERDICT_ACCEPTED);
}

/* A stored state has room for a few chunks only. */
static void complete_nodes_need_no_more_staging_at_a_restart_than_before(void **state)
{
    enum {
        CHUNKS = 8,
        ELEMENTS = 10000
    };
    struct fixture *f = *state;
    static const uint64_t shape[] = {ELEMENTS};
    static const float body[ELEMENTS];
    static struct node_spec nodes[CHUNKS];
    for (int i = 0; i < CHUNKS; i++)
        nodes[i] = (struct node_spec){
            "", DTYPE_F32, shape, 1, true, 1, false, false, .rounding = ROUNDING_OFF};
    rig_create(&f->rig, 0,
               &(struct part_spec){.job = "state",
                                   .name = "",
                                   .internal = true,
                                   .round_bytes = sizeof body,
                                   .nodes = nodes,
                                   .n_nodes = CHUNKS,
                                   .rules = rig_rules(1)});
    take_memory(f, 0);
    for (uint64_t i = 0; i < CHUNKS - 1; i++) {
        const struct contribution c = {.node = i, .dtype = DTYPE_F32, .shape = shape, .ndim = 1};
        rig_push(&f->rig, 0,
                 &(struct push_offer){.job = "state",
                                      .sequence = i,
                                      .weight = 1,
                                      .contributions = &c,
                                      .n_contributions = 1,
                                      .body_bytes = sizeof body},
                 body);
        assert_code(rig_last(&f->rig), CODE_OK);
    }
    const uint64_t before = core_find_job(f->rig.core, "state")->reserved_bytes;
    restart(f);
    assert_int_equal(core_find_job(f->rig.core, "state")->reserved_bytes, before);
}

static void a_smaller_memory_does_not_lose_what_was_accepted(void **state)
{
    struct fixture *f = *state;
    push_w(f, 0, 1, 1, false);
    config.memory_bytes = 100;
    restart(f);
    f->spec.job = "another";
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    config = rig_config();
    config.records = true;
    restart(f);
    push_final(f, 0);
    push_final(f, 1);
    assert_exactly(sum_w(pull_round(f, 0)), 1);
}

static void a_record_refused_for_lack_of_memory_changes_nothing(void **state)
{
    struct fixture *f = *state;
    f->spec.rules.quorum = 1;
    f->spec.rules.grace_ms = 1000;
    f->spec.rules.error_feedback = true; /* so the sums are stored */
    rig_create(&f->rig, 0, &f->spec);
    push_w(f, 0, 1, 1, true);
    push_w(f, 1, 1, 2, true);
    push_w(f, 0, 1, 4, true);
    rig_close(&f->rig, 0, "job", 1);
    push_w(f, 1, 1, 8, true);
    memory_is_scarce = true;
    restart(f);
    memory_is_scarce = false;
    assert_true(refusals[RECORD_PART] > 0);
    assert_true(refusals[RECORD_PUSH] > 0);
    assert_true(refusals[RECORD_CLOSING] > 0);
    assert_true(refusals[RECORD_SUMS] > 0);
    assert_int_equal(push_w(f, 1, 1, 8, true)->verdict, VERDICT_DUPLICATE);
    push_w(f, 0, 1, 16, true);
    assert_exactly(sum_w(pull_round(f, 1)), 4);
    assert_exactly(sum_w(pull_round(f, 2)), 24);
}

/* The store has the pushes of a closed round. A restart finds no memory to fold them again. */
static void a_round_that_closes_twice_keeps_its_pushes(void **state)
{
    struct fixture *f = *state;
    f->rig.records.copied_sums = 6; /* the next copy of sums fails */
    for (uint64_t sequence = 1; sequence <= 100; sequence++)
        push_w(f, 0, sequence, 1, sequence == 100);
    push_w(f, 1, 1, 1, true);
    assert_int_equal(f->rig.records.copied_sums, 7);
    assert_exactly(sum_w(pull_round(f, 0)), 101);
    memory_is_scarce = true;
    restart(f);
    memory_is_scarce = false;
    assert_int_equal(f->rig.rounds_closed, 1);
    restart(f);
    assert_exactly(sum_w(pull_round(f, 0)), 101);
}

static uint64_t store_room;
static uint64_t asked_room; /* by the last request */

static bool has_room(struct store *store, uint64_t bytes)
{
    assert_null(store);
    asked_room = bytes;
    return bytes <= store_room;
}

static void only_the_end_of_rounds_fits_a_full_store(void **state)
{
    struct fixture *f = *state;
    rig_free(&f->rig);
    store_room = 100000;
    rig_init(&f->rig, &config);
    f->rig.has_room = has_room;
    rig_create(&f->rig, 0, &f->spec);
    push_w(f, 0, 1, 1, false);
    store_room = 600; /* less than the job keeps for its rounds */
    assert_code(push_w(f, 0, 2, 2, false), CODE_UNAVAILABLE);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "the state directory"));
    f->spec.job = "another";
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_UNAVAILABLE);
    rig_close(&f->rig, 0, "job", 0);
    assert_code(rig_last(&f->rig), CODE_UNAVAILABLE);
    store_room = 100000;
    push_w(f, 0, 2, 2, true);
    push_w(f, 1, 1, 4, true);
    assert_exactly(sum_w(pull_round(f, 0)), 7);
}

/* A store without any room refuses each record. */
static void a_job_in_memory_has_no_records(void **state)
{
    struct fixture *f = *state;
    rig_free(&f->rig);
    store_room = 0;
    rig_init(&f->rig, &config);
    f->rig.has_room = has_room;
    f->spec.rules.durability = DURABILITY_MEMORY;
    rig_create(&f->rig, 0, &f->spec);
    push_w(f, 0, 1, 2, true);
    push_w(f, 1, 1, 4, true);
    assert_exactly(sum_w(pull_round(f, 0)), 6);
    rig_close(&f->rig, 0, "job", 1);
    assert_code(rig_last(&f->rig), CODE_OK);
    restart(f);
    assert_code(push_w(f, 0, 1, 2, true), CODE_NOT_FOUND);
}

/* Workers can push to later rounds while the fold of an earlier one takes long. */
static void each_round_that_closes_has_room_in_the_store(void **state)
{
    struct fixture *f = *state;
    rig_free(&f->rig);
    store_room = 100000;
    rig_init(&f->rig, &config);
    f->rig.has_room = has_room;
    f->rig.hold_folds = true;
    rig_create(&f->rig, 0, &f->spec);
    uint64_t before = 0;
    uint64_t first = 0;
    for (unsigned round = 0; round < 5; round++) {
        push_w(f, 0, 1, 1, true);
        push_w(f, 1, 1, 2, true);
        assert_true(asked_room >= before + 2 * RECORD_OWN_BYTES);
        before = asked_room;
        first = round == 0 ? asked_room : first;
    }
    f->rig.hold_folds = false;
    rig_run_folds(&f->rig);
    assert_int_equal(f->rig.rounds_closed, 5);
    push_w(f, 0, 1, 1, true);
    assert_int_equal(asked_room, first);
}

static void expect_refusal(struct fixture *f, const struct record *record, const char *why)
{
    struct error error;
    assert_int_equal(core_restore(f->rig.core, record, 0, &error), CODE_INTERNAL);
    assert_non_null(strstr(error.message, why));
}

static void records_that_contradict_each_other_are_refused(void **state)
{
    struct fixture *f = *state;
    struct record push = {
        .kind = RECORD_PUSH, .part = 7, .push = {.key = {.worker = 1, .sequence = 5}}};
    struct record job = {.kind = RECORD_PART, .part = 7, .spec = &f->spec};
    struct error error;
    f->rig.ignores_records = true; /* the store of the rig does not have these records */
    expect_refusal(f, &push, "no such job");
    assert_int_equal(core_restore(f->rig.core, &job, 0, &error), CODE_OK);
    expect_refusal(f, &job, "exists already");
    job.part = 8;
    expect_refusal(f, &job, "exists already"); /* the name */
    assert_int_equal(core_restore(f->rig.core, &push, 0, &error), CODE_OK);
    assert_int_equal(core_end_restore(f->rig.core, 7, &error), CODE_OK);
    assert_int_equal(core_restore(f->rig.core, &push, 0, &error), CODE_OK);
    assert_int_equal(core_end_restore(f->rig.core, 7, &error), CODE_INTERNAL);
    assert_non_null(strstr(error.message, "the same key"));
    expect_refusal(f, &(struct record){.kind = RECORD_SUMS, .part = 7}, "before its end");
    expect_refusal(f, &(struct record){.kind = RECORD_CLOSING, .part = 7, .round = 1},
                   "such round");
    assert_int_equal(
        core_restore(f->rig.core, &(struct record){.kind = RECORD_CLOSING, .part = 7}, 0, &error),
        CODE_OK);
    push.push.key.sequence = 6;
    expect_refusal(f, &push, "the end of its round");
}

static void a_job_that_has_ended_stays_so_until_a_push_comes(void **state)
{
    struct fixture *f = *state;
    rig_advance(&f->rig, 1);
    rig_end(&f->rig, 0, "job");
    rig_end(&f->rig, 0, "job");
    restart(f);
    assert_int_not_equal(core_find_job(f->rig.core, "job")->ended_ms, 0);
    push_w(f, 0, 1, 1, false);
    restart(f);
    assert_int_equal(core_find_job(f->rig.core, "job")->ended_ms, 0);
}

static void pushes_and_residuals_that_the_job_cannot_have_are_refused(void **state)
{
    struct fixture *f = *state;
    struct term term = {.node = W, .dtype = DTYPE_F32};
    struct record push = {.kind = RECORD_PUSH, .part = 1, .round = 3, .push.key.worker = 2};
    struct record residuals = {.kind = RECORD_RESIDUALS, .part = 1, .round = 3};
    for (int round = 0; round < 3; round++)
        rig_close(&f->rig, 0, "job", (uint64_t)round);
    expect_refusal(f, &push, "a worker that does not exist");
    push = (struct record){.kind = RECORD_PUSH, .part = 1, .push = {.terms = &term, .n_terms = 1}};
    expect_refusal(f, &push, "a retired round has contributions");
    expect_refusal(f, &residuals, "do not belong to its sums"); /* the round is open */
    residuals.round = 2;
    expect_refusal(f, &residuals, "do not belong to its sums"); /* no bytes */
    residuals.sums.bytes = 16;
    expect_refusal(f, &residuals, "do not belong to its sums"); /* the job has no error feedback */
}

static void a_push_to_a_node_that_does_not_exist_is_refused(void **state)
{
    struct fixture *f = *state;
    struct term term = {.node = NODES, .dtype = DTYPE_F32};
    struct record push = {.kind = RECORD_PUSH, .part = 1, .push = {.terms = &term, .n_terms = 1}};
    f->rig.ignores_records = true;
    expect_refusal(f, &push, "a node that does not exist");
    assert_int_equal(push_w(f, 0, 0, 1, false)->verdict, VERDICT_ACCEPTED); /* its key is free */
}

static void sums_of_another_job_are_refused(void **state)
{
    struct fixture *f = *state;
    const struct node_sum nodes[NODES + 1] = {{0}};
    struct record sums = {.kind = RECORD_SUMS, .part = 1, .sums = {.nodes = nodes}};
    struct error error;
    f->rig.ignores_records = true;
    assert_int_equal(
        core_restore(f->rig.core, &(struct record){.kind = RECORD_CLOSING, .part = 1}, 0, &error),
        CODE_OK);
    sums.sums.n_nodes = NODES + 1;
    sums.sums.bytes = 24;
    expect_refusal(f, &sums, "belong to a different job");
    sums.sums.n_nodes = NODES;
    sums.sums.bytes = 25;
    expect_refusal(f, &sums, "belong to a different job");
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup_recorded, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(accepted_pushes_count_after_a_restart),
        TEST(a_round_that_was_closing_is_folded_again),
        cmocka_unit_test_setup_teardown(
            an_internal_part_with_one_round_reserves_no_more_after_a_restart, setup_with_store,
            teardown),
        TEST(a_retained_round_keeps_its_sums_and_keys),
        TEST(a_final_push_of_a_retired_round_is_not_forgotten),
        TEST(a_quorum_gets_its_whole_grace_again),
        TEST(a_job_can_be_deleted_in_the_step_that_closes_its_round),
        TEST(a_deleted_job_stays_deleted),
        TEST(complete_nodes_need_no_more_staging_at_a_restart_than_before),
        TEST(a_smaller_memory_does_not_lose_what_was_accepted),
        TEST(a_round_that_closes_twice_keeps_its_pushes),
        cmocka_unit_test_setup_teardown(a_record_refused_for_lack_of_memory_changes_nothing,
                                        setup_with_store, teardown),
        TEST(only_the_end_of_rounds_fits_a_full_store),
        TEST(a_job_in_memory_has_no_records),
        TEST(each_round_that_closes_has_room_in_the_store),
        TEST(a_job_that_has_ended_stays_so_until_a_push_comes),
        TEST(pushes_and_residuals_that_the_job_cannot_have_are_refused),
        TEST(a_push_to_a_node_that_does_not_exist_is_refused),
        TEST(sums_of_another_job_are_refused),
        cmocka_unit_test_setup_teardown(records_that_contradict_each_other_are_refused,
                                        setup_with_store, teardown),
    };
    return cmocka_run_group_tests_name("core: restore", tests, NULL, NULL);
}
