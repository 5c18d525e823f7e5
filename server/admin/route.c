/* Finds the answer to an HTTP request, and checks who asks.
 *
 * A token is sent as "Authorization: Bearer TOKEN", or as the password of any user name, for
 * browsers. /healthz and /readyz need none. For other pages, the entrance decides:
 *
 * - On an address for workers, a server with credentials wants TLS and a token, also from loopback,
 *   because a proxy on this machine connects from there. A server without credentials answers only
 *   loopback clients.
 * - On the Unix socket, a client needs a token only with --local token.
 * - On the extra address, clients on other machines need a token, and with --local token all do. If
 *   the server has an admin key, none does: http.c has checked the key in the path. So a browser can
 *   use a published port of a container, where no client is local.
 *
 * Wherever a client of this machine needs no token, a stranger (unauthenticated/strangers.h) gets
 * only /metrics without one, unless it has the admin key.
 *
 * A loopback client without a token must use a name of this machine. So a web page cannot read the
 * pages through a name that leads to this machine (DNS rebinding). */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "admin/admin_internal.h"
#include "admin/history.h"
#include "dashboard/dashboard.h"
#include "proto/transport.h"
#include "tls/trust.h"

#define TYPE_TEXT    "text/plain; charset=utf-8"
#define TYPE_METRICS "text/plain; version=0.0.4; charset=utf-8"
#define TYPE_JSON    "application/json"

struct http_request {
    struct admin *admin;
    struct MHD_Connection *connection;
    enum entrance entrance;
    const struct local_peer *local;
    const char *url;
    const char *name; /* the part of the path after the route */
};

/* Takes the response. NULL means that memory is exhausted. type: NULL if it has its headers. */
static enum MHD_Result send_response(const struct http_request *r, unsigned status,
                                     const char *type, struct MHD_Response *response)
{
    if (response == NULL)
        return MHD_NO;
    if (type != NULL)
        dashboard_add_headers(response, type);
    if (status == MHD_HTTP_METHOD_NOT_ALLOWED)
        MHD_add_response_header(response, "Allow", "GET, HEAD");
    if (status == MHD_HTTP_UNAUTHORIZED) /* a browser then asks for a password */
        MHD_add_response_header(response, "WWW-Authenticate", "Basic realm=\"gradfold token\"");
    enum MHD_Result result = MHD_queue_response(r->connection, status, response);
    MHD_destroy_response(response);
    return result;
}

/* Takes the memory of the text. */
static enum MHD_Result send_text(const struct http_request *r, unsigned status, const char *type,
                                 struct text *text)
{
    struct MHD_Response *response = NULL;
    if (!text->failed)
        response =
            MHD_create_response_from_buffer(text->length, text->bytes, MHD_RESPMEM_MUST_FREE);
    if (response == NULL)
        text_free(text);
    return send_response(r, status, type, response);
}

/* "": the request has no such header. */
static const char *header_of(const struct http_request *r, const char *name)
{
    const char *value = MHD_lookup_connection_value(r->connection, MHD_HEADER_KIND, name);
    return value == NULL ? "" : value;
}

/* The advice for a missing or malformed token, which has no id, is meant for programs. */
static enum MHD_Result send_error_to_browser(const struct http_request *r, unsigned status,
                                             const char *message)
{
    struct text text = {0};
    if (status == MHD_HTTP_UPGRADE_REQUIRED)
        text_add(&text, "Use https:// in the address.\n\n");
    else if (status != MHD_HTTP_UNAUTHORIZED || r->admin->principal.id[0] != '\0')
        text_format(&text, "gradfoldd refuses the request: %.470s\n\n", message);
    if (status == MHD_HTTP_UNAUTHORIZED || status == MHD_HTTP_UPGRADE_REQUIRED)
        text_add(&text, TOKEN_FOR_BROWSER);
    return send_text(r, status, TYPE_TEXT, &text);
}

static enum MHD_Result send_http_error(const struct http_request *r, unsigned status,
                                       const char *message)
{
    struct text text = {0};
    if (dashboard_is_navigation(r->connection))
        return send_error_to_browser(r, status, message);
    text_format(&text, "{\"error\":{\"status\":%u,\"message\":", status);
    text_json(&text, message);
    if (r->local->is_stranger && r->admin->config.local.unix_path != NULL)
        text_string(&text, "unix", r->admin->config.local.unix_path); /* its group gets in there */
    text_add(&text, "}}\n");
    return send_text(r, status, TYPE_JSON, &text);
}

static enum MHD_Result send_word(const struct http_request *r, unsigned status, const char *word)
{
    struct text text = {0};
    text_add(&text, word);
    return send_text(r, status, TYPE_TEXT, &text);
}

/* -- Who asks -- */

static enum code admit_token(const struct http_request *r, struct error *error)
{
    static const char bearer[] = "Bearer ";
    const char *given = header_of(r, "Authorization");
    char *password = NULL;
    char *user = MHD_basic_auth_get_username_password(r->connection, &password);
    const bool is_bearer = strncasecmp(given, bearer, sizeof bearer - 1) == 0;
    enum code code = authenticator_admit(r->admin->config.authenticator,
                                         is_bearer ? given + sizeof bearer - 1 : password,
                                         (uint64_t)time(NULL), &r->admin->principal, error);
    free(user);
    free(password);
    return code;
}

static bool is_from_loopback(const struct http_request *r)
{
    const union MHD_ConnectionInfo *info =
        MHD_get_connection_info(r->connection, MHD_CONNECTION_INFO_CLIENT_ADDRESS);
    return info != NULL && address_is_loopback(info->client_addr);
}

/* For a server with credentials. */
static bool needs_token(const struct http_request *r)
{
    const struct admin_config *config = &r->admin->config;
    if (r->entrance == ENTRANCE_UNIX_SOCKET)
        return config->local_needs_token;
    if (r->entrance == ENTRANCE_EXTRA_ADDRESS)
        return config->key == NULL && (!is_from_loopback(r) || config->local_needs_token);
    return true;
}

/* Sets admin.principal. Returns 0, or the status of the refusal; `error` says why. */
static unsigned find_principal(const struct http_request *r, enum verb verb, struct error *error)
{
    const bool has_credentials = r->admin->config.authenticator != NULL;
    const bool sends_token = header_of(r, "Authorization")[0] != '\0';
    const char *host = header_of(r, "Host");
    principal_trusted(&r->admin->principal);
    /* A page of another site can load answers as pictures or frames, and see whether that works.
     * Its links may lead here. */
    if (strcmp(header_of(r, "Sec-Fetch-Site"), "cross-site") == 0 &&
        strcmp(header_of(r, "Sec-Fetch-Dest"), "document") != 0) {
        error_set(error, CODE_PERMISSION_DENIED, "pages of other sites cannot read answers");
        return MHD_HTTP_FORBIDDEN;
    }
    if (has_credentials && r->entrance == ENTRANCE_WORKERS_PLAIN) {
        error_set(error, CODE_UNAUTHENTICATED, "use https: " TOKEN_IS_MISSING);
        return MHD_HTTP_UPGRADE_REQUIRED;
    }
    if (has_credentials && (sends_token || needs_token(r)))
        return admit_token(r, error) == CODE_OK ? 0 : MHD_HTTP_UNAUTHORIZED;
    const bool has_key = r->entrance == ENTRANCE_EXTRA_ADDRESS && r->admin->config.key != NULL;
    if (r->local->is_stranger && !has_key && verb != VERB_METRICS) {
        strangers_refuse(r->local, error);
        return has_credentials ? MHD_HTTP_UNAUTHORIZED : MHD_HTTP_FORBIDDEN;
    }
    if (!is_from_loopback(r) || host[0] == '\0' || dashboard_allows_host(host))
        return 0;
    error_set(error, CODE_PERMISSION_DENIED,
              "'%.100s' is not a name of this machine; use localhost or 127.0.0.1", host);
    return MHD_HTTP_MISDIRECTED_REQUEST;
}

/* -- Routes -- */

static enum MHD_Result get_healthz(const struct http_request *r)
{
    return send_word(r, MHD_HTTP_OK, "ok\n");
}

static enum MHD_Result get_readyz(const struct http_request *r)
{
    static const char *const words[] = {[ADMIN_STARTING] = "starting\n",
                                        [ADMIN_READY] = "ready\n",
                                        [ADMIN_DISK_HANGS] = "the disk does not respond\n",
                                        [ADMIN_STOPPING] = "stopping\n"};
    const enum admin_state state = r->admin->state;
    return send_word(r, state == ADMIN_READY ? MHD_HTTP_OK : MHD_HTTP_SERVICE_UNAVAILABLE,
                     words[state]);
}

static enum MHD_Result get_metrics(const struct http_request *r)
{
    return send_response(r, MHD_HTTP_OK, TYPE_METRICS, metrics_response(r->admin));
}

/* An argument of the address, such as ?nodes=0. NULL: it is not there. */
static const char *argument(const struct http_request *r, const char *name)
{
    return MHD_lookup_connection_value(r->connection, MHD_GET_ARGUMENT_KIND, name);
}

static enum MHD_Result get_jobs(const struct http_request *r)
{
    return send_response(r, MHD_HTTP_OK, TYPE_JSON,
                         jobs_response(r->admin, argument(r, "parts") != NULL));
}

/* Decodes %XX. Returns false if no job can have the name. Sets *page to what follows it. */
static bool decode_name(const char *from, char name[static LIMIT_NAME + 1], const char **page)
{
    char coded[3 * LIMIT_NAME + 1];
    from += from[0] == '~'; /* for the jobs "." and "..", which clients remove from paths */
    const size_t n = strcspn(from, "/");
    *page = from + n;
    if (n >= sizeof coded)
        return false;
    snprintf(coded, sizeof coded, "%.*s", (int)n, from);
    const size_t length = MHD_http_unescape(coded);
    snprintf(name, LIMIT_NAME + 1, "%.255s", coded);
    return length > 0 && length == strlen(name); /* "" would be all jobs */
}

static enum MHD_Result get_file(const struct http_request *r)
{
    return send_response(r, MHD_HTTP_OK, NULL, dashboard_file(r->url));
}

/* The server may not show the job to this client. */
static enum MHD_Result hide_job(const struct http_request *r, const char *name)
{
    const struct principal *v = &r->admin->principal;
    struct error error;
    access_explain(DENIED_JOB, &v->rights, v->id, VERB_READ, name, 0, 0, &error);
    return send_http_error(r, MHD_HTTP_FORBIDDEN, error.message);
}

/* Reads an argument of the address if it is there. Returns false if it is not a number. */
static bool argument_number(const struct http_request *r, const char *name, uint64_t *number)
{
    char *end;
    const char *text = argument(r, name);
    if (text == NULL)
        return true;
    *number = strtoull(text, &end, 10);
    return text[0] >= '0' && text[0] <= '9' && *end == '\0';
}

static enum MHD_Result get_rounds(const struct http_request *r, const char *name)
{
    uint64_t id = 0;
    if (!argument_number(r, "after", &id))
        return send_http_error(r, MHD_HTTP_BAD_REQUEST, "the argument 'after' must be an id");
    struct text text = {0};
    admin_lock(r->admin);
    bool found = history_write(r->admin->config.history, name, id, &text) ||
                 core_find_job(r->admin->config.core, name) != NULL;
    admin_unlock(r->admin);
    if (found)
        return send_text(r, MHD_HTTP_OK, TYPE_JSON, &text);
    text_free(&text);
    return send_http_error(r, MHD_HTTP_NOT_FOUND, "no such job");
}

static enum MHD_Result get_job(const struct http_request *r)
{
    char name[LIMIT_NAME + 1];
    uint64_t nodes = UINT64_MAX;
    const char *page;
    bool found;
    if (!argument_number(r, "nodes", &nodes))
        return send_http_error(r, MHD_HTTP_BAD_REQUEST, "the argument 'nodes' must be a number");
    if (!decode_name(r->name, name, &page))
        return send_http_error(r, MHD_HTTP_NOT_FOUND, "no such job");
    if (!principal_sees(&r->admin->principal, name))
        return hide_job(r, name);
    if (strcmp(page, "/rounds") == 0)
        return get_rounds(r, name);
    if (page[0] != '\0')
        return send_http_error(r, MHD_HTTP_NOT_FOUND, "no such job");
    struct MHD_Response *response =
        job_response(r->admin, name, argument(r, "part"), nodes, &found);
    return found ? send_response(r, MHD_HTTP_OK, TYPE_JSON, response)
                 : send_http_error(r, MHD_HTTP_NOT_FOUND, "no such job");
}

static const struct route {
    const char *path;
    bool has_name;  /* the name of a job follows the path */
    bool is_public; /* health checks need no token */
    enum verb verb; /* the right that a token needs */
    enum MHD_Result (*get)(const struct http_request *r);
} routes[] = {
    {"/healthz", false, true, VERB_METRICS, get_healthz},
    {"/readyz", false, true, VERB_METRICS, get_readyz},
    {"/metrics", false, false, VERB_METRICS, get_metrics},
    {"/v1/jobs", false, false, VERB_READ, get_jobs},
    {"/v1/jobs/", true, false, VERB_READ, get_job},
};

bool route_allows(const char *method)
{
    return strcmp(method, "GET") == 0 || strcmp(method, "HEAD") == 0;
}

static const struct route *find_route(const char *url)
{
    static const struct route file = {"", false, false, VERB_READ, get_file};
    for (size_t i = 0; i < sizeof routes / sizeof *routes; i++) {
        size_t n = strlen(routes[i].path);
        if (strncmp(url, routes[i].path, n) == 0 && (url[n] != '\0') == routes[i].has_name)
            return &routes[i];
    }
    return dashboard_has(url) ? &file : NULL;
}

enum MHD_Result route_request(struct admin *admin, struct MHD_Connection *connection,
                              const struct http_peer *peer, const char *method, const char *url)
{
    const enum entrance entrance = peer->entrance;
    const bool has_key = url != NULL;
    url = has_key ? url : "";
    const struct route *route = find_route(url);
    const char *name = route != NULL ? url + strlen(route->path) : "";
    const struct http_request r = {admin, connection, entrance, &peer->local, url, name};
    const bool is_only_for_loopback =
        admin->config.authenticator == NULL && entrance != ENTRANCE_EXTRA_ADDRESS;
    struct error error;
    if (is_only_for_loopback && !is_from_loopback(&r))
        return send_http_error(&r, MHD_HTTP_FORBIDDEN,
                               "this server has no tokens, so its port for workers answers HTTP "
                               "only on 127.0.0.1. Ask on the server's machine, or use the address "
                               "of gradfoldd --admin");
    if (!has_key)
        return send_http_error(&r, MHD_HTTP_NOT_FOUND,
                               "use the whole address, with its key: http://HOST:PORT/KEY/");
    if (url[0] == '\0' && entrance == ENTRANCE_EXTRA_ADDRESS && admin->config.key != NULL)
        return send_response(&r, MHD_HTTP_FOUND, TYPE_TEXT, dashboard_redirect(admin->config.key));
    if (route == NULL)
        return send_http_error(&r, MHD_HTTP_NOT_FOUND,
                               "no such page; the pages are /, /healthz, /readyz, /metrics, "
                               "/v1/jobs, /v1/jobs/NAME and /v1/jobs/NAME/rounds");
    if (!route_allows(method))
        return send_http_error(&r, MHD_HTTP_METHOD_NOT_ALLOWED, "use GET or HEAD");
    if (admin->state == ADMIN_RESTORING && route->get != get_healthz && route->get != get_file) {
        error_set(&error, CODE_UNAVAILABLE, RECORD_STORE_IS_RESTORING, admin->restored_percent);
        return send_http_error(&r, MHD_HTTP_SERVICE_UNAVAILABLE, error.message);
    }
    if (route->is_public)
        return route->get(&r);
    const struct access asked = {route->verb, "", 0};
    unsigned status = find_principal(&r, route->verb, &error);
    if (status == 0 && authenticator_decide(admin->config.authenticator, &admin->principal, &asked,
                                            0, &error) != CODE_OK)
        status = MHD_HTTP_FORBIDDEN;
    return status == 0 ? route->get(&r) : send_http_error(&r, status, error.message);
}
