#include "snapshot.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "base/utf8.h"
#include "interrupt.h"
#include "member_list.h"

/* -- Metrics, in the text format of Prometheus -- */

static json_t *metric_json(double value)
{
    const double exact_max = 9007199254740992; /* 2^53 */
    if (value >= 0 && value < exact_max && value == (double)(json_int_t)value)
        return json_integer((json_int_t)value);
    return json_real(value);
}

static void read_metric(json_t *server, const char *line)
{
    char name[128];
    char more[128];
    double value;
    if (sscanf(line, "gradfoldd_build_info{version=\"%127[^\"]\",kernels=\"%127[^\"]", name,
               more) == 2) {
        json_object_set_new(server, "version", json_string(name));
        json_object_set_new(server, "kernels", json_string(more));
    } else if (sscanf(line, "gradfoldd_replies_total{code=\"%127[^\"]\"} %lf", name, &value) == 2) {
        json_object_set_new(json_object_get(server, "replies"), name, metric_json(value));
    } else if (sscanf(line, "gradfoldd_%127[a-z_] %lf", name, &value) == 2 ||
               sscanf(line, "%127[a-z_] %lf", name, &value) == 2) {
        json_object_set_new(json_object_get(server, "metrics"), name, metric_json(value));
    }
}

double server_metric(const json_t *server, const char *name)
{
    return member_number(json_object_get(server, "metrics"), name);
}

double snapshot_metric(const struct snapshot *snapshot, const char *name)
{
    double sum = 0;
    for (size_t i = 0; i < json_array_size(snapshot->servers); i++)
        sum += server_metric(json_array_get(snapshot->servers, i), name);
    return sum;
}

/* Returns NULL after a failure. */
static json_t *read_server(struct http_client *http)
{
    char *metrics = http_get(http, "/metrics");
    if (metrics == NULL)
        return NULL;
    json_t *server = json_pack("{s:s, s:s, s:s, s:{}, s:{}}", "address", http->address, "version",
                               "?", "kernels", "?", "metrics", "replies");
    char *rest = metrics;
    for (char *line; (line = strsep(&rest, "\n")) != NULL;) {
        utf8_clean(line);
        read_metric(server, line);
    }
    free(metrics);
    return server;
}

/* -- Jobs -- */

/* Appends the jobs or parts of a server to `entries`, and adds its tombstones to the set `deleted`.
 * answer: of /v1/jobs. */
static void find_jobs(json_t *entries, json_t *deleted, const json_t *answer, size_t server,
                      const struct snapshot_choice *choice)
{
    size_t i;
    json_t *entry;
    json_array_foreach(json_object_get(answer, "jobs"), i, entry)
    {
        if (json_object_set_new(entry, "server", json_integer((json_int_t)server)) != 0)
            continue;
        if (choice->job == NULL || strcmp(member_text(entry, "name"), choice->job) == 0)
            json_array_append(entries, entry);
    }
    json_array_foreach(json_object_get(answer, "tombstones"), i, entry)
    {
        if (json_is_string(entry))
            json_object_set_new(deleted, json_string_value(entry), json_null());
    }
}

json_t *ask_for_job(struct http_client *server, const char *job, const char *part)
{
    char path[2048];
    char *name = curl_easy_escape(server->curl, job, 0);
    char *part_name = curl_easy_escape(server->curl, part != NULL ? part : "", 0);
    const bool may_ask = server->error[0] == '\0' && name != NULL && part_name != NULL;
    if (may_ask)
        snprintf(path, sizeof path, "/v1/jobs/%s%s?nodes=0%s%s",
                 strcmp(job, ".") == 0 || strcmp(job, "..") == 0 ? "~" : "", name,
                 part != NULL ? "&part=" : "", part_name);
    curl_free(name);
    curl_free(part_name);
    return may_ask ? http_get_json(server, path) : NULL;
}

/* Returns NULL if the server does not have the part, or has failed. entry: of find_jobs(). */
static json_t *read_part(struct http_client *server, const json_t *entry)
{
    json_t *job = ask_for_job(server, member_text(entry, "name"),
                              json_string_value(json_object_get(entry, "part")));
    if (job == NULL && server->not_found) /* deleted meanwhile, or a lost share */
        server->error[0] = '\0';
    return job;
}

/* Asks each of the user's servers for its share. */
static json_t *read_shares(struct http_clients *http, const json_t *entry)
{
    json_auto_t *found = json_object();
    for (struct http_client *server = http->one; server < http->one + http->n; server++) {
        if (server->is_member)
            continue;
        json_auto_t *share = read_part(server, entry);
        job_note_server(share, server->address);
        if (is_spread_job(share))
            job_add(found, share, false);
    }
    json_t *job = json_object_iter_value(json_object_iter(found));
    job_note_absent_servers(job, http);
    return json_incref(job);
}

/* entry: of job_add() */
static void read_job(struct snapshot *snapshot, struct http_clients *http, const json_t *entry)
{
    json_t *waiting = json_object_get(entry, "waiting_parts"); /* those of all servers */
    json_t *job = is_spread_job(entry)
                      ? read_shares(http, entry)
                      : read_part(&http->one[member_integer(entry, "server")], entry);
    if (job == NULL)
        return;
    if (snapshot->parts) /* each part describes itself */
        json_object_del(job, "waiting_parts");
    else if (waiting != NULL)
        json_object_set(job, "waiting_parts", waiting);
    json_array_append_new(snapshot->jobs, job);
}

/* -- All servers -- */

/* The first two requests to a server. */
struct survey {
    struct http_client *http; /* NULL: the server was not asked */
    const char *jobs_path;
    json_t *server; /* of read_server() */
    json_t *jobs;   /* the answer of jobs_path; NULL: one of the requests has failed */
    pthread_t thread;
    bool has_thread;
};

static void *survey_run(void *context)
{
    struct survey *survey = context;
    survey->server = read_server(survey->http);
    if (survey->server != NULL)
        survey->jobs = http_get_json(survey->http, survey->jobs_path);
    return NULL;
}

/* Asks the servers that were not asked yet. Each member gets a thread, so that all members that have
 * vanished cost only one timeout. */
static void survey_servers(struct survey surveys[static SERVERS_MAX], struct http_clients *http,
                           bool asks_members, bool parts)
{
    for (size_t i = 0; i < http->n; i++) {
        struct survey *survey = &surveys[i];
        if (survey->http != NULL || http->one[i].is_gone || http->one[i].is_member != asks_members)
            continue;
        survey->http = &http->one[i];
        survey->jobs_path = parts ? "/v1/jobs?parts=1" : "/v1/jobs";
        if (asks_members)
            survey->has_thread = pthread_create(&survey->thread, NULL, survey_run, survey) == 0;
        if (!survey->has_thread)
            survey_run(survey);
    }
    for (size_t i = 0; i < http->n; i++) {
        if (surveys[i].has_thread)
            pthread_join(surveys[i].thread, NULL);
        surveys[i].has_thread = false;
    }
}

static json_t *follow_surveys(const struct survey surveys[static SERVERS_MAX],
                              struct http_clients *http)
{
    json_t *answers[SERVERS_MAX];
    for (size_t i = 0; i < SERVERS_MAX; i++)
        answers[i] = surveys[i].jobs;
    return member_list_follow(http, answers);
}

/* Asks the user's servers, and then those of their members. Returns the list of the members. */
static json_t *survey_all(struct survey surveys[static SERVERS_MAX], struct http_clients *http,
                          bool parts)
{
    survey_servers(surveys, http, false, parts);
    json_t *members = follow_surveys(surveys, http);
    survey_servers(surveys, http, true, parts);
    if (json_array_size(members) == 0) { /* members of an earlier snapshot may have a list */
        json_decref(members);
        members = follow_surveys(surveys, http);
    }
    member_list_note_errors(members, http);
    return members;
}

/* Returns the entry for snapshot.servers. */
static json_t *survey_json(const struct survey *survey)
{
    const struct http_client *http = survey->http;
    json_t *server = survey->jobs != NULL
                         ? json_incref(survey->server)
                         : json_pack("{s:s, s:s}", "address", http->address, "error", http->error);
    if (http->is_member)
        json_object_set_new(server, "is_member", json_true());
    return server;
}

bool snapshot_take(struct snapshot *snapshot, struct http_clients *http,
                   const struct snapshot_choice *choice)
{
    struct survey surveys[SERVERS_MAX] = {{.http = NULL}};
    bool answered = false;
    const char *key;
    json_t *entry;
    json_auto_t *found = json_object();
    json_auto_t *entries = json_array();
    json_auto_t *deleted = json_object();
    *snapshot = (struct snapshot){.at_s = clock_seconds(),
                                  .parts = choice->parts,
                                  .servers = json_array(),
                                  .jobs = json_array()};
    snapshot->members = survey_all(surveys, http, choice->parts);
    for (size_t i = 0; i < http->n; i++) {
        if (surveys[i].http == NULL)
            continue;
        find_jobs(entries, deleted, surveys[i].jobs, i, choice);
        json_array_append_new(snapshot->servers, survey_json(&surveys[i]));
        answered = answered || surveys[i].jobs != NULL;
        json_decref(surveys[i].server);
        json_decref(surveys[i].jobs);
    }
    for (size_t i = 0; (entry = json_array_get(entries, i)) != NULL; i++)
        if (json_object_get(deleted, member_text(entry, "run")) ==
            NULL) /* else the server missed the deletion */
            job_add(found, entry, choice->parts);
    snapshot->all_jobs = json_object_size(found);
    json_object_foreach(found, key, entry)
    {
        if (json_array_size(snapshot->jobs) < choice->jobs_max)
            read_job(snapshot, http, entry);
    }
    if (choice->job == NULL || snapshot->all_jobs > 0)
        return answered;
    for (size_t i = 0; i < http->n; i++) /* no server has listed the job: each says why */
        if (!http->one[i].is_member)
            json_decref(ask_for_job(&http->one[i], choice->job, NULL));
    return false;
}

void snapshot_free(struct snapshot *snapshot)
{
    json_decref(snapshot->servers);
    json_decref(snapshot->jobs);
    json_decref(snapshot->members);
    *snapshot = (struct snapshot){.servers = NULL};
}

/* -- Rates -- */

static json_t *job_rates(const struct snapshot *before, const struct snapshot *now, double s)
{
    json_t *rates = json_object();
    json_auto_t *earlier = json_object(); /* the jobs by name */
    size_t i;
    json_t *job;
    json_array_foreach(before->jobs, i, job)
    {
        json_object_set(earlier, member_text(job, "name"), job);
    }
    json_array_foreach(now->jobs, i, job)
    {
        const json_t *old = json_object_get(earlier, member_text(job, "name"));
        double rounds = member_number(job_open_round(job), "round") -
                        member_number(job_open_round(old), "round");
        if (old != NULL && rounds >= 0) /* else a new job has the name of a deleted one */
            json_object_set_new(rates, member_text(job, "name"), json_real(rounds / s));
    }
    return rates;
}

/* Returns NULL if the snapshot has no server with this address. */
static const json_t *snapshot_server(const struct snapshot *snapshot, const char *address)
{
    for (size_t i = 0; i < json_array_size(snapshot->servers); i++) {
        const json_t *server = json_array_get(snapshot->servers, i);
        if (strcmp(member_text(server, "address"), address) == 0)
            return server;
    }
    return NULL;
}

static double metric_rate(const struct snapshot *before, const struct snapshot *now,
                          const char *name, double s)
{
    double sum = 0;
    for (size_t i = 0; i < json_array_size(now->servers); i++) {
        const json_t *new = json_array_get(now->servers, i);
        const json_t *old = snapshot_server(before, member_text(new, "address"));
        double change = server_metric(new, name) - server_metric(old, name);
        /* Counters begin at 0 after a restart. A server that did not answer has none. */
        if (change > 0 && old != NULL && json_object_get(old, "error") == NULL)
            sum += change;
    }
    return sum / s;
}

json_t *snapshot_rates(const struct snapshot *before, const struct snapshot *now)
{
    double s = now->at_s > before->at_s ? now->at_s - before->at_s : 1e-3;
    return json_pack("{s:f, s:f, s:f, s:f, s:f, s:o}", "seconds", s, "pushed_gb_per_s",
                     metric_rate(before, now, "accepted_bytes_total", s) / 1e9, "sent_gb_per_s",
                     metric_rate(before, now, "sent_bytes_total", s) / 1e9, "rounds_per_s",
                     metric_rate(before, now, "rounds_closed_total", s), "pushes_per_s",
                     metric_rate(before, now, "pushes_accepted_total", s), "jobs",
                     job_rates(before, now, s));
}
