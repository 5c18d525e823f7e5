/* The state of all servers and their jobs at one moment, read over HTTP. */
#pragma once

#include "http_client.h"
#include "joined_job.h"

struct snapshot {
    double at_s;     /* time of the snapshot, by clock_seconds() */
    bool parts;      /* `jobs` lists all parts, not only the main ones */
    size_t all_jobs; /* jobs that the servers have; `jobs` lists at most jobs_max */
    /* A list of {"address", "version", "kernels", "metrics": {…}, "replies": {…}}, or of
     * {"address", "error"} for servers that have not answered. Those of members have "is_member". */
    json_t *servers;
    json_t *jobs;    /* a list of the answers of /v1/jobs/NAME?nodes=0 */
    json_t *members; /* a list as in /v1/jobs; empty if no member runs any of the servers */
};

struct snapshot_choice {
    const char *job; /* the only job to read; NULL: all jobs */
    bool parts;      /* read all parts; false: only the main part of each job */
    size_t jobs_max; /* the number of jobs or parts to read at most */
};

/* Returns false if no server has answered, or if none has the job. http_print_errors() prints what
 * has failed. Call snapshot_free() in both cases. */
bool snapshot_take(struct snapshot *snapshot, struct http_clients *http,
                   const struct snapshot_choice *choice);
void snapshot_free(struct snapshot *snapshot);

/* Asks one server for /v1/jobs/NAME?nodes=0. part NULL: its main part. Returns NULL if this or an
 * earlier request to the server has failed. */
json_t *ask_for_job(struct http_client *server, const char *job, const char *part);

/* The value of a metric, without "gradfoldd_" in its name; 0 if the server has no such metric. */
double server_metric(const json_t *server, const char *name);

/* The sum of a metric over all servers. */
double snapshot_metric(const struct snapshot *snapshot, const char *name);

/* What happened between two snapshots: {"seconds", "pushed_gb_per_s", "sent_gb_per_s",
 * "rounds_per_s", "pushes_per_s", "jobs": {NAME: rounds per second}}. */
json_t *snapshot_rates(const struct snapshot *before, const struct snapshot *now);
