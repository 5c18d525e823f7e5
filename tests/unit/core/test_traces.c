/* Tests rounds/traces.c. */
/* What a round remembers about its workers: scalars, norms, and who has pushed. */
#include <stdio.h>

#include "core/rounds/round.h"
#include "core/watch.h"
#include "fixture.h"

static const struct traces *traces_of(struct fixture *f, uint64_t round)
{
    return round_find(job_main_part(core_find_job(f->rig.core, "job")), round)->traces;
}

static struct rig_reply *push_with(struct fixture *f, uint32_t worker, uint64_t sequence, float v,
                                   const struct scalar *scalars, size_t n)
{
    const float body[4] = {v, v, v, v};
    struct push_offer *offer = offer_w(worker, sequence, false);
    offer->scalars = scalars;
    offer->n_scalars = n;
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, offer, body);
    offer->scalars = NULL;
    offer->n_scalars = 0;
    return rig_last(&f->rig);
}

static void later_scalars_replace_earlier_ones(void **state)
{
    struct fixture *f = *state;
    const struct scalar first[] = {{"loss", 3}, {"speed", 4}};
    const struct scalar second[] = {{"loss", 2}};
    assert_code(push_with(f, 1, 1, 1, first, 2), CODE_OK);
    assert_code(push_with(f, 1, 2, 1, second, 1), CODE_OK);
    const struct traces *traces = traces_of(f, 0);
    assert_int_equal(traces->n_workers, 1);
    const struct worker_trace *trace = &traces->workers[0];
    assert_int_equal(trace->worker, 1);
    assert_int_equal(trace->n_scalars, 2);
    assert_string_equal(trace->scalars[0].name, "loss");
    assert_exactly(trace->scalars[0].value, 2);
    assert_exactly(trace->scalars[1].value, 4);
}

static void a_round_keeps_a_few_scalars_of_each_worker(void **state)
{
    struct fixture *f = *state;
    char names[2 * LIMIT_SCALARS][4];
    struct scalar scalars[2 * LIMIT_SCALARS];
    for (int i = 0; i < 2 * LIMIT_SCALARS; i++) {
        snprintf(names[i], sizeof names[i], "s%d", i);
        scalars[i] = (struct scalar){names[i], i};
    }
    assert_code(push_with(f, 0, 1, 1, scalars, LIMIT_SCALARS + 1), CODE_INVALID_ARGUMENT);
    assert_code(push_with(f, 0, 1, 1, scalars, LIMIT_SCALARS), CODE_OK);
    assert_code(push_with(f, 0, 2, 1, scalars + LIMIT_SCALARS, LIMIT_SCALARS), CODE_OK);
    assert_int_equal(traces_of(f, 0)->workers[0].n_scalars, LIMIT_SCALARS);
    assert_string_equal(traces_of(f, 0)->workers[0].scalars[LIMIT_SCALARS - 1].name, "s7");
}

static void names_of_scalars_are_checked(void **state)
{
    struct fixture *f = *state;
    char longest[LIMIT_SCALAR_NAME + 2];
    memset(longest, 'x', sizeof longest);
    longest[LIMIT_SCALAR_NAME + 1] = '\0';
    const struct scalar wrong[] = {{"", 1}, {"a\nb", 1}, {"\xff", 1}, {longest, 1}};
    for (size_t i = 0; i < sizeof wrong / sizeof *wrong; i++)
        assert_code(push_with(f, 0, 1, 1, &wrong[i], 1), CODE_INVALID_ARGUMENT);
    const struct scalar right = {longest + 1, 1};
    assert_code(push_with(f, 0, 1, 1, &right, 1), CODE_OK);
}

/* A large job has details only of the workers that push first, whatever their numbers are. */
static void many_workers_in_any_order(void **state)
{
    enum {
        WORKERS = TRACED_WORKERS + 2
    };
    struct fixture *f = *state;
    f->spec.job = "job";
    f->spec.rules.world_size = WORKERS;
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_OK);
    for (uint32_t i = 0; i < WORKERS; i++) {
        rig_forget(&f->rig);
        const float body[4] = {2, 0, 0, 0};
        struct push_offer *offer = offer_w(WORKERS - 1 - i, 1, true);
        rig_push(&f->rig, 0, offer, body);
        assert_code(rig_last(&f->rig), CODE_OK);
    }
    assert_int_equal(f->rig.rounds_closed, 1);
    const struct traces *traces = traces_of(f, 0);
    assert_int_equal(traces->n_workers, TRACED_WORKERS);
    for (uint32_t i = 0; i < TRACED_WORKERS; i++) {
        assert_int_equal(traces->workers[i].worker, WORKERS - 1 - i);
        assert_exactly(traces->workers[i].squares, 4);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(later_scalars_replace_earlier_ones, setup_job, teardown),
        cmocka_unit_test_setup_teardown(a_round_keeps_a_few_scalars_of_each_worker, setup_job,
                                        teardown),
        cmocka_unit_test_setup_teardown(names_of_scalars_are_checked, setup_job, teardown),
        cmocka_unit_test_setup_teardown(many_workers_in_any_order, setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
