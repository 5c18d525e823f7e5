#include "elastic/servers/server_list.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#include "link/clock.h"
#include "link/keep_alive.h"
#include "link/report.h"

enum {
    EXCLUSION_MS_MAX = 10 * 60 * 1000,
    LOST_MEMBER_MS = 60 * 1000 /* so long, the silence of a member's server is reported */
};

void servers_set_target(struct loop_job *job, struct server_view *server)
{
    job->servers->target = server;
    job->control = server->control;
    job->data = server->data[0];
}

/* For a new link. `like` may have been redirected since it was made from the user's list. */
static void aim_link_like(struct loop_job *job, struct link *link, const struct link *like)
{
    pthread_mutex_lock(&job->client->lock);
    link->address = like->address;
    link->has_answered = like->has_answered;
    link->lossless = like->lossless;
    memcpy(link->text, like->text, sizeof link->text);
    pthread_mutex_unlock(&job->client->lock);
}

bool server_add_chunk_links(struct loop_job *job, struct server_view *server, unsigned n)
{
    while (server->n_chunk_links < n) {
        const unsigned index = server->n_chunk_links;
        const unsigned io_thread = job->n_io_threads > 0 ? 1 + index % job->n_io_threads : 0;
        struct link *link;
        gf_error error;
        if (client_copy_link(job->client, job->given, 0, io_thread, &link, &error) != GF_OK)
            return loop_fail_with(job, &error);
        aim_link_like(job, link, server->data[0]);
        server->data[1 + index] = link;
        server->n_chunk_links++;
    }
    return true;
}

uint32_t server_long_path_ms(const struct loop_job *job, const struct server_view *server)
{
    const struct link_activity control = call_activity(job->client, server->control);
    const bool is_long = !control.shares_memory && control.round_trip_ms >= LONG_PATH_MS;
    return is_long ? control.round_trip_ms : 0;
}

/* An address of this host can be a tunnel. The server of a member has no tunnel to its own machine. */
bool server_is_local(const struct loop_job *job, const struct server_view *server)
{
    const struct link_activity activity = call_activity(job->client, server->control);
    const bool is_of_member = server->report.stage != GF_STAGE_ABSENT;
    return activity.shares_memory || (is_of_member && activity.is_on_this_host);
}

struct link_activity server_data_activity(const struct loop_job *job,
                                          const struct server_view *server)
{
    struct link_activity all = {.has_only_pulls = true};
    data_link_each (link, server) {
        const struct link_activity own = call_activity(job->client, *link);
        all.oldest_request = MAX(all.oldest_request, own.oldest_request);
        all.has_only_pulls &= own.has_only_pulls;
        all.is_refused |=
            own.is_refused && own.oldest_request != 0; /* an idle link never retries */
        all.progress += own.progress;
    }
    return all;
}

void server_disconnect_data(struct loop_job *job, struct server_view *server)
{
    data_link_each (link, server)
        call_disconnect(job->client, *link);
}

/* A server in a crash loop would break each step. So a restarted server stays out until the job has
 * made a step without it, unless it already coordinates other workers. */
static bool server_is_excluded(const struct server_view *server)
{
    return clock_now_ms() < server->excluded_until_ms ||
           (server->has_restarted && server->report.workers == 0);
}

bool server_allows_new_run(const struct server_view *server)
{
    const gf_stage stage = server->report.stage;
    return !server->is_learned && (stage == GF_STAGE_ABSENT || stage == GF_STAGE_FIRST);
}

/* A worker with a state uses a server only after it has registered its run there. Otherwise a new
 * worker could find the name free on that server. A new worker needs a server that knows the run. */
static bool suits_run(const struct loop_job *job, const struct server_view *server)
{
    if (job->has_state)
        return server->is_registered;
    if (job->run != 0)
        return server->report.run == job->run;
    return server_allows_new_run(server) || job->folder.may_have_run;
}

bool server_is_usable(const struct loop_job *job, const struct server_view *server)
{
    return server->state == SERVER_ANSWERS && suits_run(job, server) && !server_is_excluded(server);
}

struct server_view *servers_find_usable(const struct loop_job *job, uint32_t id)
{
    server_each (server, job->servers)
        if (server->id == id && server_is_usable(job, server))
            return server;
    return NULL;
}

const char *server_title(const struct server_view *server)
{
    const char *address = server->report.member_address;
    return address[0] != '\0' ? address : server->control->text;
}

bool servers_have_usable(const struct loop_job *job)
{
    server_each (server, job->servers)
        if (server_is_usable(job, server))
            return true;
    return false;
}

static bool shares_name(const struct loop_job *job, const struct server_view *server)
{
    server_each (other, job->servers)
        if (other != server && other->name == server->name && other->state == SERVER_ANSWERS)
            return true;
    return false;
}

/* The name is preferred to its IP address, because a certificate may be valid only for the name. */
void server_address(const struct loop_job *job, const struct server_view *server, char *text,
                    size_t size)
{
    const struct address *address = &server->control->address;
    if (server->is_learned)
        snprintf(text, size, "%s", server->control->text);
    else if (address->ip[0] == '\0' || !shares_name(job, server))
        snprintf(text, size, "%s", job->given->links[server->name].text);
    else if (strchr(address->ip, ':') != NULL)
        snprintf(text, size, "[%s]:%s", address->ip, address->port);
    else
        snprintf(text, size, "%s:%s", address->ip, address->port);
}

uint64_t server_live_run(const struct loop_job *job, const struct server_view *server)
{
    const bool is_live = server->state == SERVER_ANSWERS &&
                         tombstone_list_find(&job->tombstones, server->report.run) == RUN_LIVES;
    return is_live ? server->report.run : 0;
}

bool server_name_answers(const struct loop_job *job, const struct server_view *server)
{
    server_each (other, job->servers)
        if (other->name == server->name &&
            (other->state == SERVER_ANSWERS || other->state == SERVER_DUPLICATE))
            return true;
    return false;
}

/* A refusal is preferred, because it tells more than silence. */
const struct server_view *servers_find_absent(const struct loop_job *job)
{
    const struct server_view *absent = NULL;
    server_each (server, job->servers)
        if (!server->is_learned && !server_name_answers(job, server) &&
            (absent == NULL || server->state == SERVER_REFUSES))
            absent = server;
    return absent;
}

/* Each return of a faulty server costs a step and a timeout, so its exclusions double. */
void server_exclude(struct loop_job *job, struct server_view *server, const gf_error *why)
{
    const uint64_t now_ms = clock_now_ms();
    if (now_ms < server->excluded_until_ms) /* one fault is seen many times, and doubles once */
        return;
    if (now_ms > server->excluded_until_ms + EXCLUSION_MS_MAX) /* an old fault is forgiven */
        server->exclusion_ms = 0;
    server->exclusion_ms =
        MIN(2 * MAX(server->exclusion_ms, job->servers->timeout_ms), EXCLUSION_MS_MAX);
    server->excluded_until_ms = now_ms + server->exclusion_ms;
    server->fault = *why;
}

void servers_note_progress(struct loop_job *job)
{
    server_each (server, job->servers)
        server->has_restarted = server->has_handed_over = false;
}

static bool has_foreign_run(const struct loop_job *job, const struct server_view *server)
{
    const uint64_t run = server_live_run(job, server);
    return run != 0 && job->run != 0 && run != job->run;
}

/* An address at which no server has ever answered is no fault if its name has a good one. For
 * example, localhost also has an IPv6 address. A member may be behind NAT, or gone for good. */
bool server_has_fault(const struct loop_job *job, const struct server_view *server)
{
    const bool is_out = server->state == SERVER_UNRESPONSIVE || server->state == SERVER_REFUSES;
    if (is_out && server->is_learned)
        return server->report.stage >= GF_STAGE_JOINED &&
               clock_now_ms() < server->heard_ms + LOST_MEMBER_MS;
    if (is_out)
        return server->id != 0 || !server_name_answers(job, server);
    return clock_now_ms() < server->excluded_until_ms || has_foreign_run(job, server);
}

void server_fault(const struct loop_job *job, const struct server_view *server, gf_error *error)
{
    const char *address = server->control->text;
    const uint64_t run = server_live_run(job, server);
    if (server->state == SERVER_REFUSES || clock_now_ms() < server->excluded_until_ms) {
        *error = server->fault;
        return;
    }
    if (has_foreign_run(job, server)) {
        report(error, GF_CONFLICT,
               "%.100s has a different training named '%.100s' (run %016" PRIx64
               "). To free the name there, save that training with `gradfoldctl export`, and "
               "then run `gradfoldctl delete --server ADDRESS JOB`",
               address, job->name, run);
        return;
    }
    call_fault(job->client, server->control, error);
    data_link_each (link, server)
        if (error->code == GF_OK)
            call_fault(job->client, *link, error);
    if (error->code != GF_OK)
        return;
    if (server->state == SERVER_ANSWERS && server->has_restarted)
        report(error, GF_UNAVAILABLE, "%s has restarted", address);
    else if (server->data_stall_ms > server->control_stall_ms)
        report(error, GF_UNAVAILABLE, "%s: a transfer has stalled. Check its disk and its link",
               address);
    else
        report(error, GF_CLIENT_UNREACHABLE, "%s does not answer", address);
}

/* A worker sends nothing while its program computes, so a long micro-batch must not look like its
 * death. */
uint32_t servers_presence_ms(const struct server_list *servers)
{
    return (uint32_t)MIN(servers->timeout_ms + UINT64_C(2) * servers->away_ms, UINT32_MAX);
}
