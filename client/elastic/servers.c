#include "elastic/servers.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    HEALTH_CHECK_MS = 500,
    TURN_MS_MIN = 20,
    TURN_MS_MAX = 250, /* a worker that was away for longer has not listened meanwhile */
    DOUBTFUL_MS = 1000,
    TIMEOUT_MS_MIN = 5000, /* a restart of a server is over sooner */
    TIMEOUT_MS_MAX = 60000,
    WAIT_SLICE_MS = 125
};

bool servers_open(struct loop_job *job, size_t n)
{
    struct server_list *servers = calloc(1, sizeof *servers + n * sizeof *servers->all);
    if ((job->servers = servers) == NULL)
        return loop_fail_for_memory(job);
    servers->n = n;
    servers->timeout_ms = TIMEOUT_MS_MIN;
    for (size_t i = 0; i < n; i++) {
        servers->all[i].control = &job->client->links[i];
        servers->all[i].data = &job->client->links[job->client->n_links - n + i];
    }
    servers_use(job, n == 1 ? 0 : server_of_part(job->name, 0, n));
    return true;
}

void servers_close(struct loop_job *job)
{
    for (size_t i = 0; job->servers != NULL && i < job->servers->n; i++)
        gf_op_free(job->servers->all[i].health_check);
    free(job->servers);
    job->servers = NULL;
}

void servers_use(struct loop_job *job, size_t server)
{
    job->servers->coordinator = server;
    job->control = job->servers->all[server].control;
    job->data = job->servers->all[server].data;
}

void servers_set_timeout(struct server_list *servers, uint64_t save_ms)
{
    servers->timeout_ms = (uint32_t)MIN(MAX(save_ms, TIMEOUT_MS_MIN), TIMEOUT_MS_MAX);
}

/* -- Tombstones -- */

static bool has_tombstone(const struct loop_job *job, uint64_t run)
{
    for (size_t i = 0; i < job->n_tombstones; i++)
        if (job->tombstones[i] == run)
            return true;
    return false;
}

/* The worker's own run is never pushed out of the list. */
void servers_note_tombstones(struct loop_job *job, const uint64_t *runs, size_t n)
{
    for (size_t i = MIN(n, TOMBSTONES_MAX); i-- > 0 && !job->servers->is_run_deleted;) {
        if (runs[i] == 0 || has_tombstone(job, runs[i]))
            continue;
        job->n_tombstones = MIN(job->n_tombstones + 1, TOMBSTONES_MAX);
        memmove(job->tombstones + 1, job->tombstones,
                (job->n_tombstones - 1) * sizeof *job->tombstones);
        job->tombstones[0] = runs[i];
        job->servers->is_run_deleted = runs[i] == job->run;
    }
}

/* -- Step 1 -- */

void servers_check_now(struct loop_job *job, size_t index)
{
    const struct server_list *servers = job->servers;
    struct server_view *server = &job->servers->all[index];
    Gradfold__V1__Load load = GRADFOLD__V1__LOAD__INIT;
    Gradfold__V1__HealthCheck health_check = GRADFOLD__V1__HEALTH_CHECK__INIT;
    gf_op_free(server->health_check);
    server->health_check = NULL;
    server->checked_ms = clock_now_ms();
    server->checked_placement = servers->placement;
    server->checked_steps = servers->has_ended ? 0 : servers->placed_steps;
    load.job = job->name;
    load.health_check = &health_check;
    if (!servers->only_reads) {
        SET(&health_check, run, job->run);
        SET(&health_check, placement,
            servers->has_ended && index != servers->coordinator ? 0 : servers->placement);
        SET(&health_check, replaced, servers->replaced);
        SET(&health_check, behind, servers->behind);
        SET(&health_check, is_coordinator, index == servers->coordinator);
        health_check.tombstones = job->tombstones;
        health_check.n_tombstones = job->n_tombstones;
    }
    if (call_submit(job->client, server->control, REQUEST(load, LOAD, &load), loop_timeout_ms(job),
                    &server->health_check, &server->refusal) != GF_OK)
        server->state = SERVER_REFUSES;
}

/* The worker's own link was down. The other servers need their time to be reached again. */
static void forgive_silence(struct server_list *servers, const struct server_view *heard)
{
    bool were_all_unresponsive = true;
    for (size_t i = 0; i < servers->n; i++)
        were_all_unresponsive &= servers->all[i].state == SERVER_UNRESPONSIVE;
    const bool is_coordinator_back = heard == &servers->all[servers->coordinator] &&
                                     servers_coordinator_is_doubtful(servers) &&
                                     !server_is_absent(heard);
    for (struct server_view *s = servers->all; s < servers->all + servers->n; s++) {
        if (were_all_unresponsive)
            s->state = SERVER_UNKNOWN;
        if (were_all_unresponsive || (is_coordinator_back && s->state != SERVER_UNRESPONSIVE))
            s->silent_ms = 0;
    }
}

static void take_answer(struct loop_job *job, struct server_view *server,
                        const Gradfold__V1__LoadResult *result)
{
    const Gradfold__V1__CheckpointHead *head = result->checkpoint;
    if (server->run != 0 && (head == NULL || head->step < server->step)) {
        server->suspect_until_step = job->step + job->checkpoint_every;
        server->lost_ms = clock_now_ms();
    }
    pthread_mutex_lock(&job->client->lock);
    server->id = server->control->server.server_id;
    pthread_mutex_unlock(&job->client->lock);
    server->run = head != NULL ? result->job_id : 0;
    server->step = head != NULL ? head->step : 0;
    server->hash = head != NULL ? head->hash : 0;
    server->has_placement = result->placement != NULL;
    server->lagging_placement =
        result->placed_step < server->checked_steps ? server->checked_placement : 0;
    servers_note_tombstones(job, result->tombstones, result->n_tombstones);
}

static void end_health_check(struct loop_job *job, struct server_view *server)
{
    const gf_code code = gf_op_wait(server->health_check, &server->refusal);
    if (code != GF_DEADLINE_EXCEEDED) {
        forgive_silence(job->servers, server);
        server->silent_ms = 0;
    }
    server->state = code == GF_OK                  ? SERVER_ANSWERS
                    : code == GF_DEADLINE_EXCEEDED ? SERVER_UNRESPONSIVE
                                                   : SERVER_REFUSES;
    if (code == GF_OK)
        take_answer(job, server, call_response(server->health_check)->load);
    gf_op_free(server->health_check);
    server->health_check = NULL;
}

/* -- Step 2 -- */

static void count_silence(struct loop_job *job, struct server_view *server, uint32_t ms)
{
    pthread_mutex_lock(&job->client->lock);
    const uint64_t heard_ms = MAX(server->control->heard_ms, server->data->heard_ms);
    const bool is_stalled = link_stall_reason(server->data, clock_now_ms())[0] != '\0' ||
                            link_stall_reason(server->control, clock_now_ms())[0] != '\0';
    pthread_mutex_unlock(&job->client->lock);
    server->stalled_ms = is_stalled ? MIN(server->stalled_ms + ms, 2 * TIMEOUT_MS_MAX) : 0;
    if (heard_ms != server->heard_ms)
        forgive_silence(job->servers, server);
    /* With a full disk, heartbeats come although the health check waits behind an answer that is held. */
    if ((heard_ms != server->heard_ms && !is_stalled) || server->health_check == NULL)
        server->silent_ms = 0;
    else
        server->silent_ms = MIN(server->silent_ms + ms, TIMEOUT_MS_MAX);
    server->heard_ms = heard_ms;
    if (server->silent_ms >= job->servers->timeout_ms)
        server->state = SERVER_UNRESPONSIVE;
}

static void take_turn(struct loop_job *job, bool checks_again)
{
    struct server_list *servers = job->servers;
    const uint64_t now_ms = clock_now_ms();
    const uint32_t ms = (uint32_t)MIN(now_ms - servers->turn_ms, TURN_MS_MAX);
    servers->turn_ms = now_ms;
    for (size_t i = 0; i < servers->n; i++) {
        struct server_view *server = &servers->all[i];
        if (server->health_check != NULL && gf_op_test(server->health_check))
            end_health_check(job, server);
        count_silence(job, server, ms);
        if (checks_again && server->health_check == NULL &&
            now_ms >= server->checked_ms + HEALTH_CHECK_MS)
            servers_check_now(job, i);
    }
}

void servers_turn(struct loop_job *job)
{
    if (job->servers->n > 1 && clock_now_ms() >= job->servers->turn_ms + TURN_MS_MIN)
        take_turn(job, true);
}

bool servers_coordinator_is_doubtful(const struct server_list *servers)
{
    return servers->all[servers->coordinator].silent_ms >= DOUBTFUL_MS;
}

const struct server_view *servers_first_absent(const struct server_list *servers)
{
    for (size_t i = 0; i < servers->n; i++)
        if (server_is_absent(&servers->all[i]))
            return &servers->all[i];
    return NULL;
}

void server_fault(const struct loop_job *job, const struct server_view *server, gf_error *error)
{
    const struct link *link = server->control;
    pthread_mutex_lock(&job->client->lock);
    if (server->state == SERVER_REFUSES)
        report(error, server->refusal.code, "%.100s refuses: %.380s", link->text,
               server->refusal.message);
    else if (link->state != LINK_READY && link->last_error.code != GF_OK)
        report(error, GF_CLIENT_UNREACHABLE, "%s", link->last_error.message);
    else
        report(error, GF_CLIENT_UNREACHABLE, "%s does not answer", link->text);
    pthread_mutex_unlock(&job->client->lock);
}

/* An interrupted wait cancels the health checks. */
static bool check_is_not_cancelled(struct loop_job *job)
{
    for (size_t i = 0; i < job->servers->n; i++) {
        const struct server_view *server = &job->servers->all[i];
        const gf_code code = server->state == SERVER_REFUSES ? server->refusal.code : GF_OK;
        if (code == GF_CLIENT_CANCELLED || code == GF_CLIENT_NO_MEMORY)
            return loop_fail_with(job, &server->refusal);
    }
    return true;
}

bool servers_check_all(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    for (size_t i = 0; i < servers->n; i++)
        if (servers->all[i].state != SERVER_UNRESPONSIVE || servers->all[i].health_check == NULL)
            servers_check_now(job, i);
    servers->turn_ms = clock_now_ms();
    for (;;) {
        gf_op *awaited[SERVERS_MAX];
        size_t n = 0;
        take_turn(job, false);
        for (size_t i = 0; i < servers->n; i++)
            if (servers->all[i].health_check != NULL &&
                servers->all[i].state != SERVER_UNRESPONSIVE)
                awaited[n++] = servers->all[i].health_check;
        if (n == 0 || !check_is_not_cancelled(job))
            return check_is_not_cancelled(job);
        loop_wait_unwatched(job, awaited, n, WAIT_SLICE_MS);
    }
}

bool servers_drop_chunks(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    const uint64_t behind = servers->behind;
    servers->behind = job->step + 1;
    servers->has_ended = true;
    const bool is_ok = servers_check_all(job);
    servers->has_ended = false;
    servers->behind = behind;
    return is_ok;
}

/* -- Step 3 -- */

static bool has_live_checkpoint(const struct loop_job *job, const struct server_view *server)
{
    return server->run != 0 && !has_tombstone(job, server->run);
}

/* The first number that differs decides. The last one is the same for all workers, whatever the
 * order of their lists. */
struct coordinator_rank {
    uint64_t numbers[5];
};

static struct coordinator_rank rank_as_coordinator(const struct loop_job *job, size_t index)
{
    const struct server_list *servers = job->servers;
    const struct server_view *server = &servers->all[index];
    const bool has_checkpoint = has_live_checkpoint(job, server);
    const bool is_trusted =
        job->step >= server->suspect_until_step || (has_checkpoint && server->step >= job->step);
    /* Of suspects, the one whose loss is longest ago comes first. */
    return (struct coordinator_rank){
        {is_trusted ? NEVER : NEVER - server->lost_ms, has_checkpoint ? server->step + 1 : 0,
         servers->has_coordinator && index == servers->coordinator,
         has_checkpoint && server->has_placement, xxh3(job->name, strlen(job->name), server->id)}};
}

static bool ranks_higher(struct coordinator_rank a, struct coordinator_rank b)
{
    size_t i = 0;
    while (i + 1 < sizeof a.numbers / sizeof *a.numbers && a.numbers[i] == b.numbers[i])
        i++;
    return a.numbers[i] > b.numbers[i];
}

size_t servers_best_coordinator(const struct loop_job *job)
{
    const struct server_list *servers = job->servers;
    size_t best = servers->coordinator;
    for (size_t i = 0; i < servers->n; i++)
        if (servers->all[i].state == SERVER_ANSWERS &&
            (server_is_absent(&servers->all[best]) ||
             ranks_higher(rank_as_coordinator(job, i), rank_as_coordinator(job, best))))
            best = i;
    return best;
}

bool servers_have_checkpoint(const struct loop_job *job)
{
    const struct server_view *coordinator = &job->servers->all[job->servers->coordinator];
    return !server_is_absent(coordinator) && has_live_checkpoint(job, coordinator);
}

static bool wait_for_absent(struct loop_job *job, const struct server_view *absent)
{
    gf_error fault;
    server_fault(job, absent, &fault);
    if (absent->state == SERVER_REFUSES)
        return loop_fail_in_job(job, &fault);
    if (!job->waits_forever)
        return loop_fail(
            job, GF_UNAVAILABLE,
            "no server that answers has job '%s', but an unresponsive one may have it (%s). If "
            "that server will not return, take it out of the list",
            job->name, fault.message);
    if (loop_log_once(job, TOPIC_UNRESPONSIVE_SERVER))
        loop_log(job, true,
                 "waiting for %s, without a limit: no server that answers has job '%s', and that "
                 "one may have its model. A list without that server begins a new training (%s)",
                 absent->control->text, job->name, fault.message);
    return loop_pause(job, HEALTH_CHECK_MS);
}

bool servers_choose_coordinator(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    while (servers->n > 1) {
        /* The second health check tells all servers of the deletion. */
        if (!servers_check_all(job) || (servers->is_run_deleted && !servers_check_all(job)))
            return false;
        if (servers->is_run_deleted)
            return loop_fail_as_deleted(job);
        const struct server_view *absent = servers_first_absent(servers);
        servers_use(job, servers_best_coordinator(job));
        servers->has_found_job = servers_have_checkpoint(job);
        if (absent == NULL || job->step > 0 || servers->has_found_job)
            break;
        servers->has_coordinator = false;
        if (!wait_for_absent(job, absent))
            return false;
    }
    servers->has_coordinator = true;
    return true;
}
