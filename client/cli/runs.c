#include "runs.h"

#include <errno.h>
#include <glob.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <time.h>

#include "base/utf8.h"

enum {
    READS = 3, /* of a file that its launcher is just overwriting */
    RUNS_SHOWN = 10,
    OLD_S = 15 /* the age from which a report says how old it is */
};

static bool has_final_state(const json_t *run)
{
    const char *state = member_text(run, "state");
    return strcmp(state, "finished") == 0 || strcmp(state, "failed") == 0 ||
           strcmp(state, "stopped") == 0;
}

static double age_s(const json_t *run)
{
    return (double)time(NULL) - member_number(run, "time");
}

/* A launcher locks its file for as long as it runs. On a file system without locks, a new report
 * shows that the launcher runs. */
static json_t *read_run(const char *path)
{
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return NULL;
    const int lock_error = flock(fileno(file), LOCK_SH | LOCK_NB) != 0 ? errno : 0;
    json_t *run = NULL;
    for (int i = 0; i < READS && run == NULL && fseek(file, 0, SEEK_SET) == 0; i++)
        run = json_loadf(file, 0, NULL);
    fclose(file);
    const bool is_new = age_s(run) < OLD_S && !has_final_state(run);
    const bool has_launcher = lock_error == EWOULDBLOCK || (lock_error != 0 && is_new);
    json_object_set_new(run, "has_launcher", json_boolean(has_launcher));
    if (!has_launcher && !has_final_state(run)) {
        json_object_set_new(run, "state", json_string("unknown"));
        json_object_set_new(run, "detail", json_string("(its launcher here was killed)"));
    }
    return run;
}

static bool has_launcher(const json_t *run)
{
    return json_is_true(json_object_get(run, "has_launcher"));
}

static bool comes_before(const json_t *run, const json_t *other)
{
    if (has_launcher(run) != has_launcher(other))
        return has_launcher(run);
    return member_number(run, "time") > member_number(other, "time");
}

/* The machines of one job may share a home directory. The report that comes first counts. */
static void insert_run(json_t *runs, json_t *run)
{
    size_t at = 0;
    for (size_t i = json_array_size(runs); i-- > 0;) {
        const json_t *other = json_array_get(runs, i);
        const bool runs_beside = has_launcher(run) && has_launcher(other) &&
                                 strcmp(member_text(other, "host"), member_text(run, "host")) == 0;
        if (runs_beside || strcmp(member_text(other, "name"), member_text(run, "name")) != 0)
            continue;
        if (!comes_before(run, other))
            return;
        json_array_remove(runs, i);
    }
    while (at < json_array_size(runs) && !comes_before(run, json_array_get(runs, at)))
        at++;
    json_array_insert(runs, at, run);
}

json_t *runs_of_this_machine(const char *name)
{
    const char *state = getenv("XDG_STATE_HOME"), *home = getenv("HOME");
    const bool has_state = state != NULL && state[0] != '\0';
    char pattern[PATH_MAX];
    glob_t files = {0};
    json_t *runs = json_array();
    if (!has_state && home == NULL)
        return runs;
    snprintf(pattern, sizeof pattern, "%s%s/gradfold-status/*.json", has_state ? state : home,
             has_state ? "" : "/.local/state");
    glob(pattern, 0, NULL, &files);
    for (size_t i = 0; i < files.gl_pathc; i++) {
        json_auto_t *run = read_run(files.gl_pathv[i]);
        if (json_is_object(run) && (name == NULL || strcmp(member_text(run, "name"), name) == 0))
            insert_run(runs, run);
    }
    globfree(&files);
    return runs;
}

/* Any worker of a job can choose its texts, so they must not control the terminal. */
static void print_clean(FILE *out, const char *before, const char *text)
{
    char *clean = strdup(text != NULL ? text : "");
    if (clean != NULL) {
        utf8_clean(clean);
        fprintf(out, "%s%s", clean[0] != '\0' ? before : "", clean);
    }
    free(clean);
}

void run_print(FILE *out, const json_t *run, bool is_long)
{
    size_t i;
    json_t *line;
    print_clean(out, "", member_text(run, "name"));
    print_clean(out, "  ", member_text(run, "state"));
    print_clean(out, " ", member_text(run, "detail"));
    if (age_s(run) > OLD_S && member_number(run, "time") > 0)
        fprintf(out, " (%s ago)", text_ms((uint64_t)age_s(run) * 1000).text);
    fputc('\n', out);
    json_array_foreach(is_long ? json_object_get(run, "lines") : NULL, i, line)
    {
        print_clean(out, "  ", json_string_value(line));
        fputc('\n', out);
    }
}

void runs_print(FILE *out, const json_t *runs)
{
    for (size_t i = 0; i < json_array_size(runs); i++) {
        const json_t *run = json_array_get(runs, i);
        const bool is_long = i == 0 || has_launcher(run);
        if (!is_long && i >= RUNS_SHOWN) {
            fprintf(out, "... and %zu older runs\n", json_array_size(runs) - i);
            return;
        }
        run_print(out, run, is_long);
        if (is_long && i + 1 < json_array_size(runs))
            fputc('\n', out);
    }
}
