/* The status of an elastic job as JSON: its progress, its workers, and what blocks it. */
#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#include "admin/admin_internal.h"
#include "admin/outlook.h"
#include "core/elastic/members.h"
#include "core/elastic/presence.h"
#include "core/elastic/tombstones.h"

enum {
    WORKERS_SHOWN = 1024, /* more workers would keep the core's mutex for too long */
    SLOW_FACTOR = 2       /* a worker that needs so many times the usual time is marked */
};

bool part_shows_elastic_job(const struct part *part)
{
    return part->is_elastic && !part->deleted && part == job_main_part(part->job);
}

/* The node is checked, because a client can mark any node as the loss. */
bool elastic_read_loss(const struct round *closed, double *loss)
{
    if (closed == NULL || closed->results == NULL)
        return false;
    for (size_t i = closed->part->tape.size; i-- > 0;) {
        const struct node *node = &closed->part->tape.nodes[i];
        if (!node->is_loss)
            continue;
        const bool has_loss = node->dtype == DTYPE_F64 && node->ndim == 0 &&
                              closed->results->nodes[i].contributions > 0;
        if (has_loss)
            memcpy(loss, closed->results->data + node->offset, sizeof *loss);
        if (has_loss && closed->traces->loss_terms != 0)
            *loss /= closed->traces->loss_terms;
        return has_loss;
    }
    return false;
}

/* A finished job has no gradients any more. */
bool elastic_last_loss(const struct part *part, double *loss)
{
    const struct round *closed = round_newest_closed(part);
    if (part_takes_partial_sums(part) && closed != NULL && closed->results != NULL)
        return elastic_read_loss(closed, loss);
    if (part->job->notes.has_loss)
        *loss = part->job->notes.loss;
    return part->job->notes.has_loss;
}

void scalars_write(struct text *out, const struct kept_scalar *scalars, uint32_t n)
{
    text_add(out, ",\"scalars\":{");
    for (uint32_t i = 0; i < n; i++) {
        text_add(out, i == 0 ? "" : ",");
        text_json(out, scalars[i].name);
        text_add(out, ":");
        text_real(out, scalars[i].value);
    }
    text_add(out, "}");
}

void elastic_write_metrics(struct text *out, const struct elastic_job *elastic)
{
    if (elastic == NULL || elastic->statistics.n_metrics == 0)
        return;
    text_format(out, ",\"metrics\":{\"step\":%" PRIu64,
                MIN(elastic->statistics.metrics_step, INT64_MAX));
    scalars_write(out, elastic->statistics.metrics, elastic->statistics.n_metrics);
    text_add(out, "}");
}

const struct death *elastic_death(const struct elastic_job *elastic)
{
    return elastic_job_is_finished(elastic) ? NULL : elastic_job_worst_death(elastic);
}

static void write_problems(struct text *out, const struct elastic_job *elastic, uint64_t now_ms)
{
    const struct death *death = elastic_death(elastic);
    if (death != NULL) {
        text_add(out, ",\"deaths\":{\"workers\":");
        text_uint(out, death->count);
        text_number(out, "step", death->step);
        text_number(out, "microbatch", death->microbatch);
        text_add(out, "}");
    }
    if (elastic->refusal.code != CODE_OK && !elastic_job_is_finished(elastic)) {
        text_add(out, ",\"refusal\":{\"code\":");
        text_json(out, code_name((int)elastic->refusal.code));
        text_string(out, "message", elastic->refusal.message);
        text_number(out, "age_ms", age_at(now_ms, elastic->refusal_ms));
        text_add(out, "}");
    }
}

/* As a text, because many readers of JSON round large numbers. */
static void write_run_id(struct text *out, uint64_t run)
{
    char text[24];
    snprintf(text, sizeof text, "%016" PRIx64, run);
    text_json(out, text);
}

void elastic_write_tombstones(struct text *out, const struct core *core)
{
    size_t n = 0;
    for (const struct tombstone *t = NULL; (t = tombstones_next(core, t)) != NULL;) {
        if (t->kind != TOMBSTONE_DELETED)
            continue;
        text_add(out, n++ == 0 ? "\"tombstones\":[" : ",");
        write_run_id(out, t->run);
    }
    text_add(out, n > 0 ? "]," : "");
}

static void write_member(struct text *out, const struct job_member *member, bool is_own)
{
    static const char *const stages[] = {
        [STAGE_NONE] = "absent",     [STAGE_LEFT] = "left",      [STAGE_LEAVING] = "leaving",
        [STAGE_WAITING] = "waiting", [STAGE_JOINED] = "working", [STAGE_FIRST] = "working"};
    text_format(out, "{\"id\":\"%016" PRIx64 "\"", member->id);
    text_string(out, "address", member->address);
    text_string(out, "stage", member->stage <= STAGE_FIRST ? stages[member->stage] : "unknown");
    text_bool(out, "present", member->stage != STAGE_NONE);
    text_number(out, "silent_ms", (uint64_t)member->silent_s * 1000);
    text_bool(out, "reached", is_own || member->is_reached);
    text_bool(out, "this_machine", is_own);
    text_add(out, "}");
}

void elastic_write_members(struct text *out, const struct core *core)
{
    const struct job_member own = members_own(core);
    const struct job_member *known;
    const size_t n_known = members_known(core, &known);
    if (own.id == 0)
        return;
    text_add(out, "\"members\":[");
    write_member(out, &own, true);
    for (size_t i = 0; i < n_known; i++) {
        text_add(out, ",");
        write_member(out, &known[i], false);
    }
    text_add(out, "],");
}

uint32_t elastic_exclusions(struct text *out, const struct elastic_job *elastic, uint64_t now_ms)
{
    char lines[sizeof elastic->statistics.exclusions], *rest = lines;
    uint32_t n = 0;
    if (now_ms >= elastic->statistics.exclusions_end_ms)
        return 0;
    memcpy(lines, elastic->statistics.exclusions, sizeof lines);
    for (const char *line; (line = strsep(&rest, "\n")) != NULL && line[0] != '\0'; n++)
        if (out != NULL) {
            text_add(out, n == 0 ? "" : ",");
            text_json(out, line);
        }
    return n;
}

static void write_step_times(struct text *out, const struct step_times *times)
{
    if (times->total_s <= 0)
        return;
    text_number(out, "step_us", (uint64_t)llround(times->total_s * 1e6));
    text_key(out, "phase_us");
    for (size_t i = 0; i < STEP_PHASES; i++)
        text_format(out, "%c\"%s\":%lld", i == 0 ? '{' : ',', step_phase_names[i],
                    llround(times->phase_s[i] * 1e6));
    text_add(out, "}");
}

static void write_statistics(struct text *out, const struct elastic_job *elastic, uint64_t now_ms)
{
    const struct outlook outlook = outlook_of(elastic, now_ms);
    if (outlook.limit != NULL) {
        write_step_times(out, &outlook.times);
        text_string(out, "limit", outlook.limit);
        text_string(out, "advice", outlook.advice);
    }
    if (elastic->files.step > 0) {
        text_number(out, "folder_step", elastic->files.step);
        text_number(out, "folder_age_ms", outlook.file_age_ms);
    }
    if (outlook.remaining_ms > 0)
        text_number(out, "remaining_ms", outlook.remaining_ms);
    text_number(out, "reassigned_microbatches", elastic->statistics.reassigned);
    if (now_ms < elastic->statistics.coordinator_end_ms)
        text_string(out, "coordinator", elastic->statistics.coordinator);
    text_add(out, ",\"excluded_servers\":[");
    elastic_exclusions(out, elastic, now_ms);
    text_add(out, "]");
}

static void write_events(struct text *out, const struct elastic_statistics *statistics,
                         uint64_t now_ms)
{
    const uint64_t n = statistics->n_events, first = n > RECENT_EVENTS ? n - RECENT_EVENTS : 0;
    for (uint64_t i = first; i < n; i++) {
        const struct elastic_event *event = &statistics->events[i % RECENT_EVENTS];
        text_format(out, "%s{\"id\":%" PRIu64, i == first ? "" : ",", i);
        text_number(out, "age_ms", age_at(now_ms, event->at_ms));
        text_string(out, "event", event->kind);
        text_string(out, "detail", event->detail);
        text_add(out, "}");
    }
}

/* A worker that is one step behind is only pulling the last mean. */
static void write_lag(struct text *out, const struct elastic_job *elastic)
{
    const uint64_t done = elastic_job_steps_done(elastic);
    uint64_t n_lagging = 0, steps_max = 0;
    if (elastic_job_is_finished(elastic))
        return;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (!worker_has_position(worker) || worker->status.step + 1 >= done)
            continue;
        n_lagging++;
        if (done - worker->status.step > steps_max)
            steps_max = done - worker->status.step;
    }
    if (n_lagging == 0)
        return;
    text_number(out, "lagging_workers", n_lagging);
    text_number(out, "lag_steps", steps_max);
}

void elastic_write_summary(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct elastic_job *elastic = part->job->elastic;
    text_bool(out, "elastic", true);
    double loss = NAN;
    if (elastic_last_loss(part, &loss) && !isfinite(loss))
        text_bool(out, "loss_is_non_finite", true);
    text_key(out, "loss");
    text_real(out, loss);
    elastic_write_metrics(out, elastic);
    text_number(out, "step",
                elastic != NULL ? elastic_job_steps_done(elastic) : round_open(part)->number);
    text_number(out, "live_workers", elastic != NULL ? elastic->n_workers : 0);
    if (elastic == NULL)
        return;
    text_key(out, "run");
    write_run_id(out, elastic->part->uid);
    if (elastic->planned_steps > 0)
        text_number(out, "planned_steps", elastic->planned_steps);
    if (elastic->checkpoints.current.blobs != NULL)
        text_number(out, "checkpoint_step", elastic->checkpoints.current.step);
    const uint64_t done = elastic_job_steps_done(elastic),
                   saved = elastic->checkpoints.current.step;
    text_number(out, "unsaved_steps",
                done > saved && !elastic_job_has_ended(elastic) ? done - saved : 0);
    if (elastic->timer.saved_ms != 0)
        text_number(out, "checkpoint_age_ms", age_at(now_ms, elastic->timer.saved_ms));
    text_number(out, "microbatches", elastic->spec.microbatches);
    text_number(out, "skipped_microbatches", part->skipped);
    write_lag(out, elastic);
    write_problems(out, elastic, now_ms);
    write_statistics(out, elastic, now_ms);
}

static const char *worker_activity(const struct worker *worker)
{
    if (worker->status.is_computing)
        return "computing";
    if (worker->elastic->files.writer == worker)
        return "writing a file";
    if (worker->elastic->save.saver == worker)
        return "saving";
    if (worker->status.is_sending)
        return "sending";
    if (worker->status.is_waiting)
        return "waiting";
    return worker->status.is_idle ? "idle" : "updating";
}

static uint64_t usual_microbatch_us(const struct elastic_job *elastic)
{
    uint64_t times[WORKERS_SHOWN];
    size_t n = 0;
    for (size_t i = 0; i < elastic->n_workers && n < WORKERS_SHOWN; i++)
        if (elastic->workers[i]->microbatch_us > 0)
            times[n++] = elastic->workers[i]->microbatch_us;
    return lower_median(times, n);
}

static void write_live_worker(struct text *out, const struct worker *worker, uint64_t usual_us,
                              uint64_t now_ms)
{
    text_add(out, "{\"name\":");
    text_json(out, worker->name);
    text_number(out, "step", worker->status.step);
    text_string(out, "activity", worker_activity(worker));
    if (worker->status.is_computing)
        text_number(out, "microbatch", worker->computing);
    text_number(out, "microbatch_us", worker->status.microbatch_us);
    if (usual_us > 0 && worker->status.microbatch_us / usual_us >= SLOW_FACTOR)
        text_number(out, "slowdown", worker->status.microbatch_us / usual_us);
    text_number(out, "microbatches", worker->assigned);
    text_number(out, "microbatches_before", worker->assigned_before);
    write_step_times(out, &worker->times);
    text_bool(out, "unresponsive",
              !elastic_job_is_finished(worker->elastic) && !worker_is_responsive(worker, now_ms));
    text_number(out, "silent_ms",
                worker->status.is_waiting ? 0 : age_at(now_ms, worker->status.heard_ms));
    text_add(out, "}");
}

static bool microbatch_is_open(const struct round *round, uint32_t microbatch)
{
    return !round_worker_final(round, microbatch);
}

void elastic_write_details(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct elastic_job *elastic = part->job->elastic;
    const uint64_t usual_us = elastic != NULL ? usual_microbatch_us(elastic) : 0;
    text_add(out, ",\"workers\":[");
    for (size_t i = 0; elastic != NULL && i < elastic->n_workers && i < WORKERS_SHOWN; i++) {
        text_add(out, i == 0 ? "" : ",");
        write_live_worker(out, worker_at(elastic, i), usual_us, now_ms);
    }
    text_add(out, "],\"events\":[");
    if (elastic != NULL)
        write_events(out, &elastic->statistics, now_ms);
    text_add(out, "],\"open_microbatches\":[");
    /* While a round closes, the step that is shown has all its micro-batches. */
    if (elastic != NULL && part_takes_partial_sums(part) && part->n_closing == 0 &&
        !elastic_job_is_finished(elastic))
        workers_write(out, round_open(part), UINT32_MAX, microbatch_is_open);
    text_add(out, "]");
}
