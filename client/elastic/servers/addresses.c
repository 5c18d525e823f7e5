#include "elastic/servers/addresses.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "link/clock.h"
#include "link/resolve.h"

enum {
    LOOKUP_INTERVAL_MS = 5000,
    FIRST_LOOKUP_POLL_MS = 125 /* long enough for loop_pause() to check for an interrupt */
};

struct name_lookups {
    struct lookup {
        struct resolve *resolve; /* NULL: no lookup is running */
        uint64_t due_ms;         /* NEVER: the entry is an IP address or a Unix socket */
    } of_name[SERVERS_MAX];
};

/* NULL: the list is full, or the job has failed. */
static struct server_view *add_server(struct loop_job *job, size_t name)
{
    struct server_list *servers = job->servers;
    struct server_view server = {.name = name};
    gf_error error;
    if (servers->n == SERVERS_MAX)
        return NULL;
    gf_code code = client_copy_link(job->client, job->given, name, 0, &server.control, &error);
    if (code == GF_OK)
        code = client_copy_link(job->client, job->given, name, 0, &server.data[0], &error);
    if (code != GF_OK) {
        loop_fail_with(job, &error);
        return NULL;
    }
    server.control->lossless = LINK_LOSSLESS_OFF;
    if (job->spec.has_rounding) /* rounding saves bytes only because the result compresses well */
        server.data[0]->lossless = LINK_LOSSLESS_ALWAYS;
    if (!server_add_chunk_links(job, &server, job->n_io_threads))
        return NULL;
    servers->all[servers->n] = server;
    return &servers->all[servers->n++];
}

/* The link keeps its host name, against which the server's certificate is checked. */
static void pin_link(struct loop_job *job, struct link *link, const char *name, const char *ip)
{
    pthread_mutex_lock(&job->client->lock);
    snprintf(link->address.ip, sizeof link->address.ip, "%s", ip);
    link->address.last_route = ROUTE_UNKNOWN;
    snprintf(link->text, sizeof link->text, "%.230s[%s]", name, ip);
    link->is_refused = false;
    pthread_mutex_unlock(&job->client->lock);
    call_disconnect(job->client, link);
}

static struct server_view *server_at(struct server_list *servers, size_t name, const char *ip)
{
    server_each (server, servers)
        if (server->name == name && strcmp(server->control->address.ip, ip) == 0)
            return server;
    return NULL;
}

static bool is_abandoned(const struct server_view *server)
{
    return !server->is_listed && server->state == SERVER_UNRESPONSIVE;
}

/* Reuses the entry of an address that has left the name, or the list would fill up with replaced
 * pods. An address at which a server still answers stays, because that server may be in use. */
static void add_address(struct loop_job *job, size_t name, const char *ip)
{
    struct server_view *entry = server_at(job->servers, name, "");
    server_each (server, job->servers)
        if (entry == NULL && server->name == name && is_abandoned(server))
            entry = server;
    if (entry == NULL)
        entry = add_server(job, name);
    if (entry == NULL)
        return;
    gf_op_free(entry->check.op);
    const struct server_view before = *entry;
    *entry = (struct server_view){
        .control = before.control, .name = name, .is_listed = true, .used_run = before.used_run};
    memcpy(entry->data, before.data, sizeof entry->data);
    entry->n_chunk_links = before.n_chunk_links;
    pin_link(job, entry->control, job->given->links[name].text, ip);
    data_link_each (link, entry)
        pin_link(job, *link, job->given->links[name].text, ip);
}

/* -- Learned addresses -- */

/* The server must have the key that the token pins, wherever the link leads. */
static void redirect_link(struct loop_job *job, struct link *link, const struct address *address,
                          const char *text)
{
    call_disconnect(job->client, link);
    pthread_mutex_lock(&job->client->lock);
    link->address = *address;
    link->has_answered = false;
    snprintf(link->text, sizeof link->text, "%s", text);
    link->is_refused = false;
    pthread_mutex_unlock(&job->client->lock);
}

static bool leads_to_member(const struct server_view *server, const Gradfold__V1__Member *member)
{
    if (strcmp(server->control->text, member->address) == 0)
        return true;
    return server->state == SERVER_ANSWERS && server->id == member->server;
}

/* A silent address stays as long as there is room, because a partition can end after any time. */
static struct server_view *longest_silent(struct server_list *servers)
{
    struct server_view *oldest = NULL;
    server_each (server, servers) {
        const bool is_silent =
            server->state == SERVER_UNRESPONSIVE || server->state == SERVER_REFUSES;
        const bool is_chosen = server == servers->coordinator || server == servers->target;
        if (!server->is_learned || !is_silent || is_chosen)
            continue;
        if (oldest == NULL || server->heard_ms < oldest->heard_ms)
            oldest = server;
    }
    return oldest;
}

void addresses_learn(struct loop_job *job, const Gradfold__V1__Member *member)
{
    struct server_list *servers = job->servers;
    const bool is_present = member->stage != GRADFOLD__V1__STAGE__STAGE_UNKNOWN;
    const uint64_t now_ms = clock_now_ms();
    const uint64_t silent_ms = MIN(UINT64_C(1000) * member->silent_s, now_ms);
    struct address address;
    if (address_parse(member->address, &address, NULL) != GF_OK || address.path[0] != '\0')
        return;
    server_each (server, servers) {
        if (!leads_to_member(server, member))
            continue;
        if (server->state == SERVER_UNKNOWN && server->awaited_until_ms == 0 && is_present)
            server->awaited_until_ms = now_ms + SUSPECT_MS;
        return;
    }
    struct server_view *entry = add_server(job, 0);
    if (entry == NULL && is_present && job->failure.code == GF_OK)
        entry = longest_silent(servers);
    if (entry == NULL)
        return;
    gf_op_free(entry->check.op);
    const struct server_view before = *entry;
    *entry = (struct server_view){.control = before.control,
                                  .name = SERVERS_MAX + (size_t)(entry - servers->all),
                                  .is_learned = true,
                                  .awaited_until_ms = is_present ? now_ms + SUSPECT_MS : 0,
                                  .heard_ms = now_ms - silent_ms};
    memcpy(entry->data, before.data, sizeof entry->data);
    entry->n_chunk_links = before.n_chunk_links;
    redirect_link(job, entry->control, &address, member->address);
    data_link_each (link, entry)
        redirect_link(job, *link, &address, member->address);
}

/* -- Names -- */

/* An IPv4 and an IPv6 address usually belong to one server. */
static bool has_other_of_family(const struct addrinfo *list, const struct addrinfo *own)
{
    for (const struct addrinfo *at = list; at != NULL; at = at->ai_next)
        if (at != own && at->ai_family == own->ai_family)
            return true;
    return false;
}

static void note_shared_name(struct loop_job *job, struct server_view *server, bool shares_name)
{
    pthread_mutex_lock(&job->client->lock);
    server->control->address.shares_name = shares_name;
    data_link_each (link, server)
        (*link)->address.shares_name = shares_name;
    pthread_mutex_unlock(&job->client->lock);
}

/* Marks the known addresses as listed. With `adds`, also adds the unknown ones. */
static void list_addresses(struct loop_job *job, size_t name, const struct addrinfo *list,
                           bool adds)
{
    for (const struct addrinfo *at = list; at != NULL; at = at->ai_next) {
        char ip[sizeof job->control->address.ip];
        if (getnameinfo(at->ai_addr, at->ai_addrlen, ip, sizeof ip, NULL, 0, NI_NUMERICHOST) != 0)
            continue;
        if (adds && server_at(job->servers, name, ip) == NULL)
            add_address(job, name, ip);
        struct server_view *server = server_at(job->servers, name, ip);
        if (server == NULL)
            continue;
        server->is_listed = true;
        note_shared_name(job, server, has_other_of_family(list, at));
    }
}

static bool lookup_ends_within(const struct lookup *lookup, int timeout_ms)
{
    struct pollfd result = {.fd = resolve_fd(lookup->resolve), .events = POLLIN};
    return poll(&result, 1, timeout_ms) > 0;
}

static void begin_lookup(struct lookup *lookup, const struct address *address)
{
    const bool is_socket = address->path[0] != '\0';
    lookup->resolve = NULL;
    if (!is_socket)
        lookup->resolve = resolve_start(address);
    lookup->due_ms = clock_now_ms() + LOOKUP_INTERVAL_MS;
    const bool is_numeric = lookup->resolve != NULL && resolve_fd(lookup->resolve) < 0;
    if (is_socket || is_numeric) { /* such an address never changes */
        resolve_abandon(lookup->resolve);
        *lookup = (struct lookup){.due_ms = NEVER};
    }
}

/* A failed lookup changes nothing, so a training outlives its name server. */
static void end_lookup(struct loop_job *job, size_t name, struct lookup *lookup)
{
    struct addrinfo *list = resolve_finish(lookup->resolve, NULL);
    lookup->resolve = NULL;
    if (list == NULL)
        return;
    server_each (server, job->servers)
        if (server->name == name)
            server->is_listed = false;
    list_addresses(job, name, list, false);
    list_addresses(job, name, list, true);
    freeaddrinfo(list);
}

bool addresses_refresh(struct loop_job *job)
{
    for (size_t name = 0; name < job->given->n_links; name++) {
        struct lookup *lookup = &job->servers->lookups->of_name[name];
        if (lookup->resolve != NULL) {
            if (lookup_ends_within(lookup, 0))
                end_lookup(job, name, lookup);
        } else if (clock_now_ms() >= lookup->due_ms) {
            begin_lookup(lookup, &job->given->links[name].address);
        }
    }
    return job->failure.code == GF_OK;
}

/* Before that, the worker knows one server of each name, and could miss the one with the run. */
static bool await_first_lookups(struct loop_job *job)
{
    for (size_t name = 0; name < job->given->n_links; name++) {
        const struct lookup *lookup = &job->servers->lookups->of_name[name];
        if (lookup->resolve == NULL)
            continue;
        while (!lookup_ends_within(lookup, FIRST_LOOKUP_POLL_MS))
            if (!loop_pause(job, FIRST_LOOKUP_POLL_MS))
                return false;
    }
    return true;
}

bool addresses_open(struct loop_job *job)
{
    gf_error error;
    if (client_open_empty(job->given, &job->client, &error) != GF_OK)
        return loop_fail_with(job, &error);
    struct server_list *servers = job->servers = calloc(1, sizeof *servers);
    if (servers == NULL)
        return loop_fail_for_memory(job);
    servers->lookups = calloc(1, sizeof *servers->lookups);
    if (servers->lookups == NULL)
        return loop_fail_for_memory(job);
    servers->timeout_ms = TIMEOUT_MS_MIN;
    for (size_t name = 0; name < job->given->n_links; name++)
        if (add_server(job, name) == NULL)
            return false;
    servers_set_target(job, servers->all);
    if (!addresses_refresh(job))
        return false;
    if (!await_first_lookups(job))
        return false;
    return addresses_refresh(job);
}

void addresses_close(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    if (servers != NULL && servers->lookups != NULL) {
        server_each (server, servers)
            gf_op_free(server->check.op);
        for (size_t name = 0; name < SERVERS_MAX; name++)
            resolve_abandon(servers->lookups->of_name[name].resolve);
        free(servers->lookups);
    }
    free(servers);
    gf_close(job->client);
    job->servers = NULL;
    job->client = NULL;
}
