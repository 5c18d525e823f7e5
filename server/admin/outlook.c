#include "admin/outlook.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

#include "admin/admin_internal.h"
#include "core/elastic/presence.h"

#define EFFICIENCY_MIN \
    0.25 /* more workers help if they save this part of what perfect scaling saves */
#define UNEXPLAINED_MAX 0.33 /* of a step */
#define NO_HELP         "Another worker would help little: "

enum {
    BISECTIONS = 24
};

const char *const step_phase_names[STEP_PHASES] = {"computing", "sending", "waiting", "checkpoint",
                                                   "update"};

/* The responsive workers that train. */
struct team {
    const struct elastic_job *elastic;
    uint64_t now_ms;
    unsigned n;
    const struct worker *fastest;
    const struct worker *longest[STEP_PHASES]; /* who spends most time in each phase */
};

static bool is_in_team(const struct team *team, const struct worker *worker)
{
    return worker_has_position(worker) && worker_is_responsive(worker, team->now_ms);
}

/* The time for which one micro-batch occupies a worker. */
static double occupied_s(const struct worker *worker)
{
    return fmax(worker->times.microbatch_s, worker->times.program_s + worker->times.adding_s);
}

/* The shortest time in which the team and `extra` copies of its fastest worker compute a step. */
static double makespan_s(const struct team *team, unsigned extra)
{
    const struct elastic_job *elastic = team->elastic;
    const double fastest_s = occupied_s(team->fastest);
    double low_s = 0, high_s = fastest_s * elastic->spec.microbatches;
    for (int turn = 0; turn < BISECTIONS; turn++) {
        const double seconds = (low_s + high_s) / 2;
        double done = extra * floor(seconds / fastest_s);
        for (size_t i = 0; i < elastic->n_workers; i++)
            if (is_in_team(team, worker_at(elastic, i)))
                done += floor(seconds / fmax(occupied_s(worker_at(elastic, i)), fastest_s));
        if (done >= elastic->spec.microbatches)
            high_s = seconds;
        else
            low_s = seconds;
    }
    return high_s;
}

/* Returns the phase that is the limit. Sets the advice if more workers would help. One more worker
 * may be of no use where two are, because micro-batches are indivisible. */
static enum step_phase find_limit(const struct team *team, struct outlook *outlook)
{
    const double step_s = outlook->times.total_s, planned_s = makespan_s(team, 0);
    double seconds[STEP_PHASES], rest_s = step_s;
    for (size_t i = 0; i < STEP_PHASES; i++) {
        seconds[i] = team->longest[i]->times.phase_s[i];
        rest_s -= i == TIME_WAITING ? 0 : seconds[i];
    }
    /* Waiting for a worker that computes, sends or saves belongs to that phase. */
    const double computing_s = fmin(planned_s, seconds[TIME_COMPUTING] + fmax(rest_s, 0));
    seconds[TIME_WAITING] =
        fmin(seconds[TIME_WAITING], rest_s + seconds[TIME_COMPUTING] - computing_s);
    seconds[TIME_COMPUTING] = computing_s;
    enum step_phase limit = TIME_COMPUTING;
    for (enum step_phase phase = 0; phase < STEP_PHASES; phase++)
        limit = seconds[phase] > seconds[limit] ? phase : limit;
    for (unsigned extra = 1; extra <= team->n; extra += 1 + extra / 8) {
        const double needed_s = EFFICIENCY_MIN * step_s * extra / (team->n + extra);
        const double saved_s = computing_s * (1 - makespan_s(team, extra) / planned_s);
        const double traffic_s = outlook->times.phase_s[TIME_SENDING] * extra / team->n;
        if (saved_s - traffic_s >= needed_s) {
            snprintf(outlook->advice, sizeof outlook->advice,
                     "Computing is the limit: %u more worker%s like %.64s would shorten a step by "
                     "about %.0f%%.",
                     extra, extra == 1 ? "" : "s", team->fastest->name,
                     ceil(100 * (saved_s - traffic_s) / step_s));
            return TIME_COMPUTING;
        }
        if (saved_s >= needed_s && limit == TIME_COMPUTING)
            limit = TIME_SENDING;
    }
    return limit;
}

static void advise(const struct team *team, struct outlook *outlook)
{
    static const struct {
        const char *name, *subject, *activity;
    } limits[STEP_PHASES] = {
        [TIME_SENDING] = {"network", "the network is", "sending and receiving"},
        [TIME_WAITING] = {"waiting", "stragglers or the server's latency are", "waiting"},
        [TIME_CHECKPOINT] = {"checkpoint", "checkpoints are", "on them"},
        [TIME_UPDATE] = {"update", "the update is", "outside of the micro-batches"}};
    const enum step_phase limit = find_limit(team, outlook);
    const struct worker *worker = team->longest[limit];
    const bool has_enough_replicas =
        team->fastest->status.local_steps > 1 && team->elastic->spec.microbatches >= REPLICAS_MAX;
    if (outlook->advice[0] != '\0') {
        outlook->limit = "computing";
    } else if (limit == TIME_COMPUTING && has_enough_replicas) {
        outlook->limit = "microbatches";
        snprintf(outlook->advice, sizeof outlook->advice,
                 NO_HELP "the job has %u replicas, and more than %d can make it learn much less in "
                         "each step.",
                 team->elastic->spec.microbatches, REPLICAS_MAX);
    } else if (limit == TIME_COMPUTING) {
        outlook->limit = "microbatches";
        snprintf(outlook->advice, sizeof outlook->advice,
                 NO_HELP "a step has too few micro-batches, %u for %u worker%s.",
                 team->elastic->spec.microbatches, team->n, team->n == 1 ? "" : "s");
    } else {
        outlook->limit = limits[limit].name;
        snprintf(outlook->advice, sizeof outlook->advice,
                 NO_HELP "%s the limit, and %.64s spends %.0f%% of a step %s.",
                 limits[limit].subject, worker->name,
                 100 * worker->times.phase_s[limit] / worker->times.total_s,
                 limits[limit].activity);
    }
}

/* A worker with a slow link may get no work, and then reports only the time of its exchanges. */
static double longest_exchange_s(const struct team *team)
{
    double seconds = team->longest[TIME_SENDING]->times.phase_s[TIME_SENDING];
    for (size_t i = 0; i < team->elastic->n_workers; i++) {
        const struct worker *worker = worker_at(team->elastic, i);
        if (is_in_team(team, worker) && worker->times.phase_s[TIME_COMPUTING] <= 0)
            seconds = fmax(seconds, (worker->exchange_ms + (double)worker->status.push_ms) / 1000);
    }
    return seconds;
}

static void add_remedies(const struct team *team, struct outlook *outlook)
{
    const struct worker_status *fastest = &team->fastest->status;
    const struct step_costs costs = {.step_s = outlook->times.total_s,
                                     .microbatch_s = team->fastest->times.program_s,
                                     .adding_s = team->fastest->times.adding_s,
                                     .computing_s = team->fastest->times.phase_s[TIME_COMPUTING],
                                     .exchange_s = longest_exchange_s(team),
                                     .update_s = outlook->times.phase_s[TIME_UPDATE],
                                     .gradient_bytes = fastest->mean_bytes,
                                     .planned_steps = team->elastic->planned_steps,
                                     .steps_done = elastic_job_steps_done(team->elastic),
                                     .microbatches = team->elastic->spec.microbatches,
                                     .workers = team->n,
                                     .local_steps = fastest->local_steps,
                                     .is_rounded = team->elastic->spec.rounding != ROUNDING_OFF};
    const size_t length = strlen(outlook->advice);
    char remedies[REMEDIES_TEXT_MAX];
    remedies_describe(&costs, remedies);
    snprintf(outlook->advice + length, sizeof outlook->advice - length, "%s", remedies);
}

/* All advice is derived from the usual times of micro-batches. If the workers compute much longer
 * than those times predict, the advice would contradict the measured phases. */
static bool explains_computing(const struct team *team, const struct outlook *outlook)
{
    const double unexplained_s = outlook->times.phase_s[TIME_COMPUTING] - makespan_s(team, 0);
    return unexplained_s <= UNEXPLAINED_MAX * outlook->times.total_s;
}

struct outlook outlook_of(const struct elastic_job *elastic, uint64_t now_ms)
{
    struct outlook outlook = {.file_age_ms = UINT64_C(1000) * elastic->files.age_s +
                                             age_at(now_ms, elastic->files.reported_ms)};
    struct team team = {.elastic = elastic, .now_ms = now_ms};
    struct step_times *mean = &outlook.times;
    unsigned measured = 0;
    if (elastic_job_is_finished(elastic))
        return outlook;
    for (size_t w = 0; w < elastic->n_workers; w++) {
        const struct worker *worker = worker_at(elastic, w);
        const double seconds = worker->times.microbatch_s;
        outlook.unresponsive_workers += !worker_is_responsive(worker, now_ms);
        if (!is_in_team(&team, worker))
            continue;
        team.n++;
        if (seconds > 0 && (team.fastest == NULL || seconds < team.fastest->times.microbatch_s))
            team.fastest = worker;
        if (worker->times.total_s <= 0)
            continue;
        mean->total_s += (worker->times.total_s - mean->total_s) / ++measured;
        for (size_t i = 0; i < STEP_PHASES; i++) {
            mean->phase_s[i] += (worker->times.phase_s[i] - mean->phase_s[i]) / measured;
            if (measured == 1 || worker->times.phase_s[i] > team.longest[i]->times.phase_s[i])
                team.longest[i] = worker;
        }
    }
    if (measured == 0 || team.fastest == NULL)
        return outlook;
    const double steps = (double)elastic->planned_steps - (double)elastic_job_steps_done(elastic);
    const double ms = ceil(steps * mean->total_s * 1000);
    outlook.remaining_ms = ms > 0 && ms < 0x1p53 ? (uint64_t)ms : 0;
    if (!explains_computing(&team, &outlook))
        return outlook;
    advise(&team, &outlook);
    add_remedies(&team, &outlook);
    return outlook;
}
