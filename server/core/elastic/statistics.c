#include "core/elastic/statistics.h"

#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "base/utf8.h"
#include "core/elastic/presence.h"
#include "core/rounds/memory.h"
#include "core/rounds/traces.h"

enum {
    /* The moving average of a worker's times covers at least so many steps and so much time. */
    AVERAGED_STEPS = 16,
    AVERAGED_S = 30,
    REPORT_VALID_MS_MIN = 5000,
    RETURN_MS = 30000
};

static void add_event(struct elastic_statistics *statistics, const char *kind, const char *line,
                      uint64_t now_ms)
{
    struct elastic_event *event = &statistics->events[statistics->n_events++ % RECENT_EVENTS];
    *event = (struct elastic_event){.at_ms = now_ms, .kind = kind};
    memcpy(event->detail, line, least(strcspn(line, "\n"), sizeof event->detail - 1));
    utf8_clean(event->detail);
}

/* All averages restart, because the times of a step depend on the set of workers. */
static void note_worker_event(const struct worker *worker, const char *kind, uint64_t now_ms)
{
    struct elastic_job *elastic = worker->elastic;
    char line[sizeof worker->name + 32];
    snprintf(line, sizeof line, "%s, at step %" PRIu64, worker->name,
             elastic_job_steps_done(elastic));
    add_event(&elastic->statistics, kind, line, now_ms);
    for (size_t i = 0; i < elastic->n_workers; i++)
        worker_at(elastic, i)->times.steps = 0;
}

static double reported_seconds(uint64_t us)
{
    return (double)least(us, LIMIT_TIME_MS * 1000) / 1e6;
}

/* A worker that has computed nothing reports 0, which is no measurement. */
static void average_if_known(double *average_s, uint64_t us, uint64_t steps)
{
    if (us == 0)
        return;
    const double weight = *average_s > 0 ? (double)steps : 1;
    *average_s += (reported_seconds(us) - *average_s) / weight;
}

/* The workers then return, and report that they have missed the server. The restart is the only
 * event. */
static bool has_just_restarted(const struct elastic_job *elastic, uint64_t now_ms)
{
    return elastic->part->restored && now_ms < elastic->part->created_ms + RETURN_MS;
}

static void note_metrics(struct elastic_job *elastic, const struct claim_report *claim,
                         uint64_t now_ms)
{
    struct elastic_statistics *statistics = &elastic->statistics;
    statistics->metrics_step = claim->metrics_step;
    statistics->n_metrics = 0;
    for (size_t i = 0; i < claim->n_metrics && statistics->n_metrics < METRICS_KEPT; i++) {
        if (!scalar_name_is_valid(claim->metrics[i].name))
            continue;
        struct kept_scalar *kept = &statistics->metrics[statistics->n_metrics++];
        kept->value = claim->metrics[i].value;
        snprintf(kept->name, sizeof kept->name, "%s", claim->metrics[i].name);
        if (isfinite(kept->value))
            continue;
        struct non_finite_numbers last = {
            .at_ms = now_ms, .round = claim->metrics_step, .worker = NO_WORKER};
        memcpy(last.name, kept->name, sizeof last.name);
        traces_note_non_finite(elastic->part->job, &last);
    }
}

void statistics_note_claim(struct worker *worker, const struct claim_report *claim, uint64_t now_ms)
{
    struct step_times *times = &worker->times;
    if (claim->n_metrics > 0)
        note_metrics(worker->elastic, claim, now_ms);
    if (worker->number == 0 && worker_has_position(worker)) {
        worker->number = ++worker->elastic->statistics.joined_workers;
        if (!has_just_restarted(worker->elastic, now_ms))
            note_worker_event(worker, "worker joined", now_ms);
    }
    if (claim->phase_us == NULL)
        return;
    if (times->steps < AVERAGED_STEPS || (double)times->steps * times->total_s < AVERAGED_S)
        times->steps++;
    times->total_s = 0;
    for (size_t i = 0; i < STEP_PHASES; i++) {
        const double seconds = reported_seconds(claim->phase_us[i]);
        times->phase_s[i] += (seconds - times->phase_s[i]) / (double)times->steps;
        times->total_s += times->phase_s[i];
    }
    average_if_known(&times->microbatch_s, worker->status.microbatch_us, times->steps);
    average_if_known(&times->program_s, claim->program_us, times->steps);
    average_if_known(&times->adding_s, claim->adding_us, times->steps);
}

void statistics_note_assignment(const struct worker *worker, uint32_t microbatches)
{
    struct elastic_statistics *statistics = &worker->elastic->statistics;
    if (statistics->step != worker->status.step)
        statistics->assigned = 0;
    statistics->step = worker->status.step;
    statistics->assigned += microbatches;
    statistics->reassigned +=
        least(microbatches, left_of(statistics->assigned, worker->elastic->spec.microbatches));
}

void statistics_note_departure(struct worker *worker, bool is_lost, uint64_t now_ms)
{
    if (worker->number == 0)
        return;
    worker->number = 0;
    worker->elastic->statistics.lost_workers += is_lost;
    note_worker_event(worker, is_lost ? "worker lost" : "worker left", now_ms);
}

void statistics_note_non_finite(struct elastic_job *elastic, const char *message, uint64_t now_ms)
{
    error_set(&elastic->refusal, CODE_NON_FINITE, "%s", message);
    utf8_clean(elastic->refusal.message);
    elastic->refusal_ms = now_ms;
    elastic->part->job->refused[CODE_NON_FINITE]++;
}

/* Workers can disagree about a server. The first one that reports an exclusion is shown, until it
 * withdraws that report or is gone. */
void statistics_note_servers(struct elastic_job *elastic, const struct event *event,
                             uint64_t now_ms)
{
    struct elastic_statistics *statistics = &elastic->statistics;
    const struct health_check *check = event->health_check;
    const uint64_t end_ms = now_ms + most(check->presence_ms, REPORT_VALID_MS_MIN);
    if (check->coordinator == NULL)
        return;
    snprintf(statistics->coordinator, sizeof statistics->coordinator, "%s", check->coordinator);
    statistics->coordinator_end_ms = end_ms;
    if (statistics->exclusions[0] != '\0' && now_ms < statistics->exclusions_end_ms &&
        statistics->excluding_client != event->peer->client_id)
        return;
    char lines[sizeof statistics->exclusions] = "";
    for (size_t i = 0, n = 0; i < check->n_exclusions && n + 1 < sizeof lines; i++) {
        snprintf(lines + n, sizeof lines - n, "%s\n", check->exclusions[i]);
        if (strstr(statistics->exclusions, lines + n) == NULL &&
            !has_just_restarted(elastic, now_ms))
            add_event(statistics, "server excluded", lines + n, now_ms);
        n = strlen(lines);
    }
    memcpy(statistics->exclusions, lines, sizeof lines);
    statistics->exclusions_end_ms = end_ms;
    statistics->excluding_client = event->peer->client_id;
}
