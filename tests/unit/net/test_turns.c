/* Tests turns.c. The test is the only thread, and each call of the clock takes a millisecond. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "core_rig.h"
#include "turns.h"

enum {
    LONG = 200 * FOLD_BLOCK + 1, /* elements whose fold needs several turns */
    SHORT = 4
};

static uint64_t clock_ns;

uint64_t __wrap_uv_hrtime(void);
uint64_t __wrap_uv_hrtime(void)
{
    return clock_ns += 1000000;
}

struct fixture {
    struct rig rig;
    struct turns turns;
    float values[LONG];
};

static int setup(void **state)
{
    static struct fixture f;
    struct core_config config = rig_config_of(64 << 20);
    config.fold_tasks = 1;
    assert_true(rig_init(&f.rig, &config));
    f.rig.hold_folds = true;
    turns_init(&f.turns);
    for (size_t i = 0; i < LONG; i++)
        f.values[i] = (float)i;
    *state = &f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    assert_true(list_empty(&f->turns.owners));
    turns_free(&f->turns);
    rig_free(&f->rig);
    return 0;
}

/* Makes a part with one push, and adds the task of its fold. */
static struct fold_task *add_fold(struct fixture *f, const char *job, const char *part,
                                  uint64_t elements)
{
    const struct node_spec node = {
        .name = "w", .dtype = DTYPE_F32, .ndim = 1, .shape = &elements, .requires_grad = true};
    const struct contribution tensor = {.dtype = DTYPE_F32, .ndim = 1, .shape = &elements};
    rig_create(&f->rig, 0,
               &(struct part_spec){
                   .job = job, .name = part, .rules = rig_rules(1), .nodes = &node, .n_nodes = 1});
    rig_push(&f->rig, 0,
             &(struct push_offer){.job = job,
                                  .part = part,
                                  .final = true,
                                  .weight = 1,
                                  .contributions = &tensor,
                                  .n_contributions = 1,
                                  .body_bytes = elements * sizeof(float)},
             f->values);
    assert_false(list_empty(&f->rig.folds));
    struct fold_task *task = list_entry(f->rig.folds.next, struct action, link)->task;
    list_remove(&task->action.link);
    turns_add(&f->turns, task);
    return task;
}

static void expect_next(struct fixture *f, struct fold_task *task)
{
    const struct fold_item *item = task->batch->items;
    assert_ptr_equal(turns_run(&f->turns), task);
    assert_memory_equal(item->out, f->values, item->elements * sizeof(float));
    rig_step(&f->rig, (struct event){.kind = EVENT_FOLDED, .task = task});
}

static void a_job_that_is_alone_folds_in_order_and_reads_no_clock(void **state)
{
    struct fixture *f = *state;
    const uint64_t before_ns = clock_ns;
    struct fold_task *first = add_fold(f, "job", "a", LONG);
    struct fold_task *second = add_fold(f, "job", "b", SHORT);
    expect_next(f, first);
    expect_next(f, second);
    assert_int_equal(clock_ns, before_ns);
}

static void short_folds_pass_the_running_and_the_waiting_folds_of_another_job(void **state)
{
    struct fixture *f = *state;
    struct fold_task *first = add_fold(f, "evil", "a", LONG);
    struct fold_task *second = add_fold(f, "evil", "b", SHORT);
    struct fold_task *third = add_fold(f, "evil", "c", LONG);
    struct fold_task *good = add_fold(f, "good", "", SHORT);
    struct fold_task *other = add_fold(f, "other", "", SHORT);
    expect_next(f, good);
    expect_next(f, other);
    expect_next(f, first);
    expect_next(f, second);
    expect_next(f, third);
}

static void all_jobs_of_a_token_have_one_turn(void **state)
{
    struct fixture *f = *state;
    f->rig.peers[0].scope = (struct scope){"x", 1};
    struct fold_task *first = add_fold(f, "x1", "", SHORT);
    struct fold_task *second = add_fold(f, "x2", "", SHORT);
    struct fold_task *third = add_fold(f, "x3", "", SHORT);
    f->rig.peers[0].scope = (struct scope){"good", sizeof "good"};
    struct fold_task *good = add_fold(f, "good", "", SHORT);
    expect_next(f, first);
    expect_next(f, good);
    expect_next(f, second);
    expect_next(f, third);
}

/* A task cannot pause within a block, so the server gives such folds other threads. */
static void many_contributions_to_one_node_make_slow_blocks(void **state)
{
    enum {
        MANY = 1100
    };
    static float zeros[MANY * FOLD_BLOCK];
    struct contribution tensors[MANY];
    struct fixture *f = *state;
    const uint64_t elements = FOLD_BLOCK;
    const struct node_spec node = {
        .name = "w", .dtype = DTYPE_F32, .ndim = 1, .shape = &elements, .requires_grad = true};
    struct fold_task *task = add_fold(f, "good", "", LONG);
    assert_false(task->batch->has_slow_blocks);
    expect_next(f, task);
    rig_create(&f->rig, 0,
               &(struct part_spec){
                   .job = "evil", .name = "", .rules = rig_rules(1), .nodes = &node, .n_nodes = 1});
    for (size_t i = 0; i < MANY; i++)
        tensors[i] = (struct contribution){.dtype = DTYPE_F32, .ndim = 1, .shape = &elements};
    rig_push(&f->rig, 0,
             &(struct push_offer){.job = "evil",
                                  .part = "",
                                  .final = true,
                                  .weight = 1,
                                  .contributions = tensors,
                                  .n_contributions = MANY,
                                  .body_bytes = sizeof zeros},
             zeros);
    assert_false(list_empty(&f->rig.folds));
    task = list_entry(f->rig.folds.next, struct action, link)->task;
    list_remove(&task->action.link);
    assert_true(task->batch->has_slow_blocks);
    fold_task_run(task);
    rig_step(&f->rig, (struct event){.kind = EVENT_FOLDED, .task = task});
}

/* Chooses a queue for a task of the owner, and notes the task as the server does. */
static struct turns *choose(struct turns *queues, uint64_t owner, bool has_slow_blocks)
{
    struct batch batch = {.owner = owner, .has_slow_blocks = has_slow_blocks};
    struct turns *queue = turns_choose(queues, &(struct fold_task){.batch = &batch});
    assert_in_range(queue - queues, has_slow_blocks, has_slow_blocks ? FOLD_QUEUES - 1 : 0);
    queue->calls++;
    return queue;
}

static void slow_blocks_of_different_owners_get_different_threads(void **state)
{
    struct turns queues[FOLD_QUEUES] = {0};
    (void)state;
    struct turns *evil = choose(queues, 2, true);
    for (uint64_t owner = 3; owner < 100; owner++) { /* each is done before the next one comes */
        assert_ptr_equal(choose(queues, 2, true), evil);
        choose(queues, owner, false);
        struct turns *good = choose(queues, owner, true);
        assert_ptr_not_equal(good, evil);
        good->calls = 0;
    }
    for (uint64_t owner = 3; owner < SLOW_QUEUES + 2; owner++) { /* all at once */
        struct turns *queue = choose(queues, owner, true);
        assert_int_equal(queue->calls + queue->in_pool, 1);
        queue->in_pool = queue->calls--;
    }
    assert_true(choose(queues, 100, true)->owner < 100); /* none is free, so it shares one */
}

static void folds_that_read_a_file_share_no_thread_with_others(void **state)
{
    struct turns queues[FOLD_QUEUES] = {0};
    struct batch batch = {.owner = 2, .file = &(struct body_file){0}};
    const struct fold_task task = {.batch = &batch};
    const struct turns *reading = turns_choose(queues, &task);
    (void)state;
    for (uint64_t owner = 3; owner < 100; owner++)
        assert_ptr_not_equal(choose(queues, owner, owner % 2), reading);
    batch.has_slow_blocks = true;
    assert_ptr_not_equal(turns_choose(queues, &task), reading);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(folds_that_read_a_file_share_no_thread_with_others),
        cmocka_unit_test_setup_teardown(a_job_that_is_alone_folds_in_order_and_reads_no_clock,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(
            short_folds_pass_the_running_and_the_waiting_folds_of_another_job, setup, teardown),
        cmocka_unit_test_setup_teardown(all_jobs_of_a_token_have_one_turn, setup, teardown),
        cmocka_unit_test_setup_teardown(many_contributions_to_one_node_make_slow_blocks, setup,
                                        teardown),
        cmocka_unit_test(slow_blocks_of_different_owners_get_different_threads),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
