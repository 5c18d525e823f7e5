/* The handle, from gf_connect() to gf_close(). */
#include "lib/client.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "access/token.h"
#include "base/settings.h"
#include "lib/buffer.h"
#include "lib/goodbye.h"
#include "lib/op.h"
#include "lib/own_pushes.h"
#include "lib/view.h"
#include "link/report.h"
#include "link/request_queue.h"
#include "link/secure.h"

enum {
    CONNECT_TIMEOUT_MS = 5000,
    REFUSED_TIMEOUT_MS = 1000, /* how long gf_connect() retries a refused connection */
    CALL_TIMEOUT_MS = 60 * 1000,
    ARGS_BYTES_MAX = 4096 /* a larger size is not valid */
};

gf_code args_read(void *args, size_t bytes, const void *given, const char *name, gf_error *error)
{
    size_t size;
    memcpy(&size, given, sizeof size);
    if (size < sizeof size || size > ARGS_BYTES_MAX)
        return report(error, GF_INVALID_ARGUMENT, "%s.size is %zu: set it to sizeof(%s)", name,
                      size, name);
    for (size_t i = bytes; i < size; i++)
        if (((const uint8_t *)given)[i] != 0)
            return report(error, GF_INVALID_ARGUMENT,
                          "%s: libgradfold %s does not support the field at byte %zu", name,
                          gf_version(), i);
    memset(args, 0, bytes);
    memcpy(args, given, size < bytes ? size : bytes);
    return GF_OK;
}

static void client_free(gf_client *client)
{
    link_each (link, client)
        link_free(link);
    known_jobs_forget(client, NULL, NULL);
    own_pushes_free(client);
    free(client->kept_copies);
    free((void *)(uintptr_t)client->options.ca_file);
    free((void *)(uintptr_t)client->options.cert_file);
    free((void *)(uintptr_t)client->options.key_file);
    driver_free(&client->driver);
    pthread_cond_destroy(&client->changed);
    pthread_mutex_destroy(&client->lock);
    free(client);
}

static const char *or_variable(const char *given, enum setting setting)
{
    const char *value = given != NULL ? given : setting_text(setting);
    return value != NULL && value[0] != '\0' ? value : NULL;
}

const char *client_address(const char *given)
{
    const char *address = given != NULL ? given : setting_text(SETTING_SERVER);
    return address != NULL ? address : "127.0.0.1:7433";
}

static struct link_options options_for_link(const gf_options *o)
{
    struct link_options options = {
        .retry_min_ms = o->retry_min_ms,
        .retry_max_ms = o->retry_max_ms,
        .name = o->name,
        .token = o->token,
        .traced = setting_is_on(SETTING_TRACE, false),
        .no_shared_memory = o->no_shared_memory,
        .private_server = o->private_server,
    };
    if (o->private_server) /* the credentials of the environment are for other servers */
        return options;
    options.token = or_variable(o->token, SETTING_TOKEN);
    options.token_file = o->token == NULL ? setting_text(SETTING_TOKEN_FILE) : NULL;
    options.insecure = o->insecure || setting_is_on(SETTING_INSECURE, false);
    options.ca_file = or_variable(o->ca_file, SETTING_CA);
    options.cert_file = or_variable(o->cert_file, SETTING_CERT);
    options.key_file = or_variable(o->key_file, SETTING_KEY);
    return options;
}

/* Makes a handle without links. There is room for n of them. */
static gf_client *client_new(size_t n, const gf_options *options)
{
    gf_client *client = calloc(1, sizeof *client + n * sizeof(struct link));
    if (client == NULL)
        return NULL;
    client->call_timeout_ms =
        options->call_timeout_ms != 0 ? options->call_timeout_ms : CALL_TIMEOUT_MS;
    pthread_mutex_init(&client->lock, NULL);
    pthread_condattr_t monotonic; /* deadlines of waits are times of CLOCK_MONOTONIC */
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&client->changed, &monotonic);
    pthread_condattr_destroy(&monotonic);
    list_init(&client->buffers);
    list_init(&client->views);
    list_init(&client->earlier_pushes);
    list_init(&client->failed_pushes);
    list_init(&client->known_jobs.list);
    if (driver_init(client))
        return client;
    client_free(client);
    return NULL;
}

static gf_code client_add_link(gf_client *client, const char *text,
                               const struct link_options *options, gf_error *error)
{
    struct address address;
    gf_code code = address_parse(text, &address, error);
    if (code != GF_OK)
        return code;
    struct link *link = &client->links[client->n_links++];
    if (!link_init(link, &address, text, options))
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a connection");
    return secure_prepare(link, options, error);
}

/* Returns false without memory. */
static bool keep_path(const char **to, const char *path)
{
    return (*to = path != NULL ? strdup(path) : NULL) != NULL || path == NULL;
}

static gf_code client_keep_options(gf_client *client, const struct link_options *options,
                                   gf_error *error)
{
    struct link_options *kept = &client->options;
    *kept = (struct link_options){.retry_min_ms = options->retry_min_ms,
                                  .retry_max_ms = options->retry_max_ms,
                                  .traced = options->traced,
                                  .no_shared_memory = options->no_shared_memory,
                                  .insecure = options->insecure};
    return keep_path(&kept->ca_file, options->ca_file) &&
                   keep_path(&kept->cert_file, options->cert_file) &&
                   keep_path(&kept->key_file, options->key_file)
               ? GF_OK
               : report(error, GF_CLIENT_NO_MEMORY, "no memory for a handle");
}

gf_code client_open_empty(const gf_client *like, gf_client **client, gf_error *error)
{
    gf_client *made =
        client_new(LINKS_MAX, &(gf_options){.call_timeout_ms = like->call_timeout_ms});
    if (made == NULL)
        return report(error, GF_CLIENT_SYSTEM, "no memory or file descriptor for a handle");
    made->driver.reads_while_idle = true;
    const gf_code code = background_start(made, error);
    if (code == GF_OK)
        *client = made;
    else
        gf_close(made);
    return code;
}

gf_code client_copy_link(gf_client *client, gf_client *like, size_t index, unsigned io_thread,
                         struct link **link, gf_error *error)
{
    const struct link *from = &like->links[index];
    pthread_mutex_lock(&like->lock); /* a link can reload its token */
    pthread_mutex_lock(&client->lock);
    struct link_options options = like->options;
    options.name = from->name;
    options.token = from->token;
    options.token_file = from->token_file;
    *link = &client->links[client->n_links];
    gf_code code = client_add_link(client, from->text, &options, error);
    if (code == GF_OK && io_thread > 0)
        code = io_thread_take_link(client, io_thread, *link, error);
    (*link)->lossless = from->lossless;
    (*link)->has_answered = from->has_answered;
    pthread_mutex_unlock(&client->lock);
    pthread_mutex_unlock(&like->lock);
    return code;
}

/* -- Greeting the servers ---------------------------------------------------------------------- */

/* Greets all servers. The caller waits for the operations and frees them, after each code. */
static gf_code greetings_begin(gf_client *client, uint32_t timeout_ms,
                               struct gf_op *ops[static SERVERS_MAX], gf_error *error)
{
    gf_code code = GF_OK;
    for (size_t i = 0; i < client->n_links && code == GF_OK; i++) {
        struct request *request = NULL;
        code = hello_new(&client->links[i], timeout_ms, &request, error);
        if (code == GF_OK)
            code = op_start(client, request, &ops[i], error);
    }
    return code;
}

static void greetings_end(gf_client *client, struct gf_op *ops[static SERVERS_MAX])
{
    for (size_t i = 0; i < client->n_links; i++)
        gf_op_free(ops[i]);
}

/* Waits until one server has answered. The others may be down: their jobs wait for them, and no
 * other job does. Of several errors, a refusal tells more than a missing answer. */
static gf_code client_meet(gf_client *client, uint32_t timeout_ms, gf_error *error)
{
    struct gf_op *ops[SERVERS_MAX] = {NULL};
    gf_error reason;
    size_t i;
    gf_code code = greetings_begin(client, timeout_ms, ops, error);
    while (gf_op_wait_any(ops, client->n_links, &i, NULL) == GF_OK) {
        gf_code end = gf_op_wait(ops[i], &reason);
        if (end == GF_OK || code == GF_OK || code == GF_DEADLINE_EXCEEDED)
            code = report_copy(error, &reason);
        if (end == GF_OK)
            break;
        gf_op_free(ops[i]);
        ops[i] = NULL;
    }
    greetings_end(client, ops);
    return code;
}

/* Is there a server that may be starting, because no attempt to connect has failed, or because its
 * host is missing? The name of a new container or pod takes some seconds to lead to it. */
static bool client_may_wait(gf_client *client)
{
    link_each (link, client)
        if (link->last_error.code == GF_OK || link->routes.dial.host_is_missing)
            return true;
    return false;
}

/* Reports success, and what keeps this user from sharing memory with a server on this host. */
static gf_code client_report(gf_client *client, gf_error *error)
{
    char path[sizeof client->links->server.unix_path] = "";
    gf_error reason;
    pthread_mutex_lock(&client->lock);
    link_each (link, client)
        if (link->locked_out)
            memcpy(path, link->server.unix_path, sizeof path);
    pthread_mutex_unlock(&client->lock);
    if (path[0] == '\0')
        return report_ok(error);
    dial_unix_failed(path, EACCES, GF_OK, &reason); /* may ask a directory service */
    return report(error, GF_OK, "cannot share memory with the server: %s", reason.message);
}

gf_code client_open(const char *address, const gf_options *options, gf_client **client,
                    gf_error *error)
{
    gf_options known = {0};
    struct servers servers;
    gf_code code = GF_OK;
    struct error reason;
    if (settings_check(SETTINGS_OF_CLIENT, &reason) != CODE_OK)
        return report(error, GF_INVALID_ARGUMENT, "%s", reason.message);
    const char *wrong = servers_read(address, &servers);
    if (wrong != NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot use address '%.300s': %s", address,
                      wrong);
    if (options != NULL)
        code = args_read(&known, sizeof known, options, "gf_options", error);
    if (code != GF_OK)
        return code;
    const struct link_options link_options = options_for_link(&known);
    gf_client *made = client_new(servers.n, &known);
    if (made == NULL)
        return report(error, GF_CLIENT_SYSTEM, "no memory or file descriptor for a handle");
    code = client_keep_options(made, &link_options, error);
    for (size_t i = 0; i < servers.n && code == GF_OK; i++)
        code = client_add_link(made, servers.text[i], &link_options, error);
    if (code != GF_OK) {
        gf_close(made);
        return code;
    }
    link_each (link, made) {
        link->siblings = made->links;
        link->n_siblings = made->n_links;
    }
    made->connect_timeout_ms = known.connect_timeout_ms;
    *client = made;
    return GF_OK;
}

gf_code gf_connect(const char *address, const gf_options *options, gf_client **client,
                   gf_error *error)
{
    gf_client *made = NULL;
    gf_error reason;
    gf_code code = client_open(client_address(address), options, &made, error);
    if (made == NULL)
        return code;
    const uint32_t timeout_ms = made->connect_timeout_ms;
    code = client_meet(made, timeout_ms != 0 ? timeout_ms : REFUSED_TIMEOUT_MS, &reason);
    if (timeout_ms == 0 && client_may_wait(made) &&
        (code == GF_DEADLINE_EXCEEDED || (code != GF_OK && made->n_links > 1)))
        code = client_meet(made, CONNECT_TIMEOUT_MS - REFUSED_TIMEOUT_MS, &reason);
    if (code == GF_OK) {
        *client = made;
        return client_report(made, error);
    }
    gf_close(made);
    if (code == GF_DEADLINE_EXCEEDED)
        return report(error, GF_CLIENT_UNREACHABLE, "%s", reason.message);
    return report_copy(error, &reason);
}

gf_code gf_token_narrow(const char *token, const char *rules, char *out, size_t room,
                        gf_error *error)
{
    struct error reason;
    if (token == NULL || rules == NULL || out == NULL)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot narrow the token: token, rules or out is NULL");
    char text[TOKEN_TEXT_MAX];
    token_extract(token, text);
    enum code code = token_narrow(text, rules, out, room, &reason);
    return code == CODE_OK
               ? report_ok(error)
               : report(error, (gf_code)code, "cannot narrow the token: %s", reason.message);
}

/* Hold the lock. No thread may be reading or writing. */
static void client_cancel_requests(gf_client *client)
{
    gf_error closed;
    report(&closed, GF_CLIENT_CANCELLED, "the handle was closed");
    ops_release_buffers(client);
    link_each (link, client)
        requests_fail(link, false, &closed);
    link_each (link, client)
        requests_finalize(link);
}

void gf_shutdown(gf_client *client)
{
    pthread_mutex_lock(&client->lock);
    client->is_shut_down = true;
    event_loop_quiesce(client);
    client_cancel_requests(client);
    event_loop_ended(client);
    pthread_mutex_unlock(&client->lock);
}

static void client_close(gf_client *client, bool says_goodbye)
{
    if (client == NULL)
        return;
    background_stop(client);
    pthread_mutex_lock(&client->lock);
    client->is_shut_down = true;
    link_each (link, client) /* the server never reuses the memory of a view that is not ended */
        if (link->segments.n_ends > 0)
            event_loop_nudge(client);
    client_cancel_requests(client);
    if (says_goodbye) {
        goodbye_say(client);
        client_cancel_requests(client);
    }
    buffers_closed(client);
    views_closed(client);
    pthread_mutex_unlock(&client->lock);
    spares_free(client);
    client_free(client);
}

void gf_close(gf_client *client)
{
    client_close(client, true);
}

void gf_abort(gf_client *client)
{
    client_close(client, false);
}

/* Adds what a server has answered. The smallest limit is used. */
static void info_add(gf_server_info *info, const struct hello_answer *answer)
{
    const gf_server_info before = *info;
    *info = (gf_server_info){.protocol = answer->protocol,
                             .max_header_bytes = answer->max_header_bytes,
                             .max_body_bytes = answer->max_body_bytes,
                             .memory_left = answer->memory_left,
                             .n_dead_ranks = answer->n_dead_ranks,
                             .shared_memory = answer->shared,
                             .survives = (gf_survives)answer->survives};
    memcpy(info->version, answer->version, sizeof info->version);
    memcpy(info->dead_ranks, answer->dead_ranks, sizeof info->dead_ranks);
    if (before.protocol == 0)
        return;
    if (before.max_header_bytes < info->max_header_bytes)
        info->max_header_bytes = before.max_header_bytes;
    if (before.max_body_bytes < info->max_body_bytes)
        info->max_body_bytes = before.max_body_bytes;
    if (before.memory_left < info->memory_left)
        info->memory_left = before.memory_left;
    if (before.survives < info->survives)
        info->survives = before.survives;
    info->shared_memory = before.shared_memory && info->shared_memory;
}

gf_code gf_ping(gf_client *client, uint32_t timeout_ms, gf_server_info *info, gf_error *error)
{
    struct gf_op *ops[SERVERS_MAX] = {NULL};
    gf_server_info all = {0};
    gf_code code = greetings_begin(client, client_timeout_ms(client, timeout_ms), ops, error);
    for (size_t i = 0; i < client->n_links && code == GF_OK; i++) {
        code = gf_op_wait(ops[i], error);
        if (code == GF_OK)
            info_add(&all, hello_answer(ops[i]->other));
    }
    greetings_end(client, ops);
    all.servers = client->n_links;
    if (code == GF_OK && info != NULL)
        *info = all;
    return code == GF_OK ? client_report(client, error) : code;
}
