#include "elastic/servers/failover.h"

#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "elastic/servers/health_checks.h"
#include "elastic/servers/placement.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    /* However long a micro-batch takes, another server must win this many comparisons in a row
     * before it becomes the worker's coordinator. */
    LOOKS_BEFORE_MOVE = 4
};

/* The first number that differs decides. */
struct coordinator_rank {
    uint64_t numbers[3];
};

/* Breaks ties in the same way for all workers, whatever the order of their lists. */
static uint64_t rendezvous_hash(const struct loop_job *job, const struct server_view *server)
{
    return xxh3(job->name, strlen(job->name), server->id);
}

/* For a worker without a coordinator: it goes where the others are. The counts of users are not
 * used, because they differ from moment to moment while workers start or fail over. */
static struct coordinator_rank rank_for_joining(const struct loop_job *job,
                                                const struct server_view *server)
{
    const struct server_report *report = &server->report;
    const uint64_t steps = report->checkpoint.exists ? report->steps_done + 1 : 0;
    return (struct coordinator_rank){{report->workers, steps, rendezvous_hash(job, server)}};
}

/* In the long run, the coordinator is the server that most workers can use. Otherwise two groups
 * that share a server would train separately. Of equal servers, the one with most workers wins, so
 * that neither a server that comes back nor a stray worker causes a failover. */
static struct coordinator_rank rank_for_staying(const struct loop_job *job,
                                                const struct server_view *server)
{
    /* The coordinator may not have counted this worker yet. It must not count twice, or two groups
     * of equal size would each prefer their own server. */
    const uint64_t workers = MAX(server->report.workers, server == job->servers->coordinator);
    return (struct coordinator_rank){{server->report.users, workers, rendezvous_hash(job, server)}};
}

static bool ranks_higher(struct coordinator_rank a, struct coordinator_rank b)
{
    size_t i = 0;
    while (i + 1 < sizeof a.numbers / sizeof *a.numbers && a.numbers[i] == b.numbers[i])
        i++;
    return a.numbers[i] > b.numbers[i];
}

/* NULL: no server is usable. */
static struct server_view *best_server(const struct loop_job *job,
                                       struct coordinator_rank (*rank)(const struct loop_job *,
                                                                       const struct server_view *))
{
    struct server_view *best = NULL;
    server_each (server, job->servers)
        if (server_is_usable(job, server) &&
            (best == NULL || ranks_higher(rank(job, server), rank(job, best))))
            best = server;
    return best;
}

/* Counts at most a part of the time in which the worker has computed, because it gets no reports of
 * the servers meanwhile. Otherwise, one outdated report would change the coordinator after a long
 * micro-batch, and the result of that micro-batch would be lost. */
static void discount_absence(struct server_list *servers)
{
    const uint64_t now_ms = clock_now_ms();
    const uint64_t counted_ms = servers->timeout_ms / LOOKS_BEFORE_MOVE;
    const uint64_t absent_ms = now_ms - MAX(servers->ranked_ms, servers->content_ms);
    if (absent_ms > counted_ms)
        servers->content_ms += absent_ms - counted_ms;
    servers->ranked_ms = now_ms;
}

/* A worker leaves a usable coordinator only if a different server has been better for a whole
 * timeout. The counts of users change with each short fault, and each move costs a step. */
static struct server_view *next_coordinator(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    if (servers->coordinator == NULL || !server_is_usable(job, servers->coordinator))
        return best_server(job, rank_for_joining);
    struct server_view *best =
        best_server(job, job->has_state ? rank_for_staying : rank_for_joining);
    discount_absence(servers);
    if (best == servers->coordinator)
        servers->content_ms = clock_now_ms();
    return clock_now_ms() >= servers->content_ms + servers->timeout_ms ? best
                                                                       : servers->coordinator;
}

/* All exclusions end, because a job may fit only on all servers together. Returns the server whose
 * exclusion would have ended first. NULL: none is usable even so. */
static struct server_view *end_exclusions(struct loop_job *job)
{
    struct server_view *first = NULL;
    uint64_t first_ms = NEVER;
    server_each (server, job->servers) {
        const uint64_t until_ms = server->excluded_until_ms;
        if (until_ms > clock_now_ms())
            server->excluded_until_ms = clock_now_ms();
        if (until_ms < first_ms && server_is_usable(job, server)) {
            first = server;
            first_ms = until_ms;
        }
    }
    return first;
}

static void log_exclusions(struct loop_job *job)
{
    server_each (server, job->servers) {
        gf_error fault;
        if (server_is_usable(job, server))
            server->is_fault_logged = false;
        if (server->is_fault_logged || !job->waits_forever || !server_has_fault(job, server))
            continue;
        server->is_fault_logged = true;
        server_fault(job, server, &fault);
        loop_log(job, true, "a server is excluded until it works again: %s", fault.message);
    }
}

bool failover_choose(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    /* A restarted server is excluded until the next step, which cannot come without any server. */
    if (!servers_have_usable(job))
        servers_note_progress(job);
    struct server_view *chosen = NULL;
    if (servers->successor != 0)
        chosen = servers_find_usable(job, servers->successor);
    servers->successor = 0;
    if (chosen == NULL)
        chosen = next_coordinator(job);
    if (chosen == NULL)
        chosen = end_exclusions(job);
    if (chosen == NULL)
        return false;
    if (chosen != servers->coordinator) {
        if (servers->coordinator != NULL)
            servers->coordinator->check.due_ms = 0; /* tells it that this worker has left */
        servers->content_ms = clock_now_ms();
        servers->placement = 0;
    }
    servers->coordinator = chosen;
    job->folder.group = (uint16_t)(call_activity(job->client, chosen->control).disk_id >> 1);
    servers_set_target(job, chosen);
    log_exclusions(job);
    return true;
}

bool failover_watch(struct loop_job *job)
{
    const struct server_list *servers = job->servers;
    gf_error fault;
    if (!health_checks_turn(job))
        return false;
    if (tombstone_list_find(&job->tombstones, job->run) != RUN_LIVES)
        return loop_fail_as_loss(job, "the job was deleted");
    if (!server_is_usable(job, servers->target)) {
        server_fault(job, servers->target, &fault);
        return loop_fail_as_loss(job, fault.message);
    }
    log_exclusions(job);
    /* The step can never end without that server's chunks, and only a worker can notice that. */
    if (job->placement != NULL && job->placement->is_in_use && !placement_is_usable(job))
        return loop_fail_as_loss(job, "a shard server is lost");
    /* A move would break a transfer with a different server, or the beginning of a run. */
    const bool may_move =
        servers->use == USE_TRAINING && job->run != 0 && servers->target == servers->coordinator;
    if (!may_move)
        return true;
    if (next_coordinator(job) != servers->coordinator)
        return loop_fail_as_loss(job, "more workers can use a different server");
    return true;
}

/* The old coordinator is not offered to the new one, or the two could send the worker back and forth. */
bool failover_follow_handover(struct loop_job *job, uint32_t successor)
{
    job->servers->successor = successor;
    job->servers->coordinator->has_handed_over = true;
    return loop_fail_as_loss(job, "the coordinator has named a successor");
}

/* A job that lacks memory discards its means. Otherwise two jobs could each hold a part of what
 * they need, and wait for each other. */
void failover_exclude_refuser(struct loop_job *job)
{
    struct server_list *servers = job->servers;
    struct server_view *refuser = servers->refuser != NULL ? servers->refuser : servers->target;
    gf_error why;
    report(&why, job->failure.code, "%.80s: %.420s", refuser->control->text, job->failure.message);
    server_exclude(job, refuser, &why);
    servers->refuser = NULL;
    if (why.code == GF_RESOURCE_EXHAUSTED)
        servers->discarded = servers->placement;
}
