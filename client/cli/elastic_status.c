#include "elastic_status.h"

#include <string.h>

enum {
    EVENTS_SHOWN = 5,
    /* A job with more workers shows only the slowest one and those with a problem, and one event. */
    WORKERS_SHOWN = 9
};

bool is_elastic_job(const json_t *job)
{
    return json_is_true(json_object_get(job, "elastic"));
}

/* "1,000", or "-" if the member is missing. */
static struct short_text member_count(const json_t *object, const char *key)
{
    if (!json_is_integer(json_object_get(object, key)))
        return text_printf("-");
    return text_count((uint64_t)member_integer(object, key));
}

static struct short_text member_us(const json_t *object, const char *key)
{
    const long long us = member_integer(object, key);
    if (us == 0)
        return text_printf("-");
    return us < 1000 ? text_printf("%lld us", us) : text_ms((uint64_t)us / 1000);
}

static struct short_text progress_text(const json_t *job)
{
    if (json_object_get(job, "planned_steps") == NULL)
        return text_printf("step %s", member_count(job, "step").text);
    return text_printf("step %s of %s", member_count(job, "step").text,
                       member_count(job, "planned_steps").text);
}

static struct short_text loss_text(const json_t *job)
{
    if (json_is_true(json_object_get(job, "loss_is_non_finite")))
        return text_printf("NaN");
    if (!json_is_number(json_object_get(job, "loss")))
        return text_printf("-");
    return text_printf("%.5g", member_number(job, "loss"));
}

static struct short_text state_text(const json_t *job)
{
    const char *state = member_text(job, "state");
    if (strcmp(state, "no workers") == 0)
        return text_printf("no workers for %s", member_ms(job, "state_ms").text);
    if (strcmp(state, "waiting") == 0)
        return text_printf("no progress for %s", member_ms(job, "state_ms").text);
    if (strcmp(state, "running") == 0 && json_object_get(job, "remaining_ms") != NULL)
        return text_printf("%s, %s left", state, member_ms(job, "remaining_ms").text);
    return text_printf("%s", state);
}

/* Prints nothing unless `text` is a string, which may come from a worker. */
static void print_fact(FILE *out, const json_t *job, const char *before, const json_t *text)
{
    if (!json_is_string(text))
        return;
    fprintf(out, "%s: ", member_text(job, "name"));
    print_clean(out, before, json_string_value(text));
    fputc('\n', out);
}

static void print_outlook(FILE *out, const json_t *job)
{
    const json_t *excluded = json_object_get(job, "excluded_servers");
    const char *phase, *separator = ":";
    json_t *us;
    if (member_integer(job, "step_us") > 0) {
        fprintf(out, "%s: a step takes %s", member_text(job, "name"),
                member_us(job, "step_us").text);
        json_object_foreach(json_object_get(job, "phase_us"), phase, us)
        {
            fprintf(out, "%s %s %.0f%%", separator, phase,
                    100 * json_number_value(us) / member_number(job, "step_us"));
            separator = ",";
        }
        fputc('\n', out);
    }
    print_fact(out, job, "", json_object_get(job, "advice"));
    print_fact(out, job, "the coordinator is ", json_object_get(job, "coordinator"));
    for (size_t i = 0; i < json_array_size(excluded); i++)
        print_fact(out, job, "a server is excluded: ", json_array_get(excluded, i));
}

/* Each line begins with the name of the job. */
static void print_problems(FILE *out, const json_t *job)
{
    const char *name = member_text(job, "name");
    const json_t *deaths = json_object_get(job, "deaths");
    const json_t *refusal = json_object_get(job, "refusal");
    const long long unsaved = member_integer(job, "unsaved_steps");
    const long long skipped = member_integer(job, "skipped_microbatches");
    const long long lagging = member_integer(job, "lagging_workers");
    print_outlook(out, job);
    if (json_object_get(job, "reason") != NULL)
        fprintf(out, "%s: %s\n", name, member_text(job, "reason"));
    if (deaths != NULL)
        fprintf(out, "%s: %lld %s lost in micro-batch %lld of step %lld\n", name,
                member_integer(deaths, "workers"),
                member_integer(deaths, "workers") == 1 ? "worker was" : "workers were",
                member_integer(deaths, "microbatch"), member_integer(deaths, "step"));
    if (unsaved > 0) {
        fprintf(out, "%s: %s step%s at risk if all workers are killed", name,
                text_count((uint64_t)unsaved).text, text_plural((uint64_t)unsaved));
        if (json_object_get(job, "checkpoint_age_ms") != NULL)
            fprintf(out, "; the checkpoint is %s old", member_ms(job, "checkpoint_age_ms").text);
        fputc('\n', out);
    }
    if (lagging > 0)
        fprintf(out,
                "%s: %lld %s up to %s steps behind. If the faster machines fail, these steps may "
                "be computed again\n",
                name, lagging, lagging == 1 ? "worker lags" : "workers lag",
                member_count(job, "lag_steps").text);
    if (json_object_get(job, "folder_step") != NULL)
        fprintf(out, "%s: the newest file in the checkpoint folder has step %s, and is %s old\n",
                name, member_count(job, "folder_step").text, member_ms(job, "folder_age_ms").text);
    if (member_integer(job, "reassigned_microbatches") > 0)
        fprintf(out, "%s: micro-batches that were assigned again: %s\n", name,
                member_count(job, "reassigned_microbatches").text);
    if (skipped > 0)
        fprintf(out, "%s: %s %s skipped with the weight 0\n", name,
                text_count((uint64_t)skipped).text,
                skipped == 1 ? "micro-batch was" : "micro-batches were");
    if (refusal != NULL) {
        fprintf(out, "%s: last refusal, %s ago", name, member_ms(refusal, "age_ms").text);
        print_clean(out, ": ", member_text(refusal, "message"));
        fputc('\n', out);
    }
}

static int wider(int width, const char *text)
{
    return (int)strlen(text) > width ? (int)strlen(text) : width;
}

void print_elastic_jobs(FILE *out, const json_t *jobs, const json_t *rates)
{
    int name_width = 0;
    int progress_width = (int)strlen("PROGRESS");
    size_t i;
    json_t *job;
    json_array_foreach(jobs, i, job)
    {
        if (!is_elastic_job(job))
            continue;
        name_width = wider(name_width, member_text(job, "name"));
        progress_width = wider(progress_width, progress_text(job).text);
    }
    if (name_width == 0)
        return;
    name_width = wider(name_width, "ELASTIC JOB");
    fprintf(out, "\n%-*s  %-*s  %10s  %10s  %7s  %9s  %sSTATE\n", name_width, "ELASTIC JOB",
            progress_width, "PROGRESS", "LOSS", "CHECKPOINT", "WORKERS", "MEMORY",
            rates == NULL ? "" : "STEPS/S  ");
    json_array_foreach(jobs, i, job)
    {
        if (!is_elastic_job(job))
            continue;
        const json_t *rate =
            json_object_get(json_object_get(rates, "jobs"), member_text(job, "name"));
        fprintf(out, "%-*s  %-*s  %10s  %10s  %7lld  %9s  ", name_width, member_text(job, "name"),
                progress_width, progress_text(job).text, loss_text(job).text,
                member_count(job, "checkpoint_step").text, member_integer(job, "live_workers"),
                text_bytes((uint64_t)member_integer(job, "job_memory_bytes")).text);
        if (rates != NULL)
            fprintf(out, "%7s  ",
                    rate == NULL ? "" : text_printf("%.1f", json_number_value(rate)).text);
        fprintf(out, "%s\n", state_text(job).text);
    }
    json_array_foreach(jobs, i, job)
    {
        if (is_elastic_job(job))
            print_problems(out, job);
    }
}

static bool is_behind(const json_t *job, const json_t *worker)
{
    return member_integer(worker, "step") + 1 < member_integer(job, "step");
}

static bool is_unresponsive(const json_t *worker)
{
    return json_is_true(json_object_get(worker, "unresponsive"));
}

static void print_live_worker(FILE *out, const json_t *job, const json_t *worker)
{
    struct short_text activity = text_printf("%s", member_text(worker, "activity"));
    if (json_object_get(worker, "microbatch") != NULL)
        activity = text_printf("computing micro-batch %lld", member_integer(worker, "microbatch"));
    fprintf(out, "%13lld  %11lld  %12s  %-26s", member_integer(worker, "microbatches"),
            member_integer(worker, "microbatches_before"), member_us(worker, "microbatch_us").text,
            activity.text);
    print_clean(out, "  ", member_text(worker, "name"));
    if (is_behind(job, worker))
        fprintf(out, ", at step %s", member_count(worker, "step").text);
    if (member_integer(worker, "slowdown") > 0)
        fprintf(out, ", %lld times slower", member_integer(worker, "slowdown"));
    if (is_unresponsive(worker))
        fprintf(out, ", unresponsive for %s", member_ms(worker, "silent_ms").text);
    fputc('\n', out);
}

static const json_t *slowest_of(const json_t *workers)
{
    const json_t *slowest = json_array_get(workers, 0);
    for (size_t i = 1; i < json_array_size(workers); i++) {
        const json_t *worker = json_array_get(workers, i);
        if (member_integer(worker, "microbatch_us") > member_integer(slowest, "microbatch_us"))
            slowest = worker;
    }
    return slowest;
}

static void print_live_workers(FILE *out, const json_t *job, const json_t *workers)
{
    const size_t n_listed = json_array_size(workers);
    const json_t *slowest = slowest_of(workers);
    size_t n_omitted = 0;
    fprintf(out, "%13s  %11s  %12s  %-26s  WORKER OF %s\n", "MICRO-BATCHES", "STEP BEFORE",
            "TIME FOR ONE", "ACTIVITY", member_text(job, "name"));
    for (size_t i = 0; i < n_listed; i++) {
        const json_t *worker = json_array_get(workers, i);
        const bool has_problem = is_behind(job, worker) || is_unresponsive(worker);
        if (n_listed <= WORKERS_SHOWN || has_problem || worker == slowest)
            print_live_worker(out, job, worker);
        else
            n_omitted++;
    }
    if (n_omitted > 0)
        fprintf(out, "... and %zu workers that keep up and are no slower. --json lists them\n",
                n_omitted);
    if (member_integer(job, "live_workers") > (long long)n_listed)
        fprintf(out, "... and %lld more workers\n",
                member_integer(job, "live_workers") - (long long)n_listed);
}

void print_elastic_step(FILE *out, const json_t *job)
{
    const json_t *open = json_object_get(job, "open_microbatches");
    const json_t *workers = json_object_get(job, "workers");
    const size_t n_shown = json_array_size(workers);
    const json_t *events = json_object_get(job, "events");
    const size_t n_events = json_array_size(events);
    if (json_array_size(open) + n_shown + n_events > 0)
        fputc('\n', out);
    const size_t n_recent = n_shown > WORKERS_SHOWN ? 1 : EVENTS_SHOWN;
    for (size_t i = n_events > n_recent ? n_events - n_recent : 0; i < n_events; i++) {
        const json_t *event = json_array_get(events, i);
        const struct short_text before = text_printf(
            "%s ago, %s: ", member_ms(event, "age_ms").text, member_text(event, "event"));
        print_fact(out, job, before.text, json_object_get(event, "detail"));
    }
    if (json_array_size(open) > 0) {
        fprintf(out, "%s: step %s lacks %zu of %lld micro-batches: ", member_text(job, "name"),
                member_count(job, "step").text, json_array_size(open),
                member_integer(job, "microbatches"));
        print_ranges(out, open);
        fputc('\n', out);
    }
    if (n_shown > 0)
        print_live_workers(out, job, workers);
}
