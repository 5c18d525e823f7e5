/* The page /metrics. */
#include <dirent.h>
#include <inttypes.h>
#include <math.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <unistd.h>

#include "admin/admin_internal.h"
#include "admin/outlook.h"
#include "core/rounds/id_tables.h"

/* A metric without labels: one uint64_t in a struct. */
struct metric {
    const char *name;
    const char *type;
    const char *help;
    size_t offset;
};

#define COUNTER(of, member, name, help)                                          \
    {                                                                            \
        "gradfoldd_" name "_total", "counter", help, offsetof(struct of, member) \
    }
#define GAUGE(of, member, name, help)                                 \
    {                                                                 \
        "gradfoldd_" name, "gauge", help, offsetof(struct of, member) \
    }

static const struct metric core_metrics[] = {
    GAUGE(core_stats, jobs, "jobs", "Number of jobs on the server."),
    COUNTER(core_stats, pushes_accepted, "pushes_accepted", "Pushes that the server accepted."),
    COUNTER(core_stats, pushes_duplicate, "pushes_duplicate",
            "Repeated pushes that the server did not count again."),
    COUNTER(core_stats, pushes_continued, "pushes_continued",
            "Pushes that resumed where a lost connection had stopped."),
    COUNTER(
        core_stats, pushes_discarded, "pushes_discarded",
        "Accepted pushes that were not added: the round closed before the worker's final push."),
    COUNTER(core_stats, contributions_accepted, "contributions_accepted",
            "Tensors in accepted pushes that are added to a sum."),
    COUNTER(core_stats, contributions_ignored, "contributions_ignored",
            "Tensors in accepted pushes for nodes that require no gradient."),
    COUNTER(core_stats, accepted_bytes, "accepted_bytes", "Tensor bytes in accepted pushes."),
    COUNTER(core_stats, rounds_closed, "rounds_closed", "Rounds that the server closed."),
    COUNTER(core_stats, folds, "folds", "Started folds. A fold adds tensors to sums."),
    COUNTER(core_stats, folds_early, "folds_early",
            "Folds made before their round closed, to free staging memory."),
    COUNTER(core_stats, folded_bytes, "folded_bytes", "Tensor bytes that were added to sums."),
    COUNTER(core_stats, folds_in_place, "folds_in_place",
            "Started folds that read the tensors of a round directly from shared memory."),
    COUNTER(core_stats, rounds_in_place, "rounds_in_place",
            "Rounds whose sums were computed directly from shared memory."),
    COUNTER(core_stats, jobs_removed, "jobs_removed", "Inactive jobs that the server deleted."),
    GAUGE(core_stats, memory_used, "memory_used_bytes",
          "Memory that a new job cannot get, because other jobs have reserved it."),
    GAUGE(core_stats, memory_max, "memory_limit_bytes",
          "Memory that all jobs can reserve together, most of --memory."),
    COUNTER(core_stats, memory_refusals, "memory_refusals",
            "Requests that were refused because their job could not reserve more memory."),
    GAUGE(core_stats, memory_borrowed, "memory_borrowed_bytes",
          "Unreserved memory that jobs have borrowed for pushes and sums."),
    GAUGE(core_stats, memory_kept, "memory_kept_bytes",
          "Free memory that the server keeps for the next pushes and sums."),
    GAUGE(core_stats, staging_used, "staging_used_bytes",
          "Memory in use for pushes that are not folded yet (staging)."),
    GAUGE(core_stats, results_used, "results_used_bytes", "Memory in use for the sums of rounds."),
    GAUGE(core_stats, views, "views",
          "Pulls whose sums clients on this machine read directly from server memory."),
    GAUGE(core_stats, view_bytes, "view_bytes",
          "Memory of the sums that clients on this machine read directly."),
    GAUGE(core_stats, accumulators_used, "accumulators_used_bytes",
          "Memory in use for intermediate sums of early folds (accumulators)."),
    GAUGE(core_stats, pushes_waiting, "pushes_waiting", "Pushes that wait for staging memory."),
    GAUGE(core_stats, pushes_waiting_in_place, "pushes_waiting_in_place",
          "Final pushes in shared memory that wait for the final pushes of other workers."),
    GAUGE(core_stats, pulls_waiting, "pulls_waiting", "Pulls that wait for their sums."),
    GAUGE(core_stats, bodies_receiving, "bodies_receiving",
          "Pushes whose tensors are being received."),
    GAUGE(core_stats, folds_running, "folds_running",
          "Parts of folds that run or wait for a thread."),
};

static const struct metric network_metrics[] = {
    GAUGE(admin_numbers, connections, "connections", "Open connections of workers."),
    GAUGE(admin_numbers, connections_max, "connections_limit",
          "Limit of the connections of workers (--max-connections)."),
    COUNTER(admin_numbers, connections_accepted, "connections_accepted",
            "Connections of workers that the server accepted."),
    COUNTER(admin_numbers, connections_refused, "connections_refused",
            "Connections that the server refused or closed because of --max-connections."),
    COUNTER(admin_numbers, connections_timed_out, "connections_timed_out",
            "Connections closed because no data moved for --idle-timeout."),
    COUNTER(admin_numbers, accept_pauses, "accept_pauses",
            "Times that the server stopped accepting connections, for lack of file descriptors."),
    COUNTER(admin_numbers, requests_received, "requests_received",
            "Requests received from workers."),
    COUNTER(admin_numbers, frames_malformed, "frames_malformed",
            "Frames that the server refused because they were malformed or too large."),
    COUNTER(admin_numbers, unauthenticated, "unauthenticated",
            "Requests of workers that the server refused because of a missing or wrong token."),
    COUNTER(admin_numbers, permission_denied, "permission_denied",
            "Requests of workers that the server refused because their token does not allow them."),
    GAUGE(admin_numbers, insecure, "insecure",
          "1 if the server uses neither TLS nor tokens (--insecure), else 0."),
    GAUGE(admin_numbers, certificate_end_s, "certificate_expires_timestamp_seconds",
          "Expiry of the server's certificate, in seconds since 1970-01-01 UTC; 0 without TLS."),
    COUNTER(admin_numbers, bytes_received, "received_bytes", "Bytes received from workers."),
    COUNTER(admin_numbers, bytes_sent, "sent_bytes", "Bytes sent to workers."),
};

static const struct metric state_metrics[] = {
    GAUGE(admin_numbers, state_restored_jobs, "state_restored_jobs",
          "Jobs that the server restored from the state directory when it started."),
    GAUGE(admin_numbers, state_restored_pushes, "state_restored_pushes",
          "Pushes of open rounds that the server restored when it started."),
    GAUGE(admin_numbers, state_free_bytes, "state_free_bytes",
          "Free space in the file system of the state directory."),
    GAUGE(admin_numbers, state_size_bytes, "state_size_bytes",
          "Size of the file system of the state directory."),
    GAUGE(admin_numbers, state_full, "state_full",
          "1 while workers have to wait because the state directory is full, else 0."),
    GAUGE(admin_numbers, state_deleted, "state_deleted",
          "1 if somebody has deleted the state directory: jobs end with the server. Else 0."),
};

#define COUNT(array) (sizeof(array) / sizeof *(array))

static void write_metric_head(struct text *out, const char *name, const char *type,
                              const char *help)
{
    text_format(out, "# HELP %s %s\n# TYPE %s %s\n", name, help, name, type);
}

static void write_metric(struct text *out, const char *name, const char *type, const char *help,
                         uint64_t value)
{
    write_metric_head(out, name, type, help);
    text_format(out, "%s %" PRIu64 "\n", name, value);
}

static void write_metrics(struct text *out, const struct metric *metrics, size_t n,
                          const void *from)
{
    for (size_t i = 0; i < n; i++) {
        const uint64_t *value = (const void *)((const char *)from + metrics[i].offset);
        write_metric(out, metrics[i].name, metrics[i].type, metrics[i].help, *value);
    }
}

static void write_server(struct text *out, const struct admin *admin)
{
    const struct admin_config *config = &admin->config;
    write_metric_head(
        out, "gradfoldd_build_info", "gauge",
        "Version and CPU instructions (--kernels) of the server; the value is always 1.");
    text_format(out, "gradfoldd_build_info{version=\"%s\",kernels=\"%s\"} 1\n", config->version,
                config->kernels);
    write_metric(out, "gradfoldd_ready", "gauge",
                 "1 while the server accepts requests and its disk responds, else 0.",
                 admin->state == ADMIN_READY);
    write_metric(out, "gradfoldd_log_lines_lost_total", "counter",
                 "Log lines lost because standard error was not read fast enough.",
                 config->log == NULL ? 0 : config->log->lost);
    write_metric(out, "gradfoldd_http_requests_total", "counter",
                 "HTTP requests on the admin address.", admin->requests);
    write_metric(out, "gradfoldd_http_connections", "gauge",
                 "Open HTTP connections on the admin address.", admin->n_connections);
}

static void write_replies(struct text *out, const struct core_stats *stats)
{
    write_metric_head(out, "gradfoldd_replies_total", "counter",
                      "Replies to requests of workers, by result code.");
    for (int code = 0; code < CODE_COUNT; code++)
        text_format(out, "gradfoldd_replies_total{code=\"%s\"} %" PRIu64 "\n", code_name(code),
                    stats->replies[code]);
}

/* -- Jobs -- */

enum job_metric {
    JOB_WORKERS,
    JOB_OPEN_ROUND,
    JOB_FINAL_WORKERS,
    JOB_OPEN_ROUND_AGE,
    JOB_STALLED,
    JOB_MEMORY,
    JOB_STORED_ROWS,
    JOB_FULLEST_TABLE,
    JOB_ACTIVE_WORKERS,
    JOB_LEFT_WORKERS,
    JOB_SILENT_WORKERS,
    JOB_EXPORT_AGE,
    JOB_NON_FINITE,
    JOB_STEP,
    JOB_PLANNED_STEPS,
    JOB_CHECKPOINT_STEP,
    JOB_FINISHED,
    JOB_LIVE_WORKERS,
    JOB_DEATHS,
    JOB_SKIPPED,
    JOB_REFUSAL_AGE,
    JOB_REMAINING,
    JOB_CHECKPOINT_AGE,
    JOB_FOLDER_STEP,
    JOB_FOLDER_AGE,
    JOB_UNRESPONSIVE,
    JOB_JOINED,
    JOB_LOST,
    JOB_REASSIGNED,
    JOB_COORDINATOR,
    JOB_EXCLUDED,
    JOB_LOSS,     /* a real number */
    JOB_REFUSALS, /* has a sample for each code */
    JOB_OPTIMIZERS,
    JOB_PHASES,
    JOB_LIMIT,
    JOB_WORKER_PHASES,
    JOB_METRICS
};

static const struct {
    const char *name;
    const char *type;
    const char *help;
} job_metric_heads[JOB_METRICS] = {
    [JOB_WORKERS] = {"gradfoldd_job_workers", "gauge",
                     "Number of workers of the job, unless it is elastic."},
    [JOB_OPEN_ROUND] = {"gradfoldd_job_open_round", "gauge", "Number of the job's open round."},
    [JOB_FINAL_WORKERS] =
        {"gradfoldd_job_final_workers", "gauge",
         "Workers that have sent their final push of the job's open round; 0 for an elastic job."},
    [JOB_OPEN_ROUND_AGE] =
        {"gradfoldd_job_open_round_age_seconds", "gauge",
         "Time since the job's open round was opened; 0 if the job is finished."},
    [JOB_STALLED] = {"gradfoldd_job_stalled_seconds", "gauge",
                     "Time since the job last made progress, if it is much longer than a round "
                     "takes and the job is not finished; else 0."},
    [JOB_MEMORY] = {"gradfoldd_job_memory_bytes", "gauge",
                    "Memory that the job has reserved, and that a new job cannot get."},
    [JOB_STORED_ROWS] = {"gradfoldd_job_stored_rows", "gauge",
                         "Rows in use in all of the job's tables with raw ids."},
    [JOB_FULLEST_TABLE] =
        {"gradfoldd_job_fullest_table_percent", "gauge",
         "Rows in use in the job's fullest table with raw ids, in percent of its capacity."},
    [JOB_OPTIMIZERS] = {"gradfoldd_job_optimizer", "gauge",
                        "1 for each optimizer that a node of the job's held weights has."},
    [JOB_ACTIVE_WORKERS] = {"gradfoldd_job_workers_active", "gauge",
                            "Workers that push at their usual pace, unless the job is elastic."},
    [JOB_LEFT_WORKERS] = {"gradfoldd_job_workers_left", "gauge",
                          "Workers that have ended normally, unless the job is elastic."},
    [JOB_EXPORT_AGE] =
        {"gradfoldd_job_export_age_seconds", "gauge",
         "Age of the last export of the job's held weights since the server started."},
    [JOB_SILENT_WORKERS] =
        {"gradfoldd_job_workers_lost", "gauge",
         "Workers that have vanished or fallen silent, unless the job is elastic."},
    [JOB_NON_FINITE] = {"gradfoldd_job_non_finite_total", "counter",
                        "Losses, metrics and scalars of the job that were NaN or infinite."},
    [JOB_STEP] = {"gradfoldd_job_step", "gauge", "Steps that the elastic job has done."},
    [JOB_PLANNED_STEPS] = {"gradfoldd_job_planned_steps", "gauge",
                           "Steps that the workers of the elastic job plan to do."},
    [JOB_CHECKPOINT_STEP] = {"gradfoldd_job_checkpoint_step", "gauge",
                             "Step of the newest checkpoint of the elastic job."},
    [JOB_FINISHED] = {"gradfoldd_job_finished", "gauge",
                      "1 if the elastic job has done its planned steps or a worker has called "
                      "finish(), else 0."},
    [JOB_LIVE_WORKERS] = {"gradfoldd_job_live_workers", "gauge",
                          "Connected workers of the elastic job."},
    [JOB_DEATHS] =
        {"gradfoldd_job_microbatch_deaths", "gauge",
         "Most workers that the elastic job has lost in one micro-batch of its unfinished step."},
    [JOB_SKIPPED] =
        {"gradfoldd_job_skipped_microbatches_total", "counter",
         "Micro-batches that workers of the elastic job have pushed with the weight 0."},
    [JOB_REFUSAL_AGE] = {"gradfoldd_job_refusal_age_seconds", "gauge",
                         "Time since the server last refused the elastic job for lack of space or "
                         "memory, or for bad data."},
    [JOB_REMAINING] = {"gradfoldd_job_remaining_seconds", "gauge",
                       "Estimated time until the elastic job has done its planned steps."},
    [JOB_CHECKPOINT_AGE] = {"gradfoldd_job_checkpoint_age_seconds", "gauge",
                            "Age of the newest checkpoint of the elastic job on this server."},
    [JOB_FOLDER_STEP] = {"gradfoldd_job_folder_step", "gauge",
                         "Step of the elastic job's newest file in the checkpoint folder."},
    [JOB_FOLDER_AGE] = {"gradfoldd_job_folder_age_seconds", "gauge",
                        "Age of the elastic job's newest file in the checkpoint folder."},
    [JOB_UNRESPONSIVE] = {"gradfoldd_job_unresponsive_workers", "gauge",
                          "Connected workers of the elastic job whose heartbeats are overdue."},
    [JOB_JOINED] = {"gradfoldd_job_joined_workers_total", "counter",
                    "Workers that have joined the elastic job."},
    [JOB_LOST] = {"gradfoldd_job_lost_workers_total", "counter",
                  "Workers of the elastic job that disconnected without notice."},
    [JOB_REASSIGNED] = {"gradfoldd_job_reassigned_microbatches_total", "counter",
                        "Micro-batches of the elastic job that were assigned again."},
    [JOB_COORDINATOR] = {"gradfoldd_job_coordinator", "gauge",
                         "1 if this server coordinates workers of the elastic job, else 0."},
    [JOB_EXCLUDED] = {"gradfoldd_job_excluded_servers", "gauge",
                      "Servers that a worker of the elastic job cannot use."},
    [JOB_PHASES] = {"gradfoldd_job_step_seconds", "gauge",
                    "Mean time of a step of the elastic job, by phase."},
    [JOB_LIMIT] = {"gradfoldd_job_limit", "gauge",
                   "Always 1. More workers help the elastic job if `limit` is computing."},
    [JOB_WORKER_PHASES] = {"gradfoldd_job_worker_step_seconds", "gauge",
                           "Mean time of a step of the elastic job, by worker and phase."},
    [JOB_LOSS] = {"gradfoldd_job_loss", "gauge", "Mean loss in the last step of the elastic job."},
    [JOB_REFUSALS] = {"gradfoldd_job_refusals_total", "counter",
                      "Refused requests of the job's workers that need an operator's attention, by "
                      "result code."},
};

/* Other refusals are normal: clients handle them. */
static const enum code faults[] = {
    CODE_UNKNOWN_NODE,      CODE_SHAPE_MISMATCH,    CODE_DTYPE_MISMATCH,  CODE_NON_FINITE,
    CODE_CONFLICT,          CODE_CHECKSUM_MISMATCH, CODE_UNAUTHENTICATED, CODE_OUT_OF_RANGE,
    CODE_PERMISSION_DENIED, CODE_RESOURCE_EXHAUSTED};

enum {
    WORKERS_WITH_METRICS = 64 /* of each job, to bound the number of time series */
};

struct worker_figures {
    char name[LIMIT_HOST + 1];
    uint64_t number; /* distinguishes workers of the same name */
    struct step_times times;
};

/* Copied from the core, because writing text takes too long for its lock. */
struct job_figures {
    char name[LIMIT_NAME + 1];
    bool has_value[JOB_LOSS];
    uint64_t values[JOB_LOSS];
    unsigned optimizer_kinds; /* as in struct part */
    bool has_loss;
    double loss;
    uint64_t refused[COUNT(faults)];
    const char *limit; /* NULL: `times` is unknown */
    struct step_times times;
    struct worker_figures *workers;
    size_t n_workers;
};

static void set_figure(struct job_figures *figures, enum job_metric metric, uint64_t value)
{
    figures->has_value[metric] = true;
    figures->values[metric] = value;
}

static void read_statistics(const struct elastic_job *elastic, uint64_t now_ms,
                            struct job_figures *figures)
{
    const struct outlook outlook = outlook_of(elastic, now_ms);
    if (outlook.remaining_ms > 0)
        set_figure(figures, JOB_REMAINING, outlook.remaining_ms / 1000);
    if (elastic->timer.saved_ms != 0)
        set_figure(figures, JOB_CHECKPOINT_AGE, age_at(now_ms, elastic->timer.saved_ms) / 1000);
    if (elastic->files.step > 0) {
        set_figure(figures, JOB_FOLDER_STEP, elastic->files.step);
        set_figure(figures, JOB_FOLDER_AGE, outlook.file_age_ms / 1000);
    }
    set_figure(figures, JOB_UNRESPONSIVE, outlook.unresponsive_workers);
    set_figure(figures, JOB_JOINED, elastic->statistics.joined_workers);
    set_figure(figures, JOB_LOST, elastic->statistics.lost_workers);
    set_figure(figures, JOB_REASSIGNED, elastic->statistics.reassigned);
    set_figure(figures, JOB_COORDINATOR, elastic->n_workers > 0);
    set_figure(figures, JOB_EXCLUDED, elastic_exclusions(NULL, elastic, now_ms));
    if (outlook.limit == NULL)
        return;
    figures->limit = outlook.limit;
    figures->times = outlook.times;
    const size_t n = MIN(elastic->n_workers, WORKERS_WITH_METRICS);
    figures->workers = calloc(n, sizeof *figures->workers);
    for (size_t i = 0; figures->workers != NULL && i < n; i++) {
        const struct worker *worker = worker_at(elastic, i);
        struct worker_figures *copy = &figures->workers[figures->n_workers++];
        *copy = (struct worker_figures){.number = worker->number, .times = worker->times};
        for (size_t k = 0; worker->name[k] != '\0'; k++) /* so the label needs no escaping */
            copy->name[k] = strchr("\"\\\n", worker->name[k]) != NULL ? '_' : worker->name[k];
    }
}

static void read_elastic_job(const struct elastic_job *elastic, uint64_t now_ms,
                             struct job_figures *figures)
{
    const struct part *part = job_main_part(elastic->part->job);
    const struct death *death = elastic_death(elastic);
    set_figure(figures, JOB_STEP, elastic_job_steps_done(elastic));
    if (elastic->planned_steps > 0)
        set_figure(figures, JOB_PLANNED_STEPS, elastic->planned_steps);
    if (elastic->checkpoints.current.blobs != NULL)
        set_figure(figures, JOB_CHECKPOINT_STEP, elastic->checkpoints.current.step);
    set_figure(figures, JOB_FINISHED, elastic_job_is_finished(elastic));
    set_figure(figures, JOB_LIVE_WORKERS, elastic->n_workers);
    set_figure(figures, JOB_DEATHS, death != NULL ? death->count : 0);
    set_figure(figures, JOB_SKIPPED, part->skipped);
    if (elastic->refusal.code != CODE_OK)
        set_figure(figures, JOB_REFUSAL_AGE, age_at(now_ms, elastic->refusal_ms) / 1000);
    read_statistics(elastic, now_ms, figures);
    figures->has_loss = elastic_last_loss(part, &figures->loss);
}

static void read_figures(const struct core *core, const struct job *job,
                         const struct admin_numbers *numbers, struct job_figures *figures)
{
    const uint64_t now_ms = numbers->now_ms;
    const struct round *open = round_open(job_main_part(job));
    const struct activity activity = activity_of(open->part, now_ms, numbers->state_full != 0);
    const bool is_elastic = part_shows_elastic_job(open->part);
    *figures = (struct job_figures){0};
    memcpy(figures->name, job->name, sizeof job->name);
    if (!is_elastic) {
        set_figure(figures, JOB_WORKERS, open->part->rules.world_size);
        const struct worker_counts workers = workers_count(open->part, now_ms);
        set_figure(figures, JOB_ACTIVE_WORKERS, workers.of[WORKER_ACTIVE]);
        set_figure(figures, JOB_LEFT_WORKERS, workers.of[WORKER_LEFT]);
        set_figure(figures, JOB_SILENT_WORKERS, workers.of[WORKER_LOST]);
    }
    if (open->part->last_export_ms != 0)
        set_figure(figures, JOB_EXPORT_AGE, age_at(now_ms, open->part->last_export_ms) / 1000);
    set_figure(figures, JOB_NON_FINITE, job->notes.non_finite.count);
    set_figure(figures, JOB_OPEN_ROUND, open->number);
    set_figure(figures, JOB_FINAL_WORKERS, is_elastic ? 0 : open->n_final);
    set_figure(figures, JOB_OPEN_ROUND_AGE,
               activity.is_finished ? 0 : age_at(now_ms, open->opened_ms) / 1000);
    set_figure(figures, JOB_STALLED, activity.silent_ms / 1000);
    set_figure(figures, JOB_MEMORY, core_memory_held(core, job));
    figures->optimizer_kinds = open->part->optimizer_kinds;
    const struct rows_in_use rows = id_tables_count(open->part);
    if (rows.capacity > 0) {
        set_figure(figures, JOB_STORED_ROWS, rows.stored);
        set_figure(figures, JOB_FULLEST_TABLE, rows.fullest_percent);
    }
    if (job->elastic != NULL)
        read_elastic_job(job->elastic, now_ms, figures);
    for (size_t i = 0; i < COUNT(faults); i++)
        figures->refused[i] = job->refused[faults[i]];
}

/* Reads at most `most` jobs that the client may see. Returns how many. */
static size_t read_jobs(const struct admin *admin, const struct admin_numbers *numbers,
                        struct job_figures *jobs, size_t most)
{
    const struct job *job = NULL;
    size_t n = 0;
    admin_lock(admin);
    while (n < most && (job = core_next_job(admin->config.core, job)) != NULL)
        if (principal_sees(&admin->principal, job->name))
            read_figures(admin->config.core, job, numbers, &jobs[n++]);
    admin_unlock(admin);
    return n;
}

/* The metrics of jobs have too much text for one turn of the I/O loop. */
struct job_metrics {
    struct long_answer answer;
    size_t n;
    size_t next; /* counts the written heads of metrics and jobs, over all metrics */
    struct job_figures jobs[];
};

/* The name of a job needs no escaping. */
static void write_job_samples(struct text *out, enum job_metric metric,
                              const struct job_figures *job)
{
    const char *name = job_metric_heads[metric].name;
    if (metric == JOB_REFUSALS) {
        for (size_t k = 0; k < COUNT(faults); k++)
            text_format(out, "%s{job=\"%s\",code=\"%s\"} %" PRIu64 "\n", name, job->name,
                        code_name((int)faults[k]), job->refused[k]);
    } else if (metric == JOB_OPTIMIZERS) {
        for (enum optimizer_kind kind = 0; kind < OPTIMIZER_KINDS; kind++)
            if (job->optimizer_kinds >> kind & 1)
                text_format(out, "%s{job=\"%s\",optimizer=\"%s\"} 1\n", name, job->name,
                            optimizer_name(kind));
    } else if (metric == JOB_PHASES) {
        for (size_t k = 0; job->limit != NULL && k < STEP_PHASES; k++)
            text_format(out, "%s{job=\"%s\",phase=\"%s\"} %.6f\n", name, job->name,
                        step_phase_names[k], job->times.phase_s[k]);
    } else if (metric == JOB_LIMIT) {
        if (job->limit != NULL)
            text_format(out, "%s{job=\"%s\",limit=\"%s\"} 1\n", name, job->name, job->limit);
    } else if (metric == JOB_WORKER_PHASES) {
        for (size_t i = 0; i < job->n_workers; i++) {
            const struct worker_figures *worker = &job->workers[i];
            for (size_t k = 0; worker->times.total_s > 0 && k < STEP_PHASES; k++) {
                text_format(out, "%s{job=\"%s\",", name, job->name);
                text_format(out, "worker=\"%s\",number=\"%" PRIu64 "\",phase=\"%s\"} %.6f\n",
                            worker->name, worker->number, step_phase_names[k],
                            worker->times.phase_s[k]);
            }
        }
    } else if (metric == JOB_LOSS) {
        if (job->has_loss && isfinite(job->loss))
            text_format(out, "%s{job=\"%s\"} %.9g\n", name, job->name, job->loss);
        else if (job->has_loss)
            text_format(out, "%s{job=\"%s\"} NaN\n", name, job->name);
    } else if (job->has_value[metric]) {
        text_format(out, "%s{job=\"%s\"} %" PRIu64 "\n", name, job->name, job->values[metric]);
    }
}

static void job_metrics_write(struct long_answer *answer)
{
    struct job_metrics *m = list_entry(answer, struct job_metrics, answer);
    struct text *out = &answer->text;
    const size_t end = JOB_METRICS * (m->n + 1);
    for (; m->next < end && out->length < PIECE_BYTES; m->next++) {
        const size_t i = m->next / (m->n + 1);
        const size_t step = m->next % (m->n + 1);
        if (step == 0)
            write_metric_head(out, job_metric_heads[i].name, job_metric_heads[i].type,
                              job_metric_heads[i].help);
        else
            write_job_samples(out, (enum job_metric)i, &m->jobs[step - 1]);
    }
    answer->complete = m->next == end;
}

static void job_metrics_free(struct long_answer *answer)
{
    struct job_metrics *m = list_entry(answer, struct job_metrics, answer);
    for (size_t i = 0; i < m->n; i++)
        free(m->jobs[i].workers);
    free(m);
}

/* -- The process: the names are those of Prometheus' own client libraries -- */

static void write_memory(struct text *out)
{
    uint64_t size = 0, resident = 0;
    uint64_t page = (uint64_t)sysconf(_SC_PAGESIZE);
    FILE *statm = fopen("/proc/self/statm", "re");
    if (statm != NULL) {
        if (fscanf(statm, "%" SCNu64 " %" SCNu64, &size, &resident) != 2)
            size = resident = 0;
        fclose(statm);
    }
    write_metric(out, "process_resident_memory_bytes", "gauge",
                 "Physical memory that the process uses.", resident * page);
    write_metric(out, "process_virtual_memory_bytes", "gauge",
                 "Address space that the process uses.", size * page);
}

/* Counting 10,000 descriptors takes 10 ms. So above 256, they are counted once a second. */
static uint64_t count_descriptors(struct admin *admin, uint64_t now_ms)
{
    uint64_t n = 0;
    if (admin->descriptors > 256 && now_ms < admin->counted_ms + 1000)
        return admin->descriptors;
    DIR *folder = opendir("/proc/self/fd");
    if (folder != NULL) {
        while (readdir(folder) != NULL)
            n++;
        closedir(folder);
        n -= 3; /* ".", ".." and the descriptor of the folder */
    }
    admin->counted_ms = now_ms;
    return admin->descriptors = n;
}

static void write_descriptors(struct text *out, uint64_t n)
{
    struct rlimit limit = {0};
    getrlimit(RLIMIT_NOFILE, &limit);
    write_metric(out, "process_open_fds", "gauge", "Open file descriptors of the process.", n);
    write_metric(out, "process_max_fds", "gauge", "Limit of the open file descriptors.",
                 limit.rlim_cur);
}

static void write_times(struct text *out, const struct admin *admin)
{
    struct rusage usage = {0};
    getrusage(RUSAGE_SELF, &usage);
    write_metric_head(out, "process_cpu_seconds_total", "counter",
                      "CPU time of the process, user and system.");
    text_format(out, "process_cpu_seconds_total %.6f\n",
                (double)(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) +
                    (double)(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) / 1e6);
    write_metric_head(out, "process_start_time_seconds", "gauge",
                      "Start time of the server, in seconds since 1970-01-01 UTC.");
    text_format(out, "process_start_time_seconds %.3f\n", admin->started_s);
}

struct MHD_Response *metrics_response(struct admin *admin)
{
    struct core_stats stats;
    struct admin_numbers numbers;
    admin->config.fill(admin->config.context, &numbers);
    admin_lock(admin);
    core_stats(admin->config.core, &stats);
    admin_unlock(admin);
    struct job_metrics *m = malloc(sizeof *m + stats.jobs * sizeof m->jobs[0]);
    if (m == NULL)
        return NULL;
    *m = (struct job_metrics){.answer = {.write = job_metrics_write, .free = job_metrics_free}};
    struct text *out = &m->answer.text;
    write_server(out, admin);
    write_metrics(out, core_metrics, COUNT(core_metrics), &stats);
    write_replies(out, &stats);
    write_metrics(out, network_metrics, COUNT(network_metrics), &numbers);
    if (numbers.has_state)
        write_metrics(out, state_metrics, COUNT(state_metrics), &numbers);
    write_memory(out);
    write_descriptors(out, count_descriptors(admin, numbers.now_ms));
    write_times(out, admin);
    m->n = read_jobs(admin, &numbers, m->jobs, stats.jobs);
    return answer_response(&m->answer);
}
