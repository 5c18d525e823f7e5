/* What the launchers of `gradfold run` report about their job, in two keys of the part "keys":
 *
 *   status/report    JSON for the dashboard, which the server passes on unread
 *   status/summary   a line with the state, a line that explains it, and a line "NAME LABEL VALUE"
 *                    for each sample of /metrics. The key has a lease unless the state is final
 *
 * Any worker of the job can write these keys. So only known words and numbers reach /metrics. */
#include <math.h>
#include <stdio.h>
#include <string.h>

#include "admin/http.h"

#define LABEL_CHARACTERS "A-Za-z0-9._-"

static const struct run_metric {
    const char *name, *type;
    const char *label; /* NULL: the job has one sample */
    const char *help;
} run_metrics[RUN_METRICS] = {
    {"state", "gauge", "state",
     "1 for the state of a run: running, waiting, restarting, stopped, failed, finished, unknown."},
    {"step", "gauge", NULL, "Completed steps of the run's training loop."},
    {"planned_steps", "gauge", NULL, "Steps that the run's training loop plans."},
    {"step_seconds", "gauge", NULL, "Mean time of the run's last steps."},
    {"remaining_seconds", "gauge", NULL, "Time that the run's remaining steps need at this speed."},
    {"goodput_ratio", "gauge", NULL, "Share of the run's time in steps that were not lost."},
    {"interruptions_total", "counter", NULL, "Failures and changes of machines in the run."},
    {"steps_at_risk", "gauge", "loss",
     "Steps that the run would repeat after the loss of one_machine, or of all_machines."},
    {"logged", "gauge", "name", "A number that the run has logged, such as the loss."},
    {"compute_seconds", "gauge", "machine",
     "Time of an optimizer step in which a machine computes."},
    {"network_seconds", "gauge", "machine",
     "Time of an optimizer step in which a machine waits for the network."},
    {"straggler_seconds", "gauge", "machine",
     "Time of an optimizer step in which a machine waits for slower ones."},
    {"sent_bytes", "gauge", "machine", "Bytes that a machine sends in an optimizer step."},
};

const struct key_value *job_key(const struct job *job, const char *key)
{
    const struct part *part = job_find_part(job, "keys");
    if (part == NULL)
        return NULL;
    const struct key_range found = key_table_find(&part->key_table, (struct key_choice){key, true});
    return found.begin < found.end ? part->key_table.values[found.begin] : NULL;
}

const struct key_value *run_report(const struct job *job)
{
    return job_key(job, "status/report");
}

/* Ends the first line of a text, and returns the rest. */
static char *cut_line(char *text)
{
    char *end = text + strcspn(text, "\n");
    if (*end != '\0')
        *end++ = '\0';
    return end;
}

static const char *known_state(const char *word)
{
    static const char *const states[] = {"running", "waiting", "restarting",
                                         "stopped", "failed",  "finished"};
    for (size_t i = 0; i < sizeof states / sizeof *states; i++)
        if (strcmp(word, states[i]) == 0)
            return states[i];
    return "unknown";
}

bool run_read(const struct job *job, struct run_summary *run)
{
    static const char absent[] = "unknown\n(no launcher reports any more)\n";
    if (run_report(job) == NULL)
        return false;
    const struct key_value *value = job_key(job, "status/summary");
    size_t bytes = value != NULL ? (size_t)value->bytes : sizeof absent;
    bytes = bytes < sizeof run->text ? bytes : sizeof run->text - 1;
    if (bytes > 0)
        memcpy(run->text, value != NULL ? (const char *)value->data : absent, bytes);
    run->text[bytes] = '\0';
    char *detail = cut_line(run->text);
    run->samples = cut_line(detail);
    run->detail = detail;
    run->state = known_state(run->text);
    return true;
}

void run_write_metric_head(struct text *out, size_t number)
{
    const struct run_metric *metric = &run_metrics[number];
    text_format(out, "# HELP gradfoldd_run_%s %s\n# TYPE gradfoldd_run_%s %s\n", metric->name,
                metric->help, metric->name, metric->type);
}

static void write_sample(struct text *out, const struct run_metric *metric, const char *job,
                         const char *label, double value)
{
    text_format(out, "gradfoldd_run_%s{job=\"%s\"", metric->name, job);
    if (metric->label != NULL)
        text_format(out, ",%s=\"%s\"", metric->label, label);
    if (isfinite(value))
        text_format(out, "} %.12g\n", value);
    else
        text_add(out, "} NaN\n");
}

void run_write_samples(struct text *out, size_t number, const char *job,
                       const struct run_summary *run)
{
    const struct run_metric *metric = &run_metrics[number];
    const size_t length = strlen(metric->name);
    if (number == 0) {
        write_sample(out, metric, job, run->state, 1);
        return;
    }
    const char *end; /* a line that was cut has none */
    for (const char *line = run->samples; (end = strchr(line, '\n')) != NULL; line = end + 1) {
        char label[72];
        double value;
        if (strncmp(line, metric->name, length) == 0 && line[length] == ' ' &&
            sscanf(line + length, " %71[" LABEL_CHARACTERS "] %lf", label, &value) == 2)
            write_sample(out, metric, job, label, value);
    }
}
