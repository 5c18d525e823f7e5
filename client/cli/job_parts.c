#include "job_parts.h"

#include "snapshot.h"

enum {
    SURVEYS_MAX = 3
};

/* A program that divides a job names its parts. One without a name is the job's only part. */
static bool is_undivided(const json_t *parts)
{
    size_t n_unnamed = 0;
    for (size_t i = 0; i < json_array_size(parts); i++) {
        const json_t *part = json_array_get(parts, i);
        if (member_text(part, "part")[0] == '\0')
            n_unnamed++;
        else if (!json_is_true(json_object_get(part, "internal")))
            return false;
    }
    return n_unnamed == 1;
}

static void note_silent_servers(const struct http_clients *http, const char *job)
{
    for (const struct http_client *server = http->one; server < http->one + http->n; server++)
        if (server->error[0] != '\0' && !server->is_member)
            print_failure(
                STATUS_DONE,
                "%s does not answer. Job '%s' has no named parts on the other servers, so "
                "the command expects none there",
                server->address, job);
}

/* HTTP requests are not repeated, but those of the library are. So if the job's own server does not
 * answer, the library waits for it. */
static bool survey_parts(struct snapshot *snapshot, struct http_clients *http, gf_client *client,
                         const char *job)
{
    const struct snapshot_choice choice = {.job = job, .parts = true, .jobs_max = SIZE_MAX};
    for (int attempt = 1;; attempt++) {
        const bool is_found = snapshot_take(snapshot, http, &choice);
        const bool is_whole = is_found && json_array_size(snapshot->jobs) == snapshot->all_jobs;
        if (is_whole || attempt == SURVEYS_MAX)
            return is_found;
        if (gf_job_describe(client, job, NULL, GF_DEFAULT_TIMEOUT, NULL, NULL) != GF_OK)
            return is_found;
        snapshot_free(snapshot);
    }
}

enum exit_status job_parts_read(const struct command_line *line, gf_client *client,
                                const char *verb, const char *job, json_t **parts)
{
    static struct http_clients http;
    struct snapshot snapshot = {.servers = NULL};
    enum exit_status status = http_clients_open(&http, line);
    if (status == STATUS_DONE) {
        const bool is_found = survey_parts(&snapshot, &http, client, job);
        if (json_array_size(snapshot.jobs) == snapshot.all_jobs && is_undivided(snapshot.jobs))
            note_silent_servers(&http, job);
        else
            status = http_print_errors(&http);
        if (is_found && status != STATUS_DONE)
            print_failure(status,
                          "cannot %s '%s': a server that does not answer may have a part of it. To "
                          "use single parts, add --part NAME:NUMBER",
                          verb, job);
    }
    *parts = json_incref(snapshot.jobs);
    snapshot_free(&snapshot);
    http_clients_close(&http);
    return status;
}

bool job_has_named_parts(const struct command_line *line, const char *job)
{
    static struct http_clients http;
    bool has_named = false;
    const size_t n = http_clients_open(&http, line) == STATUS_DONE ? http.n : 0;
    for (size_t i = 0; i < n && !has_named; i++) {
        json_auto_t *answer = ask_for_job(&http.one[i], job, NULL);
        has_named = json_string_length(json_object_get(answer, "part")) > 0 &&
                    !json_is_true(json_object_get(answer, "internal"));
    }
    http_clients_close(&http);
    return has_named;
}

struct share_count job_count_shares(const struct command_line *line, const char *job)
{
    static struct http_clients http;
    json_auto_t *found = json_object();
    struct share_count count = {0};
    if (http_clients_open(&http, line) == STATUS_DONE)
        count.listed = (long long)http.n;
    for (long long i = 0; i < count.listed; i++) {
        json_auto_t *answer = ask_for_job(&http.one[i], job, NULL);
        if (is_spread_job(answer))
            job_add(found, answer, false);
        else if (answer != NULL && json_object_size(found) == 0)
            break; /* the job is not spread, so it need not wait for the other servers */
    }
    http_clients_close(&http);
    const json_t *joined = json_object_iter_value(json_object_iter(found));
    count.all = member_integer(json_object_get(joined, "spread"), "servers");
    count.found = count.all - job_unseen_shares(joined);
    return count;
}
