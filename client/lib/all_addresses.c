#include "lib/all_addresses.h"

#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <sys/param.h>

#include "lib/call.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/resolve.h"

enum {
    LOOKUP_MS_MAX = 30000,
    SILENCE_MS = 2000, /* after this time, an address counts as one that does not answer */
    CHECK_MS = 2
};

struct endpoints {
    size_t n; /* can exceed LINKS_MAX */
    struct endpoint {
        size_t link;
        char ip[sizeof((struct address *)NULL)->ip];
    } list[LINKS_MAX];
};

/* Leaves *list alone for a Unix socket, and sets NULL for an unknown name, which its link reports. */
static gf_code look_up(const struct address *address, uint64_t deadline_ms, struct addrinfo **list,
                       gf_error *error)
{
    if (address->path[0] != '\0')
        return GF_OK;
    struct resolve *resolve = resolve_start(address);
    if (resolve == NULL)
        return report(error, GF_CLIENT_SYSTEM, "cannot look up '%s'", address->host);
    struct pollfd result = {.fd = resolve_fd(resolve), .events = POLLIN};
    while (result.fd >= 0 && result.revents == 0) {
        const uint64_t now_ms = clock_now_ms();
        if (now_ms >= deadline_ms ||
            (poll(&result, 1, (int)(deadline_ms - now_ms)) < 0 && errno != EINTR)) {
            resolve_abandon(resolve);
            return report(error, GF_DEADLINE_EXCEEDED, "cannot look up '%s' in time",
                          address->host);
        }
    }
    *list = resolve_finish(resolve, NULL);
    return GF_OK;
}

static size_t count_family(const struct addrinfo *list, int family)
{
    size_t n = 0;
    for (; list != NULL; list = list->ai_next)
        n += list->ai_family == family;
    return n;
}

/* at: NULL for any address of the link's name */
static void add_endpoint(struct endpoints *endpoints, size_t link, const struct addrinfo *at)
{
    struct endpoint one = {.link = link};
    if (at != NULL)
        getnameinfo(at->ai_addr, at->ai_addrlen, one.ip, sizeof one.ip, NULL, 0, NI_NUMERICHOST);
    if (endpoints->n < LINKS_MAX)
        endpoints->list[endpoints->n] = one;
    endpoints->n++;
}

static void add_name(struct endpoints *endpoints, size_t link, const struct addrinfo *list)
{
    const int family =
        count_family(list, AF_INET6) > count_family(list, AF_INET) ? AF_INET6 : AF_INET;
    if (count_family(list, family) <= 1) {
        add_endpoint(endpoints, link, NULL);
        return;
    }
    for (; list != NULL; list = list->ai_next)
        if (list->ai_family == family)
            add_endpoint(endpoints, link, list);
}

static gf_code link_endpoint(gf_client *all, gf_client *like, const struct endpoints *endpoints,
                             size_t index, gf_error *error)
{
    const struct endpoint *endpoint = &endpoints->list[index];
    struct link *link;
    const gf_code code = client_copy_link(all, like, endpoint->link, 0, &link, error);
    if (code != GF_OK)
        return code;
    pthread_mutex_lock(&all->lock);
    link->n_siblings =
        endpoints->n; /* errors name the server; without `siblings`, ids may repeat */
    snprintf(link->address.ip, sizeof link->address.ip, "%s", endpoint->ip);
    link->address.shares_name = endpoint->ip[0] != '\0';
    if (endpoint->ip[0] != '\0')
        snprintf(link->text, sizeof link->text, "%.230s[%s]", like->links[endpoint->link].text,
                 endpoint->ip);
    pthread_mutex_unlock(&all->lock);
    return GF_OK;
}

/* A link does not accept a server whose id a different link has. */
static bool has_distinct_servers(gf_client *client)
{
    bool are_all_accepted = true;
    pthread_mutex_lock(&client->lock);
    link_each (link, client)
        are_all_accepted &= link->server.server_id != 0;
    pthread_mutex_unlock(&client->lock);
    return are_all_accepted;
}

/* add: chooses among the addresses of one link's name. */
static gf_code find_endpoints(gf_client *like, uint32_t timeout_ms,
                              void add(struct endpoints *, size_t, const struct addrinfo *),
                              struct endpoints *endpoints, gf_error *error)
{
    const uint64_t deadline_ms =
        clock_now_ms() + MIN(client_timeout_ms(like, timeout_ms), LOOKUP_MS_MAX);
    gf_code code = GF_OK;
    endpoints->n = 0;
    for (size_t i = 0; i < like->n_links && code == GF_OK; i++) {
        struct addrinfo *list = NULL;
        code = look_up(&like->links[i].address, deadline_ms, &list, error);
        add(endpoints, i, list);
        if (list != NULL)
            freeaddrinfo(list);
    }
    return code;
}

static gf_code open_endpoints(gf_client *like, const struct endpoints *endpoints, size_t most,
                              gf_client **all, gf_error *error)
{
    if (endpoints->n > most)
        return report(error, GF_INVALID_ARGUMENT, "the servers have more than %zu addresses", most);
    gf_code code = client_open_empty(like, all, error);
    for (size_t i = 0; i < endpoints->n && code == GF_OK; i++)
        code = link_endpoint(*all, like, endpoints, i, error);
    if (code != GF_OK) {
        gf_close(*all);
        *all = NULL;
    }
    return code;
}

gf_code client_open_all_addresses(gf_client *like, uint32_t timeout_ms, gf_client **all,
                                  gf_error *error)
{
    struct endpoints endpoints;
    *all = NULL;
    const gf_code code = find_endpoints(like, timeout_ms, add_name, &endpoints, error);
    if (code != GF_OK || endpoints.n == 1 ||
        (endpoints.n == like->n_links && has_distinct_servers(like)))
        return code;
    return open_endpoints(like, &endpoints, SERVERS_MAX, all, error);
}

/* -- Names of several servers -- */

static void add_if_several(struct endpoints *endpoints, size_t link, const struct addrinfo *list)
{
    if (list == NULL || list->ai_next == NULL)
        return;
    for (; list != NULL; list = list->ai_next)
        add_endpoint(endpoints, link, list);
}

/* Returns a link that has reached a different server than an earlier link of its name, or NULL.
 * *is_complete: each link has reached a server, or has failed to. */
static const struct link *find_namesake(gf_client *all, const struct endpoints *endpoints,
                                        bool *is_complete)
{
    const struct link *found = NULL, *last = NULL;
    *is_complete = true;
    pthread_mutex_lock(&all->lock);
    for (size_t i = 0; i < endpoints->n; i++) {
        const struct link *link = &all->links[i];
        if (i > 0 && endpoints->list[i].link != endpoints->list[i - 1].link)
            last = NULL;
        if (link->state != LINK_READY) {
            *is_complete &= link->last_error.code != GF_OK;
            continue;
        }
        if (last != NULL && last->server.server_id != link->server.server_id)
            found = link;
        last = link;
    }
    pthread_mutex_unlock(&all->lock);
    return found;
}

gf_code client_check_names(gf_client *client, uint32_t timeout_ms, gf_error *error)
{
    Gradfold__V1__Request *message =
        REQUEST(list_jobs, LIST_JOBS, &(Gradfold__V1__ListJobs)GRADFOLD__V1__LIST_JOBS__INIT);
    struct endpoints endpoints;
    gf_client *all = NULL;
    gf_op *ops[LINKS_MAX] = {NULL};
    gf_code code = find_endpoints(client, timeout_ms, add_if_several, &endpoints, error);
    if (code != GF_OK || endpoints.n == 0)
        return code;
    code = open_endpoints(client, &endpoints, LINKS_MAX, &all, error);
    for (size_t i = 0; i < endpoints.n && code == GF_OK; i++) /* a request makes a link connect */
        code = call_start(all, &all->links[i], message, SILENCE_MS, true, &ops[i], error);
    const uint64_t deadline_ms = clock_now_ms() + SILENCE_MS;
    for (bool is_complete = false; code == GF_OK && !is_complete && clock_now_ms() < deadline_ms;) {
        if (!op_pause(client, CHECK_MS)) {
            code = report(error, GF_CLIENT_CANCELLED, "the operation was cancelled");
            break;
        }
        const struct link *namesake = find_namesake(all, &endpoints, &is_complete);
        if (namesake != NULL)
            code = report(error, GF_INVALID_ARGUMENT,
                          "the name '%.100s' leads to several servers. List each server by a name "
                          "of its own, such as \"pool-{0..3}\"",
                          namesake->address.host);
    }
    for (size_t i = 0; i < LINKS_MAX; i++)
        gf_op_free(ops[i]);
    gf_close(all);
    return code;
}
