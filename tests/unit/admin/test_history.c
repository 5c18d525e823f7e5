/* The history of jobs that is not lost: neither to other jobs, nor to damaged files. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include <jansson.h>

#include "admin/history.h"
#include "core_rig.h"

struct world {
    struct rig rig;
    uv_mutex_t mutex;
    struct history *history;
    char folder[32];
    char file[64];
};

static int set_up_world(void **state)
{
    struct world *w = calloc(1, sizeof *w);
    const struct core_config config = rig_config();
    const struct node_spec node = {.name = "w", .dtype = DTYPE_F32, .requires_grad = true};
    struct part_spec spec = {.name = "", .nodes = &node, .n_nodes = 1, .rules = rig_rules(1)};
    spec.rules.retain_rounds = 1;
    assert_true(rig_init(&w->rig, &config));
    for (int i = 0; i < 2; i++) {
        spec.job = i == 0 ? "small" : "large";
        rig_create(&w->rig, 0, &spec);
        assert_int_equal(rig_last(&w->rig)->error.code, CODE_OK);
    }
    uv_mutex_init(&w->mutex);
    snprintf(w->folder, sizeof w->folder, "/tmp/history.XXXXXX");
    assert_non_null(mkdtemp(w->folder));
    snprintf(w->file, sizeof w->file, "%s/history", w->folder);
    w->history = history_new(w->rig.core);
    *state = w;
    return 0;
}

static int tear_down_world(void **state)
{
    struct world *w = *state;
    history_free(w->history);
    unlink(w->file);
    rmdir(w->folder);
    rig_free(&w->rig);
    uv_mutex_destroy(&w->mutex);
    free(w);
    return 0;
}

static void add_event(struct world *w, const char *job, const char *detail)
{
    uv_mutex_lock(&w->mutex);
    history_add_event(w->history, job_main_part(core_find_job(w->rig.core, job)), "test", detail);
    uv_mutex_unlock(&w->mutex);
}

/* Returns the details of all events, with spaces between them. */
static const char *details(struct world *w, const char *job)
{
    static char found[100];
    struct text text = {0};
    size_t i;
    json_t *event;
    uv_mutex_lock(&w->mutex);
    history_write(w->history, job, 0, &text);
    uv_mutex_unlock(&w->mutex);
    json_t *all = json_loadb(text.bytes, text.length, 0, NULL);
    assert_non_null(all);
    found[0] = '\0';
    json_array_foreach(json_object_get(all, "events"), i, event)
    {
        size_t n = strlen(found);
        snprintf(found + n, sizeof found - n, "%s ",
                 json_string_value(json_object_get(event, "detail")));
    }
    json_decref(all);
    text_free(&text);
    return found;
}

static void reopen(struct world *w)
{
    history_free(w->history);
    w->history = history_new(w->rig.core);
    history_open(w->history, w->folder, &w->mutex, w->rig.now_ms);
}

static void no_training_pushes_out_the_others(void **state)
{
    enum {
        LONG = 60000,
        EVENTS = 400 /* more than 16 MiB */
    };
    struct world *w = *state;
    char *much = malloc(LONG + 1);
    memset(much, 'x', LONG);
    much[LONG] = '\0';
    add_event(w, "small", "a");
    for (int i = 0; i < EVENTS; i++)
        add_event(w, "large", much);
    add_event(w, "small", "b");
    free(much);
    assert_string_equal(details(w, "small"), "a b ");
}

/* Appends a line as a full disk could have left it. ahead_s: how far its time lies in the future */
static void damage(const struct world *w, int64_t ahead_s, const char *end)
{
    FILE *file = fopen(w->file, "a");
    assert_non_null(file);
    fprintf(file, "E %jd000000 small %s", (intmax_t)(time(NULL) + ahead_s), end);
    fclose(file);
}

static void damaged_lines_are_left_out(void **state)
{
    struct world *w = *state;
    reopen(w);
    add_event(w, "small", "a");
    reopen(w);
    damage(w, 3, "18 {\"detail\":{\"a\":1}\n"); /* the last } is missing */
    damage(w, 4, "0 \n");                       /* no object */
    damage(w, 5, "2\n");
    damage(w, 2, "20 {\"detail\":\"cut");
    add_event(w, "small", "b");
    reopen(w);
    add_event(w, "small", "c");
    reopen(w);
    assert_string_equal(details(w, "small"), "a b c ");
}

/* A wrong clock must not hide all later events. */
static void an_event_of_the_far_future_is_left_out(void **state)
{
    struct world *w = *state;
    reopen(w);
    add_event(w, "small", "a");
    reopen(w);
    damage(w, 10 * 86400, "2 {}\n");
    reopen(w);
    add_event(w, "small", "b");
    assert_string_equal(details(w, "small"), "a b ");
}

enum {
    LONG_ROUNDS = 200000 /* far more than fit */
};

/* The files of an earlier server are the fastest way to a long history. */
static void write_long_history(const struct world *w)
{
    FILE *file = fopen(w->file, "w");
    assert_non_null(file);
    for (int round = 0; round < LONG_ROUNDS; round++) {
        char object[256];
        const int n = snprintf(object, sizeof object, "{\"round\":%d,\"x\":\"%200s\"}", round, "");
        fprintf(file, "R %d large %d %s\n", round + 1, n, object);
    }
    fclose(file);
}

static void expect_whole_curve(struct world *w)
{
    json_int_t last = -1, after = 0, n = 0;
    for (bool more = true; more;) {
        struct text text = {0};
        size_t i;
        json_t *entry;
        uv_mutex_lock(&w->mutex);
        history_write(w->history, "large", (uint64_t)after, &text);
        uv_mutex_unlock(&w->mutex);
        json_auto_t *answer = json_loadb(text.bytes, text.length, 0, NULL);
        text_free(&text);
        json_array_foreach(json_object_get(answer, "rounds"), i, entry)
        {
            const json_int_t round = json_integer_value(json_object_get(entry, "round"));
            assert_in_range(round - last, 1, n++ == 0 ? 1 : 16);
            last = round;
        }
        after = json_integer_value(json_object_get(answer, "last"));
        more = json_is_true(json_object_get(answer, "more"));
    }
    assert_int_equal(last, LONG_ROUNDS - 1);
    assert_in_range(n, LONG_ROUNDS / 16, LONG_ROUNDS / 3);
}

static void a_long_curve_is_thinned_and_survives_a_full_file(void **state)
{
    struct world *w = *state;
    char old[sizeof w->file + 4];
    write_long_history(w);
    reopen(w);
    expect_whole_curve(w);
    add_event(w, "small", "a");
    reopen(w);
    assert_int_not_equal(access(w->file, F_OK), 0);
    expect_whole_curve(w);
    assert_string_equal(details(w, "small"), "a ");
    snprintf(old, sizeof old, "%s.old", w->file);
    assert_int_equal(unlink(old), 0);
}

static void a_long_restoration_counts_once_in_the_age_of_a_finished_job(void **state)
{
    struct world *w = *state;
    struct part *part = job_main_part(core_find_job(w->rig.core, "small"));
    reopen(w);
    add_event(w, "small", "a");
    uv_mutex_lock(&w->mutex);
    part->job->ended_ms = 1000;
    history_review(w->history, 1000 + 100000, true);
    uv_mutex_unlock(&w->mutex);

    /* The core dates the end to the start of the restoration, which takes 60 of the 100 s. */
    part->restored = true;
    part->created_ms = part->job->ended_ms = 500000;
    w->rig.now_ms = 560000;
    reopen(w);
    assert_in_range(part->job->notes.finished_before_ms, 39000, 70000);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_long_restoration_counts_once_in_the_age_of_a_finished_job,
                                        set_up_world, tear_down_world),
        cmocka_unit_test_setup_teardown(a_long_curve_is_thinned_and_survives_a_full_file,
                                        set_up_world, tear_down_world),
        cmocka_unit_test_setup_teardown(no_training_pushes_out_the_others, set_up_world,
                                        tear_down_world),
        cmocka_unit_test_setup_teardown(damaged_lines_are_left_out, set_up_world, tear_down_world),
        cmocka_unit_test_setup_teardown(an_event_of_the_far_future_is_left_out, set_up_world,
                                        tear_down_world),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
