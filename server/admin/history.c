#include "admin/history.h"

#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

#include "admin/admin_internal.h"
#include "admin/history_files.h"
#include "base/stored_format.h"
#include "core/elastic/elastic_job.h"
#include "core/rounds/traces.h"

enum {
    HISTORY_FORMAT = 1,
    NODES_MAX = 512,      /* nodes of a round whose norm is written */
    BURST = 1100,         /* entries that a job may add at once */
    ENTRIES_A_SECOND = 2, /* entries that a job may add after its burst */
    LAST_ROUND_MS = 500   /* a round that no other has followed for so long is always added */
};

/* The credit that an entry must leave for more telling ones. */
enum reserve {
    RESERVE_OF_EVENT = 0,
    RESERVE_OF_FAULTY_ROUND = 30,
    RESERVE_OF_ROUND_WITH_NORMS = 60,
    RESERVE_OF_ROUND = 100
};

struct history {
    struct history_store store;
    struct history_files files;
};

static double clock_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

/* -- Entries -- */

static uint64_t next_id(struct history *h)
{
    const uint64_t now_us = (uint64_t)(clock_s() * 1e6);
    return h->store.last_id = MAX(now_us, h->store.last_id + 1);
}

static bool take_credit(struct job_history *job, enum reserve reserve)
{
    const double now = clock_s();
    const double earned = (now - job->credited_s) * ENTRIES_A_SECOND; /* at first, since 1970 */
    job->credit = fmin(job->credit + fmax(earned, 0), BURST);
    job->credited_s = now;
    if (job->credit < 1 + (double)reserve)
        return false;
    job->credit -= 1;
    return true;
}

/* Begins a JSON object, and returns its id. age_ms: how long ago it has happened */
static uint64_t begin_object(struct history *h, struct text *object, const struct round *round,
                             uint64_t age_ms)
{
    const uint64_t id = next_id(h);
    text_format(object, "{\"id\":%" PRIu64, id);
    text_string(object, "job", round->part->job->name);
    text_string(object, "part", round->part->name);
    text_number(object, "number", round->part->number);
    text_number(object, "round", round->number);
    text_format(object, ",\"time\":%.4f", clock_s() - (double)age_ms / 1000);
    return id;
}

/* Takes the memory of the text. */
static void end_object(struct history *h, struct job_history *job, enum entry_kind kind,
                       uint64_t id, struct text *object)
{
    text_add_bytes(object, "}", sizeof "}");
    if (!object->failed) {
        history_store_add(&h->store, job, kind, id, object->bytes);
        history_files_add_last_entry(&h->files, job);
    }
    text_free(object);
}

/* -- Rounds -- */

/* arrival: seconds from the opening of the round to the final push */
static void write_arrivals(struct text *out, const struct traces *traces, uint64_t opened_ms)
{
    text_add(out, ",\"workers\":[");
    for (uint32_t i = 0; i < traces->n_workers; i++) {
        const struct worker_trace *trace = &traces->workers[i];
        double arrival = ((double)trace->final_ms - (double)opened_ms) / 1000;
        text_add(out, i == 0 ? "{\"worker\":" : ",{\"worker\":");
        text_uint(out, trace->worker);
        text_key(out, "arrival");
        text_real(out, trace->final_ms == 0 ? NAN : arrival);
        text_key(out, "norm");
        text_real(out, traces->skips_norms ? NAN : sqrt(trace->squares));
        text_number(out, "repeats", trace->repeats);
        scalars_write(out, trace->scalars, trace->n_scalars);
        text_add(out, "}");
    }
    text_add(out, "]");
}

static void write_norms(struct text *out, const struct round *round, size_t nodes)
{
    text_add(out, ",\"norms\":[");
    for (size_t i = 0; i < nodes && i < NODES_MAX; i++) {
        text_add(out, i == 0 ? "" : ",");
        text_real(out, round->results == NULL ? 0 : sqrt(round->results->nodes[i].squares));
    }
    text_add(out, "]");
}

static void write_step(struct text *out, const struct round *round)
{
    double loss = NAN;
    const bool has_loss = elastic_read_loss(round, &loss);
    text_add(out, ",\"workers\":[]");
    text_key(out, "loss");
    text_real(out, loss);
    if (has_loss && !isfinite(loss))
        text_bool(out, "non_finite", true);
    text_number(out, "skipped_microbatches", round->skipped);
    elastic_write_metrics(out, round->part->job->elastic);
}

static void add_round(struct history *h, struct job_history *job, const struct round *round,
                      uint64_t age_ms)
{
    const struct part *part = round->part;
    struct text object = {0};
    const uint64_t id = begin_object(h, &object, round, age_ms);
    text_key(&object, "seconds");
    text_real(&object, (double)(round->closed_ms - round->opened_ms) / 1000);
    text_number(&object, "pushes", round->pushes);
    text_number(&object, "bytes", round->bytes);
    if (part_shows_elastic_job(part))
        write_step(&object, round);
    else
        write_arrivals(&object, round->traces, round->opened_ms);
    if (part_has_quorum(part))
        text_bool(&object, "quorum", true);
    write_norms(&object, round, round->traces->skips_norms ? 0 : part->tape.size);
    end_object(h, job, ENTRY_ROUND, id, &object);
    job->next_round = round->number + 1;
}

static enum reserve reserve_of(const struct round *round)
{
    if (round->traces->has_non_finite)
        return RESERVE_OF_FAULTY_ROUND;
    return round->traces->skips_norms ? RESERVE_OF_ROUND : RESERVE_OF_ROUND_WITH_NORMS;
}

static bool has_history(const struct part *part)
{
    return !part->internal && part == job_main_part(part->job);
}

void history_add_round(struct history *h, const struct round *round)
{
    struct job *of_core = round->part->job;
    struct job_history *job =
        has_history(round->part) ? history_store_job(&h->store, of_core->name) : NULL;
    double loss;
    if (job == NULL)
        return;
    if (part_shows_elastic_job(round->part) && elastic_read_loss(round, &loss)) {
        of_core->notes.has_loss = true;
        job->facts.steps = round->number + 1;
        job->facts.loss = of_core->notes.loss = loss;
        traces_note_number(round, "loss", loss, NO_WORKER, round->closed_ms);
    }
    if (take_credit(job, reserve_of(round)))
        add_round(h, job, round, 0);
    history_store_trim(&h->store);
}

/* -- Events -- */

static void add_event(struct history *h, struct job_history *job, const struct part *part,
                      const char *event, const char *detail)
{
    struct text object = {0};
    if (job == NULL || !take_credit(job, RESERVE_OF_EVENT))
        return;
    const uint64_t id = begin_object(h, &object, round_open(part), 0);
    text_string(&object, "event", event);
    text_string(&object, "detail", detail);
    end_object(h, job, ENTRY_EVENT, id, &object);
}

void history_add_event(struct history *h, const struct part *part, const char *event,
                       const char *detail)
{
    if (!part->deleted && !part->internal)
        add_event(h, history_store_job(&h->store, part->job->name), part, event, detail);
    history_store_trim(&h->store);
}

static void add_wait(struct history *h, struct job_history *job, const struct round *open)
{
    struct text workers = {0};
    const bool is_one = open->part->rules.world_size - open->n_final == 1;
    text_add(&workers, is_one ? "worker " : "workers ");
    workers_write(&workers, open, MISSING_SHOWN, round_worker_missing);
    text_add_bytes(&workers, "", 1);
    if (!workers.failed && open->n_final < open->part->rules.world_size)
        add_event(h, job, open->part, "workers missing", workers.bytes);
    text_free(&workers);
}

/* -- Jobs -- */

/* An elastic job is made again after a failover, or when a server has forgotten it. */
void history_note_creation(struct history *h, const struct part *part)
{
    const uint64_t run = part->kind == PART_CHECKPOINT ? part->uid : part->placement.run;
    struct job_history *job = history_store_job(&h->store, part->job->name);
    if (job == NULL)
        return;
    const bool is_new = run != 0 ? run != job->facts.run : part->job->n_parts == 1;
    if (is_new) {
        history_store_clear(&h->store, job);
        job->facts.created = next_id(h);
        job->facts.run = run;
        history_files_add_facts(&h->files, job);
    }
    part->job->notes.created = job->facts.created;
    history_store_trim(&h->store);
}

/* A loss is outdated if the job has gone on with another server, or back to a checkpoint. */
static void note_loss(const struct job_facts *facts, struct job *job)
{
    job->notes.has_loss = job->elastic != NULL && facts->steps != 0 &&
                          facts->steps == elastic_job_steps_done(job->elastic);
    job->notes.loss = facts->loss;
}

static void review_job(struct history *h, struct job_history *job, const struct part *part,
                       uint64_t now_ms, bool is_last)
{
    const struct activity activity = activity_of(part, now_ms, false);
    const struct round *closed = round_newest_closed(part), *open = round_open(part);
    const struct job_facts before = job->facts;
    if (closed != NULL && closed->traces->has_offers && closed->number + 1 != job->next_round &&
        !part->internal && (is_last || age_at(now_ms, closed->closed_ms) >= LAST_ROUND_MS))
        add_round(h, job, closed, age_at(now_ms, closed->closed_ms));
    if (activity.misses_workers && !part->internal && job->facts.waited != open->number + 1) {
        job->facts.waited = open->number + 1;
        add_wait(h, job, open);
    }
    note_loss(&job->facts, part->job);
    if (!activity.is_finished)
        job->facts.finished = 0;
    else if (job->facts.finished == 0 || job->since_ms < activity.since_ms)
        job->facts.finished = next_id(h) - 1000 * age_at(now_ms, activity.since_ms);
    job->since_ms = activity.since_ms;
    if (job->facts.waited != before.waited || job->facts.finished != before.finished)
        history_files_add_facts(&h->files, job);
}

void history_review(struct history *h, uint64_t now_ms, bool is_last)
{
    for (const struct job *job = NULL; (job = core_next_job(h->store.core, job)) != NULL;) {
        struct job_history *known = history_store_job(&h->store, job->name);
        if (known != NULL)
            review_job(h, known, job_main_part(job), now_ms, is_last);
    }
    history_store_trim(&h->store);
}

/* A job that has finished just before a crash has only the time of its last entry.
 * origin_ms: the time of day at which the core's clock was 0 */
static void restore_job(struct history *h, struct job_history *job, const struct part *part,
                        uint64_t origin_ms)
{
    struct job_notes *notes = &part->job->notes;
    const bool is_finished = activity_of(part, part->created_ms, false).is_finished;
    job->since_ms = part->created_ms;
    if (is_finished && job->facts.finished == 0) {
        job->facts.finished = job_history_last_id(job);
        history_files_add_facts(&h->files, job);
    }
    /* The files of 0.18.0 name no run, so the job would seem new when its workers return. */
    if (job->facts.run == 0 && part->job->elastic != NULL)
        job->facts.run = part->job->elastic->part->uid;
    notes->created = job->facts.created;
    note_loss(&job->facts, part->job);
    if (is_finished && job->facts.finished != 0) /* the core counts from created_ms on */
        notes->finished_before_ms =
            age_at(origin_ms + part->created_ms, job->facts.finished / 1000);
    add_event(h, job, part, "server restarted",
              is_finished ? "the job had finished" : "the job was restored");
}

bool history_write(const struct history *h, const char *job, uint64_t after, struct text *out)
{
    return history_store_write(&h->store, job, after, out);
}

enum code history_check_format(const char *folder, struct error *error)
{
    static const char *const names[] = {"history", "history.old"};
    enum code code = CODE_OK;
    for (size_t i = 0; i < sizeof names / sizeof *names && code == CODE_OK; i++) {
        char path[PATH_MAX];
        snprintf(path, sizeof path, "%s/%s", folder, names[i]);
        code = stored_format_check_file(path, HISTORY_FORMAT, error);
    }
    return code;
}

void history_open(struct history *h, const char *folder, uv_mutex_t *mutex, uint64_t now_ms)
{
    const uint64_t origin_ms = (uint64_t)(clock_s() * 1000) - now_ms;
    history_files_open(&h->files, folder, &h->store, mutex);
    uv_mutex_lock(mutex);
    for (const struct job *job = NULL; (job = core_next_job(h->store.core, job)) != NULL;) {
        struct job_history *known = history_store_job(&h->store, job->name);
        if (known != NULL && job_main_part(job)->restored)
            restore_job(h, known, job_main_part(job), origin_ms);
    }
    uv_mutex_unlock(mutex);
}

struct history *history_new(const struct core *core)
{
    struct history *h = calloc(1, sizeof *h);
    if (h != NULL)
        history_store_init(&h->store, core);
    return h;
}

void history_free(struct history *h)
{
    if (h == NULL)
        return;
    history_files_close(&h->files);
    history_store_free(&h->store);
    free(h);
}
