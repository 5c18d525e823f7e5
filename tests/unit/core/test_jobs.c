/* Tests core/rounds/jobs.c, part.c, part_check.c, delete_job.c, create_job.c. */
#include <stdio.h>

#include "core/rounds/part.h"
#include "fixture.h"

static struct rig_reply *create(struct fixture *f)
{
    rig_forget(&f->rig);
    rig_create(&f->rig, 0, &f->spec);
    return rig_last(&f->rig);
}

static void creating_twice_is_the_same_job(void **state)
{
    struct fixture *f = *state;
    assert_true(create(f)->created);
    f->spec.rules.quorum = 2; /* the default, given explicitly */
    struct rig_reply *r = create(f);
    assert_code(r, CODE_OK);
    assert_false(r->created);
}

static void another_spec_is_refused_and_the_first_difference_named(void **state)
{
    struct fixture *f = *state;
    const uint64_t other[] = {2, 2};
    create(f);
    f->spec.rules.grace_ms = 7;
    struct rig_reply *r = create(f);
    assert_code(r, CODE_ALREADY_EXISTS);
    assert_non_null(strstr(r->error.message, "grace_ms is 0, not 7"));
    f->spec.rules.grace_ms = 0;
    f->nodes[W].shape = other;
    f->nodes[W].ndim = 2;
    r = create(f);
    assert_code(r, CODE_ALREADY_EXISTS);
    assert_non_null(strstr(r->error.message, "node 0: shape is [4], not [2,2]"));
}

static void expect_refusal(struct fixture *f, enum code code, const char *part)
{
    struct rig_reply *r = create(f);
    assert_code(r, code);
    if (strstr(r->error.message, part) == NULL)
        fail_msg("'%s' does not say '%s'", r->error.message, part);
}

static void each_rule_of_a_spec_is_checked(void **state)
{
    struct fixture *f = *state;
    const struct part_spec good = f->spec;
    const uint64_t overflow[] = {UINT64_C(1) << 63, 2};
    const uint64_t huge[] = {UINT64_C(1) << 40};

    f->spec.job = "";
    expect_refusal(f, CODE_INVALID_ARGUMENT, "1 to 255 characters");
    f->spec.job = "a/b";
    expect_refusal(f, CODE_INVALID_ARGUMENT, "byte 1");
    f->spec = good;
    f->spec.rules.world_size = 0;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "world_size");
    f->spec.rules.world_size = 2;
    f->spec.rules.quorum = 3;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "quorum 3");
    f->spec = good;
    f->spec.rules.retain_rounds = 0;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "retain_rounds");
    f->spec = good;
    f->spec.rules.reduction = 9;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "reduction 9");
    f->spec = good;
    f->nodes[B].name = "w";
    expect_refusal(f, CODE_INVALID_ARGUMENT, "nodes 0 and 1");
    f->nodes[B].name = "a b";
    expect_refusal(f, CODE_INVALID_ARGUMENT, "node 1: a name is made of");
    f->nodes[B].name = "b";
    f->nodes[B].dtype = 0;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "node 1: dtype 0");
    f->nodes[B].dtype = DTYPE_I32;
    f->nodes[B].shape = overflow;
    f->nodes[B].ndim = 2;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "overflows");
    f->nodes[B].shape = huge;
    f->nodes[B].ndim = 1;
    expect_refusal(f, CODE_RESOURCE_EXHAUSTED, "GRADFOLDD_MEMORY");
    f->nodes[B].ndim = 0;
    f->nodes[B].expected = 1;
    f->spec.rules.quorum = 1;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "expected needs quorum");
    f->nodes[B].requires_grad = false; /* ignored for a frozen node */
    assert_code(create(f), CODE_OK);
}

static void nodes_without_a_name_need_not_be_unique(void **state)
{
    struct fixture *f = *state;
    f->nodes[W].name = f->nodes[B].name = f->nodes[FROZEN].name = "";
    assert_code(create(f), CODE_OK);
}

static void names_and_lists_of_nodes_have_a_limit(void **state)
{
    struct fixture *f = *state;
    static struct node_spec many[LIMIT_NODES + 1];
    char name[LIMIT_NAME + 2] = "";
    f->spec.name = memset(name, 'x', LIMIT_NAME + 1);
    expect_refusal(f, CODE_INVALID_ARGUMENT, "the part: a name has 255 characters at most");
    name[LIMIT_NAME] = '\0';
    assert_code(create(f), CODE_OK);
    f->spec.name = "wide";
    f->spec.nodes = many;
    f->spec.n_nodes = LIMIT_NODES + 1;
    expect_refusal(f, CODE_RESOURCE_EXHAUSTED, "65537 nodes");
}

static void error_feedback_and_scales_need_exact_sums(void **state)
{
    struct fixture *f = *state;
    f->spec.rules.accumulation = ACCUMULATION_IN_ORDER;
    f->spec.rules.error_feedback = true;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "error_feedback needs accumulation EXACT");
    f->spec.rules.error_feedback = false;
    f->nodes[W].dtype = DTYPE_I8_BLOCK;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "needs accumulation EXACT");
    f->spec.rules.accumulation = ACCUMULATION_EXACT;
    assert_code(create(f), CODE_OK);
}

static void an_unknown_durability_is_refused(void **state)
{
    struct fixture *f = *state;
    f->spec.rules.durability = 9;
    expect_refusal(f, CODE_INVALID_ARGUMENT, "durability 9");
}

static void the_first_node_with_a_repeated_name_is_named(void **state)
{
    struct fixture *f = *state;
    const char *const orders[][4] = {{"a", "b", "b", "a"}, {"b", "a", "a", "b"}};
    struct node_spec nodes[4];
    f->spec.nodes = nodes;
    f->spec.n_nodes = 4;
    for (int order = 0; order < 2; order++) {
        for (int i = 0; i < 4; i++)
            nodes[i] = (struct node_spec){.name = orders[order][i], .dtype = DTYPE_F32};
        expect_refusal(f, CODE_INVALID_ARGUMENT, "nodes 0 and 3");
    }
}

static void an_auxiliary_node_differs_from_a_gradient(void **state)
{
    struct fixture *f = *state;
    f->nodes[B].auxiliary = true;
    assert_code(create(f), CODE_OK);
    f->nodes[B].auxiliary = false;
    expect_refusal(f, CODE_ALREADY_EXISTS, "node 1: auxiliary is true");
    f->nodes[W].auxiliary = true;
    expect_refusal(f, CODE_ALREADY_EXISTS, "node 0: auxiliary is false");
}

/* Returns the name of the job's main part afterwards. */
static const char *add_part(struct fixture *f, const char *name, uint32_t number, bool internal)
{
    f->spec.name = name;
    f->spec.number = number;
    f->spec.internal = internal;
    assert_code(create(f), CODE_OK);
    return job_main_part(core_find_job(f->rig.core, "job"))->name;
}

static void the_main_part_has_the_lowest_number_and_is_not_internal(void **state)
{
    struct fixture *f = *state;
    assert_string_equal(add_part(f, "state", 0, true), "state");
    assert_string_equal(add_part(f, "second", 2, false), "second");
    assert_string_equal(add_part(f, "first", 1, false), "first");
    assert_string_equal(add_part(f, "third", 3, false), "first");
    assert_string_equal(add_part(f, "log", 0, true), "first");
}

static struct rig_reply *delete_part(struct fixture *f, const char *name)
{
    struct event event = {.kind = EVENT_DELETE_JOB, .peer = f->rig.peers, .job = "job"};
    event.part = name;
    rig_step(&f->rig, event);
    return rig_last(&f->rig);
}

static void deleting_a_part_leaves_the_others(void **state)
{
    struct fixture *f = *state;
    add_part(f, "first", 1, false);
    add_part(f, "second", 2, false);
    assert_code(delete_part(f, "first"), CODE_OK);
    assert_string_equal(job_main_part(core_find_job(f->rig.core, "job"))->name, "second");
    assert_code(delete_part(f, "first"), CODE_NOT_FOUND);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "has no part 'first'"));
    assert_code(delete_part(f, "second"), CODE_OK);
    assert_null(core_find_job(f->rig.core, "job"));
}

static void unlimit_memory(struct fixture *f)
{
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &(struct core_config){.fold_tasks = 1}));
}

static void a_job_has_a_bounded_number_of_parts(void **state)
{
    struct fixture *f = *state;
    char name[16];
    unlimit_memory(f);
    f->spec.name = name;
    for (int i = 0; i < LIMIT_PARTS; i++) {
        snprintf(name, sizeof name, "%d", i);
        assert_code(create(f), CODE_OK);
    }
    f->spec.name = "more";
    expect_refusal(f, CODE_RESOURCE_EXHAUSTED, "1024 parts");
}

/* Creates jobs until one is refused. Returns their number. */
static int create_jobs(struct fixture *f, const char *prefix)
{
    char name[16];
    int n = -1;
    f->spec.job = name;
    do
        snprintf(name, sizeof name, "%s%d", prefix, ++n);
    while (create(f)->error.code == CODE_OK);
    f->spec.job = "job";
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    return n;
}

static void the_number_of_jobs_is_limited_and_an_ended_job_makes_room(void **state)
{
    struct fixture *f = *state;
    unlimit_memory(f);
    assert_int_equal(create_jobs(f, "b"), LIMIT_JOBS);
    expect_refusal(f, CODE_RESOURCE_EXHAUSTED, "4096 jobs exist already");
    rig_advance(&f->rig, 1);
    rig_end(&f->rig, 0, "b0");
    assert_code(create(f), CODE_OK);
    assert_null(core_find_job(f->rig.core, "b0"));
}

static void deleting_answers_everybody_who_waits_for_the_job(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .has_round = true, .wait_ms = 1000};
    create(f);
    rig_pull(&f->rig, 1, &ask);
    rig_offer(&f->rig, 2, offer_w(0, 1, false));
    rig_forget(&f->rig);
    rig_delete(&f->rig, 0, "job");
    assert_int_equal(f->rig.n_replies, 3);
    assert_code(&f->rig.replies[0], CODE_NOT_FOUND);
    assert_code(&f->rig.replies[1], CODE_NOT_FOUND);
    assert_code(&f->rig.replies[2], CODE_OK);
    assert_int_equal(f->rig.peers[2].intake.state, INTAKE_NONE);
    rig_forget(&f->rig);
    rig_delete(&f->rig, 0, "job");
    assert_code(rig_last(&f->rig), CODE_NOT_FOUND);
}

/* The names stay readable although the deletion frees the job. */
static void every_reply_names_its_job(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .has_round = true, .wait_ms = 100};
    create(f);
    push_w(f, 0, 1, 1, false);
    push_w(f, 0, 1, 1, false);
    rig_pull(&f->rig, 1, &ask);
    rig_offer(&f->rig, 2, offer_w(1, 1, false));
    rig_delete(&f->rig, 3, "job");
    rig_push(&f->rig, 4, offer_w(1, 1, false), NULL);
    assert_int_equal(f->rig.n_replies, 5); /* DUPLICATE, and four about the deleted job */
    for (size_t i = 0; i < f->rig.n_replies; i++)
        assert_string_equal(f->rig.replies[i].job, "job");
}

static void a_job_may_go_while_it_is_folded(void **state)
{
    struct fixture *f = *state;
    create(f);
    f->rig.hold_folds = true;
    push_w(f, 0, 0, 1, true);
    push_w(f, 1, 0, 1, true); /* round 0 is being folded now */
    push_w(f, 0, 0, 1, false);
    rig_delete(&f->rig, 3, "job");
    rig_run_folds(&f->rig);
    assert_true(core_idle(f->rig.core));
    assert_true(create(f)->created);
}

static void a_stopping_server_says_so_to_everybody(void **state)
{
    struct fixture *f = *state;
    struct pull_offer ask = {.job = "job", .has_round = true, .wait_ms = 1000};
    create(f);
    rig_pull(&f->rig, 1, &ask);
    rig_offer(&f->rig, 2, offer_w(0, 1, false));
    rig_forget(&f->rig);
    rig_step(&f->rig, (struct event){.kind = EVENT_STOP});
    assert_int_equal(f->rig.n_replies, 2);
    assert_code(&f->rig.replies[0], CODE_UNAVAILABLE);
    assert_code(&f->rig.replies[1], CODE_UNAVAILABLE);
    assert_code(create(f), CODE_UNAVAILABLE);
    assert_code(push_w(f, 0, 0, 1, false), CODE_UNAVAILABLE);
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(creating_twice_is_the_same_job),
        TEST(another_spec_is_refused_and_the_first_difference_named),
        TEST(each_rule_of_a_spec_is_checked),
        TEST(nodes_without_a_name_need_not_be_unique),
        TEST(names_and_lists_of_nodes_have_a_limit),
        TEST(error_feedback_and_scales_need_exact_sums),
        TEST(an_unknown_durability_is_refused),
        TEST(the_first_node_with_a_repeated_name_is_named),
        TEST(an_auxiliary_node_differs_from_a_gradient),
        TEST(the_main_part_has_the_lowest_number_and_is_not_internal),
        TEST(deleting_a_part_leaves_the_others),
        TEST(a_job_has_a_bounded_number_of_parts),
        TEST(the_number_of_jobs_is_limited_and_an_ended_job_makes_room),
        TEST(deleting_answers_everybody_who_waits_for_the_job),
        TEST(every_reply_names_its_job),
        TEST(a_job_may_go_while_it_is_folded),
        TEST(a_stopping_server_says_so_to_everybody),
    };
    return cmocka_run_group_tests_name("core: jobs", tests, NULL, NULL);
}
