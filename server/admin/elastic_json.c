/* What people see of an elastic job: its progress, its workers, and what keeps it from finishing. */
#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "admin/http.h"
#include "core/elastic/elastic_job.h"
#include "core/elastic/tombstones.h"

enum {
    WORKERS_SHOWN = 1024 /* more workers would keep the core's mutex for too long */
};

bool part_shows_training(const struct part *part)
{
    return part->elastic && !part->deleted && part == job_main_part(part->job);
}

/* The node is checked, because a client can mark any node as the loss. */
double elastic_loss(const struct round *closed)
{
    double loss = NAN;
    if (closed == NULL || closed->results == NULL)
        return loss;
    for (size_t i = closed->part->tape.size; i-- > 0;) {
        const struct node *node = &closed->part->tape.nodes[i];
        if (!node->is_loss)
            continue;
        if (node->dtype == DTYPE_F64 && node->ndim == 0 &&
            closed->results->nodes[i].contributions > 0)
            memcpy(&loss, closed->results->data + node->offset, sizeof loss);
        break;
    }
    return loss;
}

const struct death *elastic_death(const struct training *training)
{
    return training_is_finished(training) ? NULL : training_worst_death(training);
}

static void write_problems(struct text *out, const struct training *training, uint64_t now_ms)
{
    const struct death *death = elastic_death(training);
    if (death != NULL) {
        text_add(out, ",\"deaths\":{\"workers\":");
        text_uint(out, death->count);
        text_number(out, "step", death->step);
        text_number(out, "microbatch", death->microbatch);
        text_add(out, "}");
    }
    if (training->refusal.code != CODE_OK && !training_is_finished(training)) {
        text_add(out, ",\"refusal\":{\"code\":");
        text_json(out, code_name((int)training->refusal.code));
        text_string(out, "message", training->refusal.message);
        text_number(out, "age_ms", age_at(now_ms, training->refusal_ms));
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
    uint64_t age = 0;
    for (uint64_t run; (run = tombstones_at(core, age)) != 0; age++) {
        text_add(out, age == 0 ? "\"tombstones\":[" : ",");
        write_run_id(out, run);
    }
    text_add(out, age > 0 ? "]," : "");
}

void elastic_write_summary(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct training *training = part->job->training;
    text_bool(out, "elastic", true);
    text_key(out, "loss");
    text_real(out, elastic_loss(round_newest_closed(part)));
    text_number(out, "step",
                training != NULL ? training_steps_done(training) : round_open(part)->number);
    text_number(out, "live_workers", training != NULL ? training->n_workers : 0);
    if (training == NULL)
        return;
    text_key(out, "run");
    write_run_id(out, training->part->uid);
    if (training->planned_steps > 0)
        text_number(out, "planned_steps", training->planned_steps);
    if (training->checkpoints.current.pieces != NULL)
        text_number(out, "checkpoint_step", training->checkpoints.current.step);
    text_number(out, "microbatches", training->spec.microbatches);
    text_number(out, "skipped_microbatches", part->skipped);
    write_problems(out, training, now_ms);
}

static const char *worker_activity(const struct worker *worker)
{
    if (worker->facts.is_computing)
        return "computing";
    if (worker->training->saver == worker)
        return "saving";
    if (worker->facts.is_sending)
        return "sending";
    if (worker->facts.is_waiting)
        return "waiting";
    return worker->facts.is_leaving ? "idle" : "updating";
}

static void write_live_worker(struct text *out, const struct worker *worker, uint64_t now_ms)
{
    text_add(out, "{\"name\":");
    text_json(out, worker->name);
    text_number(out, "step", worker->facts.step);
    text_string(out, "activity", worker_activity(worker));
    if (worker->facts.is_computing)
        text_number(out, "microbatch", worker->computing);
    text_number(out, "microbatch_us", worker->facts.microbatch_us);
    text_number(out, "microbatches", worker->dealt);
    text_number(out, "microbatches_before", worker->dealt_before);
    text_number(out, "silent_ms",
                worker->facts.is_waiting ? 0 : age_at(now_ms, worker->facts.heard_ms));
    text_add(out, "}");
}

static bool microbatch_is_open(const struct round *round, uint32_t microbatch)
{
    return !round_worker_final(round, microbatch);
}

void elastic_write_details(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct training *training = part->job->training;
    text_add(out, ",\"workers\":[");
    for (size_t i = 0; training != NULL && i < training->n_workers && i < WORKERS_SHOWN; i++) {
        text_add(out, i == 0 ? "" : ",");
        write_live_worker(out, training_worker(training, i), now_ms);
    }
    text_add(out, "],\"open_microbatches\":[");
    /* While a round closes, the step that is shown has all its micro-batches. */
    if (training != NULL && part_takes_partial_sums(part) && part->n_closing == 0 &&
        !training_is_finished(training))
        workers_write(out, round_open(part), UINT32_MAX, microbatch_is_open);
    text_add(out, "]");
}
