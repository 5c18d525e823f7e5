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
    w->history = history_new();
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
    w->history = history_new();
    history_open(w->history, w->folder, w->rig.core, &w->mutex);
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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(no_training_pushes_out_the_others, set_up_world,
                                        tear_down_world),
        cmocka_unit_test_setup_teardown(damaged_lines_are_left_out, set_up_world, tear_down_world),
        cmocka_unit_test_setup_teardown(an_event_of_the_far_future_is_left_out, set_up_world,
                                        tear_down_world),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
