/* gradfoldctl dashboard shows the dashboard of all servers together, on this machine.
 *
 * A browser asks this command, and the command asks the servers, with the token of the user. Its
 * answers look like those of gradfoldd:
 *
 *   /v1/jobs              the jobs of all servers; "errors" names those that do not answer
 *   /v1/jobs/NAME         from the server that has the job's main part
 *   /v1/jobs/NAME/rounds  the entries of all servers; "last" has an id for each server
 *
 * Each request for /v1/jobs also updates which members are asked: see member_list.h.
 *
 * All paths begin with a random key. Without the address that this command prints, other users of
 * the machine and other dashboards cannot read the jobs.
 *
 * One thread answers all requests in turn. It leaves out a server that has not answered, until
 * a probe in the background gets an answer. */
#include <arpa/inet.h>
#include <errno.h>
#include <inttypes.h>
#include <openssl/crypto.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

#include "dashboard/dashboard.h"
#include "interrupt.h"
#include "member_list.h"
#include "probe.h"
#include "snapshot.h"

enum {
    IDLE_S = 10, /* idle connections are closed to free their slots for the browser */
    PATH_ROOM = 1024,
    ID_ROOM = 24,
    KEY_BYTES = 16
};

const struct command_option dashboard_options[] = {
    {.name = "port",
     .letter = 'p',
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 0,
     .max = 65535,
     .default_number = 7435,
     .help = "port on 127.0.0.1 for the browser; 0 chooses a free port"},
    OPTION_SERVER,
    {.name = "timeout",
     .letter = 't',
     .value = "TIME",
     .kind = OPTION_TIME,
     .min = 1,
     .max = 86400000,
     .default_number = 3000,
     .help = "time after which a server that has not answered is treated as unreachable"},
    OPTION_HELP,
};

struct dashboard {
    char key[2 * KEY_BYTES + 2]; /* the secret start of all paths: "/" and hexadecimal digits */
    struct http_clients http;
    struct probe *probes[SERVERS_MAX]; /* of the servers that have not answered; else NULL */
};

/* -- Asking the servers -- */

/* Returns NULL after a failure, which http.one[i] describes. */
static json_t *ask_server(struct dashboard *dashboard, size_t i, const char *path)
{
    struct http_client *server = &dashboard->http.one[i];
    struct probe **probe = &dashboard->probes[i];
    if (server->is_gone || (*probe != NULL && !probe_is_done(*probe)))
        return NULL;
    const bool may_answer = *probe == NULL || probe_finish(*probe);
    json_t *json = may_answer ? http_get_json(server, path) : NULL;
    *probe = http_lacks_answer(server) ? probe_start(server, dashboard->http.timeout_ms) : NULL;
    return json;
}

/* An answer with an HTTP status other than 200. */
static json_t *refuse(int status, const char *message)
{
    return json_pack("{s:{s:i, s:s}}", "error", "status", status, "message", message);
}

/* Tells why no server has an answer. */
static json_t *explain_no_response(const struct dashboard *dashboard)
{
    for (size_t i = 0; i < dashboard->http.n; i++)
        if (!dashboard->http.one[i].not_found && !dashboard->http.one[i].is_member)
            return refuse(MHD_HTTP_BAD_GATEWAY, dashboard->http.one[i].error);
    return refuse(MHD_HTTP_NOT_FOUND, "no such job");
}

/* Asks the user's servers for /v1/jobs, and then those of their members. Returns the list of the
 * members. */
static json_t *ask_for_jobs(struct dashboard *dashboard, json_t *answers[static SERVERS_MAX])
{
    struct http_clients *http = &dashboard->http;
    size_t i = 0;
    for (; i < http->n && !http->one[i].is_member; i++)
        answers[i] = ask_server(dashboard, i, "/v1/jobs");
    json_t *members = member_list_follow(http, answers);
    for (; i < http->n; i++)
        answers[i] = ask_server(dashboard, i, "/v1/jobs");
    if (json_array_size(members) == 0) { /* members of an earlier request may have a list */
        json_decref(members);
        members = member_list_follow(http, answers);
    }
    member_list_note_errors(members, http);
    return members;
}

/* As workers get it in GRADFOLD_SERVER. */
static json_t *list_of_addresses(const struct http_clients *http)
{
    json_t *list = json_string("");
    for (size_t i = 0; list != NULL && i < http->n && !http->one[i].is_member; i++) {
        json_auto_t *before = list;
        list = json_sprintf("%s%s%s", json_string_value(before), i > 0 ? "," : "",
                            http->one[i].address);
    }
    return list;
}

static json_t *get_all_jobs(struct dashboard *dashboard)
{
    json_t *answers[SERVERS_MAX] = {NULL};
    json_auto_t *members = ask_for_jobs(dashboard, answers);
    json_auto_t *found = json_object();
    json_auto_t *jobs = json_array();
    json_auto_t *errors = json_array();
    json_auto_t *only = NULL;
    bool has_answer = false;
    const char *key;
    json_t *job;
    for (size_t i = 0; i < dashboard->http.n; i++) {
        json_auto_t *answer = answers[i];
        const json_t *listed = json_object_get(answer, "jobs");
        for (size_t at = 0; at < json_array_size(listed); at++) {
            job_note_server(json_array_get(listed, at), dashboard->http.one[i].address);
            job_add(found, json_array_get(listed, at), false);
        }
        if (only == NULL)
            only = json_incref(json_object_get(answer, "only"));
        if (answer == NULL && !dashboard->http.one[i].is_member)
            json_array_append_new(errors, json_string(dashboard->http.one[i].error));
        has_answer = has_answer || answer != NULL;
    }
    if (!has_answer)
        return explain_no_response(dashboard);
    json_object_foreach(found, key, job)
    {
        job_note_absent_servers(job, &dashboard->http);
        json_array_append(jobs, job);
    }
    return json_pack("{s:O, s:O, s:O*, s:O*, s:o}", "jobs", jobs, "errors", errors, "members",
                     json_array_size(members) > 0 ? members : NULL, "only", only, "address",
                     list_of_addresses(&dashboard->http));
}

static json_t *get_one_job(struct dashboard *dashboard, const char *url, const char *nodes)
{
    char path[PATH_ROOM];
    json_auto_t *found = json_object();
    if (nodes == NULL)
        snprintf(path, sizeof path, "%s", url);
    else
        snprintf(path, sizeof path, "%s?nodes=%llu", url, strtoull(nodes, NULL, 10));
    for (size_t i = 0; i < dashboard->http.n; i++) {
        json_auto_t *answer = ask_server(dashboard, i, path);
        job_note_server(answer, dashboard->http.one[i].address);
        if (answer != NULL)
            job_add(found, answer, false);
    }
    json_t *job = json_object_iter_value(json_object_iter(found));
    job_note_absent_servers(job, &dashboard->http);
    return job != NULL ? json_incref(job) : explain_no_response(dashboard);
}

/* `after` has an id for each server, with commas between them, or one id for all. */
static json_t *get_history(struct dashboard *dashboard, const char *url, const char *after)
{
    json_auto_t *rounds = json_array();
    json_auto_t *events = json_array();
    char last[SERVERS_MAX * ID_ROOM] = "";
    uint64_t id = 0;
    bool more = false;
    bool found = false;
    for (size_t i = 0; i < dashboard->http.n; i++) {
        char path[PATH_ROOM];
        char *end = NULL;
        if (after != NULL)
            id = strtoull(after, &end, 10);
        else if (dashboard->http.one[i].is_member && id > 1)
            id = 1; /* the member is new, and the browser has none of its entries */
        after = end != NULL && *end == ',' ? end + 1 : NULL;
        snprintf(path, sizeof path, "%s?after=%" PRIu64, url, id);
        json_auto_t *answer = ask_server(dashboard, i, path);
        json_array_extend(rounds, json_object_get(answer, "rounds"));
        json_array_extend(events, json_object_get(answer, "events"));
        more = more || json_is_true(json_object_get(answer, "more"));
        found = found || answer != NULL;
        size_t n = strlen(last);
        snprintf(last + n, sizeof last - n, "%s%lld", i == 0 ? "" : ",",
                 answer != NULL ? member_integer(answer, "last") : (long long)id);
    }
    if (!found)
        return explain_no_response(dashboard);
    return json_pack("{s:O, s:O, s:s, s:b}", "rounds", rounds, "events", events, "last", last,
                     "more", more);
}

/* -- Answering the browser -- */

/* Is it "/v1/jobs/NAME", perhaps with "/rounds"? Nothing else may reach the servers with the
 * token. */
static bool is_job_path(const char *url, bool *rounds)
{
    static const char before[] = "/v1/jobs/";
    if (strncmp(url, before, sizeof before - 1) != 0)
        return false;
    const char *name = url + sizeof before - 1;
    const bool is_marked = name[0] == '~'; /* then even a name of dots stays in the path */
    name += is_marked;
    size_t n = strspn(name, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-");
    *rounds = strcmp(name + n, "/rounds") == 0;
    return (is_marked || strspn(name, ".") < n) && n < PATH_ROOM / 2 &&
           (*rounds || name[n] == '\0');
}

static json_t *answer_json(struct dashboard *dashboard, struct MHD_Connection *browser,
                           const char *url)
{
    const char *after = MHD_lookup_connection_value(browser, MHD_GET_ARGUMENT_KIND, "after");
    const char *nodes = MHD_lookup_connection_value(browser, MHD_GET_ARGUMENT_KIND, "nodes");
    bool rounds;
    if (strcmp(url, "/v1/jobs") == 0)
        return get_all_jobs(dashboard);
    if (!is_job_path(url, &rounds))
        return refuse(MHD_HTTP_NOT_FOUND, "no such page");
    return rounds ? get_history(dashboard, url, after) : get_one_job(dashboard, url, nodes);
}

/* response NULL: there was no memory for it. */
static enum MHD_Result browser_send(struct MHD_Connection *browser, unsigned status,
                                    struct MHD_Response *response)
{
    if (response == NULL)
        return MHD_NO;
    enum MHD_Result result = MHD_queue_response(browser, status, response);
    MHD_destroy_response(response);
    return result;
}

/* Frees the JSON. */
static enum MHD_Result browser_json(struct MHD_Connection *browser, json_t *json)
{
    const json_t *error = json_object_get(json, "error");
    const long long refusal = member_integer(error, "status");
    const bool is_for_person = error != NULL && dashboard_is_navigation(browser);
    char *text =
        is_for_person ? strdup(member_text(error, "message")) : json_dumps(json, JSON_COMPACT);
    struct MHD_Response *response =
        text == NULL ? NULL
                     : MHD_create_response_from_buffer(strlen(text), text, MHD_RESPMEM_MUST_COPY);
    json_decref(json);
    free(text);
    if (response != NULL)
        dashboard_add_headers(response,
                              is_for_person ? "text/plain; charset=utf-8" : "application/json");
    return browser_send(browser, refusal >= 400 ? (unsigned)refusal : MHD_HTTP_OK, response);
}

static enum MHD_Result on_request(void *context, struct MHD_Connection *browser, const char *url,
                                  const char *method, const char *version, const char *upload,
                                  size_t *upload_size, void **request)
{
    struct dashboard *dashboard = context;
    const char *host = MHD_lookup_connection_value(browser, MHD_HEADER_KIND, "Host");
    const size_t n = sizeof dashboard->key - 1;
    (void)version, (void)upload, (void)upload_size, (void)request;
    if (strcmp(method, "GET") != 0)
        return MHD_NO;
    if (host != NULL && !dashboard_allows_host(host))
        return browser_json(browser,
                            refuse(MHD_HTTP_MISDIRECTED_REQUEST, "use 127.0.0.1 in the address"));
    if (strlen(url) < n || CRYPTO_memcmp(url, dashboard->key, n) != 0)
        return browser_json(browser,
                            refuse(MHD_HTTP_NOT_FOUND,
                                   "use the whole address that 'gradfoldctl dashboard' prints"));
    if (url[n] == '\0')
        return browser_send(browser, MHD_HTTP_FOUND, dashboard_redirect(dashboard->key + 1));
    if (dashboard_has(url + n))
        return browser_send(browser, MHD_HTTP_OK, dashboard_file(url + n));
    return browser_json(browser, answer_json(dashboard, browser, url + n));
}

static struct MHD_Daemon *start_daemon(struct dashboard *dashboard, unsigned port)
{
    const struct sockaddr_in address = {.sin_family = AF_INET,
                                        .sin_port = htons((uint16_t)port),
                                        .sin_addr = {htonl(INADDR_LOOPBACK)}};
    signal(SIGPIPE, SIG_IGN); /* a closed connection must not end the command */
    return MHD_start_daemon(MHD_USE_INTERNAL_POLLING_THREAD | MHD_USE_EPOLL, 0, NULL, NULL,
                            on_request, dashboard, MHD_OPTION_SOCK_ADDR, &address,
                            MHD_OPTION_CONNECTION_TIMEOUT, (unsigned)IDLE_S, MHD_OPTION_END);
}

static bool make_key(struct dashboard *dashboard)
{
    unsigned char random[KEY_BYTES];
    if (getrandom(random, sizeof random, 0) != sizeof random)
        return false;
    dashboard->key[0] = '/';
    for (size_t i = 0; i < sizeof random; i++)
        snprintf(dashboard->key + 1 + 2 * i, 3, "%02x", random[i]);
    return true;
}

static enum exit_status serve_dashboard(struct dashboard *dashboard, unsigned port)
{
    struct MHD_Daemon *daemon = make_key(dashboard) ? start_daemon(dashboard, port) : NULL;
    if (daemon == NULL) {
        print_failure(STATUS_FAILED, "cannot listen on port %u: %s", port, strerror(errno));
        print_hint("choose a different port with --port");
        return STATUS_FAILED;
    }
    printf("http://127.0.0.1:%u%s/ shows the jobs of %zu server%s. Ctrl-C ends this command.\n",
           MHD_get_daemon_info(daemon, MHD_DAEMON_INFO_BIND_PORT)->port, dashboard->key,
           dashboard->http.n, text_plural(dashboard->http.n));
    fflush(stdout);
    interrupt_wait(-1, -1);
    MHD_stop_daemon(daemon);
    return STATUS_DONE;
}

/* A server that does not answer may start later, but one that refuses the user will go on to. */
static enum exit_status check_access(struct dashboard *dashboard)
{
    for (size_t i = 0; i < dashboard->http.n; i++) {
        const struct http_client *server = &dashboard->http.one[i];
        json_auto_t *answer = ask_server(dashboard, i, "/v1/jobs");
        if (answer == NULL && server->status == STATUS_FAILED && server->explained) {
            print_failure(server->status, "%s", server->error);
            return server->status;
        }
    }
    return STATUS_DONE;
}

enum exit_status dashboard_command(const struct command_line *line)
{
    static struct dashboard dashboard;
    interrupt_catch();
    enum exit_status status = http_clients_open(&dashboard.http, line);
    if (status == STATUS_DONE)
        status = check_access(&dashboard);
    if (status == STATUS_DONE)
        status = serve_dashboard(&dashboard, (unsigned)command_line_number(line, "port"));
    for (size_t i = 0; i < SERVERS_MAX; i++)
        if (dashboard.probes[i] != NULL)
            probe_finish(dashboard.probes[i]);
    http_clients_close(&dashboard.http);
    return status;
}
