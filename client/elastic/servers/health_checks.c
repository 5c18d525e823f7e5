#include "elastic/servers/health_checks.h"

#include <inttypes.h>
#include <stdio.h>
#include <sys/param.h>

#include "elastic/servers/addresses.h"
#include "elastic/servers/roster.h"
#include "link/clock.h"
#include "link/proxy_login.h"
#include "link/report.h"

enum {
    CHECKS_IN_TIMEOUT = 2,
    REPORTED_FAULTS = 8,
    TURN_MS_MIN = 20,
    TURN_MS_MAX = 250, /* a worker that was away for longer has not waited meanwhile */
    NO_RUN_INTERVAL_MS = 500,
    OUTAGE_LOG_MS = 3000, /* a restart of a server is over sooner */
    WAIT_SLICE_MS = 125,
    SPLITS_OF_BALANCER = 3, /* see note_split() */
    SPLIT_MEMORY_MS = 5000
};

/* -- Requests ---------------------------------------------------------------------------------- */

gf_code checkpoint_part_submit(struct loop_job *job, struct link *link, uint64_t run,
                               uint64_t job_id, gf_op **op, gf_error *error)
{
    Gradfold__V1__JobSpec spec = GRADFOLD__V1__JOB_SPEC__INIT;
    Gradfold__V1__CreateJob create = GRADFOLD__V1__CREATE_JOB__INIT;
    Gradfold__V1__Request *request = REQUEST(create_job, CREATE_JOB, &create);
    spec.name = job->name;
    spec.part = (char *)(uintptr_t)CHECKPOINT_PART;
    spec.elastic_spec = &job->spec;
    SET(&spec, elastic, true);
    SET(&spec, internal, true);
    SET(&spec, world_size, 1);
    create.spec = &spec;
    SET(&create, run, run);
    SET(request, job_id, job_id);
    return loop_submit(job, link, request, op, error);
}

static bool send_registration(struct loop_job *job, struct server_view *server)
{
    gf_error error;
    server->check.is_registration = true;
    const gf_code code =
        checkpoint_part_submit(job, server->control, job->run, 0, &server->check.op, &error);
    if (code != GF_OK)
        return loop_fail_with(job, &error);
    return true;
}

/* Should the server count this worker as one of its users? */
static bool is_in_use(const struct loop_job *job, const struct server_view *server)
{
    const bool has_state_to_send =
        job->servers->use == USE_TRAINING || job->servers->use == USE_COPYING;
    return job->id != 0 && has_state_to_send && server_is_usable(job, server);
}

static uint32_t interval_ms(const struct loop_job *job, const struct server_view *server)
{
    if (job->servers->roster != NULL)
        return roster_interval_ms(job, server);
    /* A different machine may begin the run. The first check is sent before any answer. */
    if (job->run == 0 && (server->state == SERVER_ANSWERS || server->state == SERVER_UNKNOWN))
        return NO_RUN_INTERVAL_MS;
    return job->servers->timeout_ms / CHECKS_IN_TIMEOUT;
}

static bool send_health_check(struct loop_job *job, struct server_view *server)
{
    struct roster_message members;
    const struct server_list *servers = job->servers;
    Gradfold__V1__HealthCheck check = GRADFOLD__V1__HEALTH_CHECK__INIT;
    uint64_t deleted[TOMBSTONES_MAX], superseded[TOMBSTONES_MAX];
    gf_error faults[REPORTED_FAULTS];
    char *exclusions[REPORTED_FAULTS];
    gf_error error;
    server->check.is_registration = false;
    server->check.was_usable = is_in_use(job, server);
    server->check.due_ms = clock_now_ms() + interval_ms(job, server);
    check.job = job->name;
    if (servers->roster != NULL)
        roster_announce(job, server, &members, &check);
    SET(&check, wanted_step, servers->wanted_step);
    /* In an outage, a new connection finds out whether the address has a different server now. */
    if (server->state == SERVER_DUPLICATE && (servers->outage_ms > 0 || !servers_have_usable(job)))
        call_disconnect(job->client, server->control);
    /* An export changes nothing, and a second address of one server would count the worker twice. */
    if (servers->use != USE_READING && server->state != SERVER_DUPLICATE) {
        SET(&check, run, job->id);
        SET(&check, presence_ms, server->check.was_usable ? servers_presence_ms(servers) : 0);
        SET(&check, is_coordinator, server == servers->coordinator || server == servers->target);
        check.tombstones = deleted;
        check.n_tombstones = tombstone_list_runs(&job->tombstones, RUN_DELETED, deleted);
        check.superseded = superseded;
        check.n_superseded = tombstone_list_runs(&job->tombstones, RUN_SUPERSEDED, superseded);
    }
    if (check.has_run && job->has_state) {
        SET(&check, step, job->position.step);
        SET(&check, saved_step, job->saved_step);
        SET(&check, placement, servers->placement);
        SET(&check, discarded, servers->discarded);
        SET(&check, has_ended, servers->use == USE_ENDING);
    }
    if (check.has_run && servers->coordinator != NULL) {
        check.coordinator = (char *)(uintptr_t)server_title(servers->coordinator);
        check.exclusions = exclusions;
        server_each (other, job->servers) {
            if (check.n_exclusions == REPORTED_FAULTS || !server_has_fault(job, other))
                continue;
            gf_error *fault = &faults[check.n_exclusions];
            server_fault(job, other, fault);
            exclusions[check.n_exclusions++] = fault->message;
        }
    }
    const gf_code code =
        call_submit(job->client, server->control, REQUEST(health_check, HEALTH_CHECK, &check),
                    loop_timeout_ms(job), &server->check.op, &error);
    if (code != GF_OK)
        return loop_fail_with(job, &error);
    return true;
}

/* -- Answers ----------------------------------------------------------------------------------- */

/* The tombstone of the worker's own run must stay in the list until the worker has acted on it. */
static void learn_tombstones(struct loop_job *job, const uint64_t *runs, size_t n,
                             enum run_fate fate)
{
    for (size_t i = MIN(n, TOMBSTONES_MAX); i-- > 0;)
        if (tombstone_list_find(&job->tombstones, job->run) == RUN_LIVES)
            tombstone_list_add(&job->tombstones, runs[i], fate);
}

/* A restart ends an exclusion, because it is how most faults are repaired. */
static void note_process(struct server_view *server, uint32_t id)
{
    if (id == server->id)
        return;
    server->has_restarted = server->id != 0 && server->state == SERVER_ANSWERS;
    server->id = id;
    server->is_registered = false;
    server->report.workers = 0;
    server->excluded_until_ms = 0;
    server->spread_times = server->alone_times = (struct path_times){0};
}

/* A join command can contain the member's own address, which must not displace the first one. */
static bool is_duplicate(struct server_list *servers, const struct server_view *server)
{
    if (servers->roster != NULL && roster_has_server(servers->roster) && server == servers->all)
        return false;
    server_each (other, servers)
        if (other != server && other->id == server->id && other->state == SERVER_ANSWERS)
            return true;
    return false;
}

/* The server has lost the worker's run, and a new worker has then begun a run there. That run gives
 * the name back. In any other history, the other run may be the one that the user wants. */
static void reclaim_name(struct loop_job *job, struct server_view *server)
{
    const struct server_report *other = &server->report;
    const uint64_t steps = MAX(other->steps_done, other->saved_step);
    if (server->used_run != job->run) /* this address never had the worker's run */
        return;
    if (!other->is_origin) /* that run has come from elsewhere, so it is no accident of this disk */
        return;
    if (steps >= job->position.step) /* more work would be set aside than is kept */
        return;
    loop_log(job, true,
             "%s has lost job '%s', and a new training of %" PRIu64 " steps has taken the name. "
             "This worker takes it back. The other training becomes the job '%s.%016" PRIx64 "'",
             server->control->text, job->name, steps, job->name, other->run);
    tombstone_list_add(&job->tombstones, other->run, RUN_SUPERSEDED);
    server_each (any, job->servers)
        any->check.due_ms = 0;
}

/* The present members come first, because the list may have room for only some addresses. */
static void learn_members(struct loop_job *job, struct server_view *server,
                          const Gradfold__V1__HealthCheckResult *result)
{
    const Gradfold__V1__Member *own = result->own;
    if (job->servers->roster != NULL)
        roster_take_answer(job, server, result);
    if (own == NULL || own->address == NULL)
        return;
    server->report.stage = (gf_stage)MIN((unsigned)own->stage, GF_STAGE_FIRST);
    snprintf(server->report.member_address, GF_MEMBER_ADDRESS_MAX, "%s", own->address);
    for (size_t i = 0; i < result->n_announced; i++)
        addresses_learn(job, result->announced[i]);
    for (size_t i = 0; i < result->n_known; i++)
        addresses_learn(job, result->known[i]);
}

/* The data links connect later, perhaps while a proxy answers for the restarting server. */
static void note_first_answer(struct loop_job *job, struct server_view *server)
{
    pthread_mutex_lock(&job->client->lock);
    data_link_each (link, server)
        (*link)->has_answered = true;
    pthread_mutex_unlock(&job->client->lock);
}

static bool take_report(struct loop_job *job, struct server_view *server,
                        const Gradfold__V1__HealthCheckResult *result)
{
    if (server->state != SERVER_ANSWERS)
        note_first_answer(job, server);
    server->state = is_duplicate(job->servers, server) ? SERVER_DUPLICATE : SERVER_ANSWERS;
    server->report = (struct server_report){.run = result->job_id,
                                            .is_origin = result->is_origin,
                                            .checkpoint = checkpoint_head_of(result->checkpoint),
                                            .steps_done = result->means,
                                            .saved_step = result->saved_step,
                                            .users = result->users,
                                            .workers = result->workers};
    server->heard_ms = clock_now_ms();
    learn_members(job, server, result);
    if (result->job_id != job->run) /* the server has lost the run, or has deleted it */
        server->is_registered = false;
    learn_tombstones(job, result->superseded, result->n_superseded, RUN_SUPERSEDED);
    learn_tombstones(job, result->tombstones, result->n_tombstones, RUN_DELETED);
    /* A registration would bring a deleted run back, or claim a state that the worker lacks. */
    const bool has_live_state =
        job->has_state && tombstone_list_find(&job->tombstones, job->run) == RUN_LIVES;
    if (!has_live_state || server->is_registered || server->state != SERVER_ANSWERS)
        return true;
    if (result->job_id == 0 && server->used_run == job->run && loop_log_once(job, TOPIC_LOST_JOB))
        loop_log(job, true,
                 "%s has lost job '%s'. The workers continue from their state; this one has "
                 "step %" PRIu64,
                 server->control->text, job->name, job->position.step);
    if (result->job_id == 0 || result->job_id == job->run)
        return send_registration(job, server);
    if (server_live_run(job, server) != 0)
        reclaim_name(job, server);
    return true;
}

static bool take_answer(struct loop_job *job, struct server_view *server)
{
    gf_op *op = server->check.op;
    gf_error error;
    const gf_code code = gf_op_wait(op, &error);
    server->check.op = NULL;
    note_process(server, call_activity(job->client, server->control).process_id);
    if (code == GF_CLIENT_CANCELLED || code == GF_CLIENT_NO_MEMORY) {
        loop_fail_with(job, &error);
    } else if (code == GF_DEADLINE_EXCEEDED) {
        server->state = SERVER_UNRESPONSIVE;
    } else if (server->check.is_registration && (code == GF_OK || code == GF_NOT_FOUND)) {
        /* GF_NOT_FOUND: the run has a tombstone there, which the next health check brings. */
        server->is_registered = code == GF_OK && job->has_state;
        server->used_run = code == GF_OK ? job->run : server->used_run;
        server->check.has_lost_race = false;
        server->check.due_ms = 0;
    } else if (server->check.is_registration && code == GF_CONFLICT &&
               !server->check.has_lost_race) {
        /* A new run has taken the name since the health check. It gives the name back only while it
         * has fewer steps, so the next check must come at once. */
        server->check.has_lost_race = true;
        server->check.due_ms = 0;
    } else if (code == GF_OK) {
        take_report(job, server, call_response(op)->health_check);
    } else {
        server->state = SERVER_REFUSES;
        report(&server->fault, code, "%.80s: %.420s", server->control->text, error.message);
    }
    gf_op_free(op);
    return job->failure.code == GF_OK;
}

/* -- Timeouts ---------------------------------------------------------------------------------- */

/* Does the other address show that the worker's own link works? A duplicate shows that only against
 * an address without a connection, whose server may have moved to it. */
static bool is_witness(const struct loop_job *job, const struct server_view *other,
                       const struct server_view *stalled)
{
    if (other == stalled || other->control_stall_ms >= SUSPECT_MS)
        return false;
    if (other->state == SERVER_DUPLICATE)
        return !call_activity(job->client, stalled->control).is_connected;
    return other->state == SERVER_ANSWERS;
}

/* A worker whose own link is down would otherwise exclude all servers, and force a failover when it
 * is back. A worker that only copies its result or ends must not wait for ever. */
static bool timeout_runs(const struct loop_job *job, const struct server_view *stalled)
{
    struct server_list *servers = job->servers;
    server_each (other, servers)
        if (is_witness(job, other, stalled))
            return true;
    return servers->use == USE_COPYING || servers->use == USE_ENDING;
}

static bool has_data_link_to_other_process(const struct loop_job *job,
                                           const struct server_view *server, uint32_t process_id)
{
    data_link_each (link, server) {
        const struct link_activity data = call_activity(job->client, *link);
        if (data.is_connected && data.process_id != process_id)
            return true;
    }
    return false;
}

/* Two connections to the address have reached different servers. That happens once if the server is
 * replaced, but again and again behind a load balancer. A balancer can also choose one server for
 * all new connections by chance, so a new worker warns at the first time. A worker with a trained
 * state only warns, because that state may be the only copy. */
static void note_split(struct loop_job *job, struct server_view *server, uint64_t connection)
{
    const uint64_t now_ms = clock_now_ms();
    gf_error fault;
    if (connection == server->splits.connection) /* the link has not closed it yet */
        return;
    const bool is_repeated = now_ms < server->splits.last_ms + SPLIT_MEMORY_MS;
    server->splits.count = is_repeated ? server->splits.count + 1 : 1;
    server->splits.last_ms = now_ms;
    server->splits.connection = connection;
    const bool is_certain = server->splits.count >= SPLITS_OF_BALANCER;
    const bool has_trained = job->has_state && job->position.step > 0;
    report(&fault, GF_CONFLICT,
           "connections to %.200s have reached different servers. A load balancer or another proxy "
           "must not spread them: give each server its own address, and list all addresses",
           server->control->text);
    if (is_certain && !has_trained)
        loop_fail_with(job, &fault);
    else if ((is_certain || !has_trained) && loop_log_once(job, TOPIC_BALANCER))
        loop_log(job, true, "%s", fault.message);
}

/* Returns true if tensors have moved to or from the server. */
static bool measure_stalls(struct loop_job *job, struct server_view *server, uint32_t waited_ms)
{
    const struct link_activity control = call_activity(job->client, server->control);
    const struct link_activity data = server_data_activity(job, server);
    const bool has_moved = data.progress != 0 && data.progress != server->progress;
    const bool control_waits =
        control.oldest_request != 0 && control.oldest_request == server->oldest_request;
    /* The pulls of the means wait during the whole step, which is no fault of the server. */
    const bool data_waits =
        data.oldest_request != 0 && (!data.has_only_pulls || job->servers->awaits_pulls);
    server->oldest_request = control.oldest_request;
    server->progress = data.progress;
    /* On a slow link, a health check can queue behind tensors that do move. */
    server->control_stall_ms =
        control_waits && !has_moved ? server->control_stall_ms + waited_ms : 0;
    server->data_stall_ms = data_waits ? server->data_stall_ms + waited_ms : 0;
    if (control.is_connected && has_data_link_to_other_process(job, server, control.process_id)) {
        /* The address leads to a different server now, but an old connection has survived. */
        note_split(job, server, control.connection);
        call_disconnect(job->client, server->control);
        server_disconnect_data(job, server);
    }
    if (control.is_refused) /* no process listens, so a timeout would only delay the failover */
        server->state = SERVER_UNRESPONSIVE;
    /* The link has reconnected by itself to a restarted server, which has lost its means. */
    if (server->state == SERVER_ANSWERS && control.process_id != server->id) {
        note_process(server, control.process_id);
        server->check.due_ms = 0;
    }
    /* An idle control link does not notice the server's death before its next health check. */
    if (server->state == SERVER_ANSWERS && data.is_refused)
        server->check.due_ms = MIN(server->check.due_ms, clock_now_ms() + TURN_MS_MIN);
    return has_moved;
}

static void apply_timeout(struct loop_job *job, struct server_view *server)
{
    struct server_list *servers = job->servers;
    const uint32_t limit_ms = timeout_runs(job, server) ? servers->timeout_ms : SUSPECT_MS;
    server->control_stall_ms = MIN(server->control_stall_ms, limit_ms);
    server->data_stall_ms = MIN(server->data_stall_ms, limit_ms);
    if (MAX(server->control_stall_ms, server->data_stall_ms) < servers->timeout_ms)
        return;
    /* A server with a hanging disk answers health checks, and would be chosen again at once. */
    if (server->state == SERVER_ANSWERS) {
        gf_error fault;
        server_fault(job, server, &fault);
        server_exclude(job, server, &fault);
        /* An old connection can outlive its address, and would then hide the server's new one. */
        call_disconnect(job->client, server->control);
    }
    if (server->control_stall_ms >= servers->timeout_ms && server->check.op != NULL)
        server->state = SERVER_UNRESPONSIVE;
}

static void log_outage(struct loop_job *job, uint32_t waited_ms)
{
    struct server_list *servers = job->servers;
    const struct server_view *target = servers->target;
    gf_error fault;
    const bool is_out = target->state == SERVER_UNRESPONSIVE ||
                        MAX(target->control_stall_ms, target->data_stall_ms) >= SUSPECT_MS;
    servers->outage_ms = is_out && !timeout_runs(job, target)
                             ? MIN(servers->outage_ms + waited_ms, TIMEOUT_MS_MAX)
                             : 0;
    if (servers->outage_ms < OUTAGE_LOG_MS || !job->waits_forever ||
        !loop_log_once(job, TOPIC_NO_SERVER))
        return;
    server_fault(job, target, &fault);
    loop_log(job, true, "waiting for the server, with no timeout: %s", fault.message);
}

/* The status of a gf_member has the same message. */
static void log_refused_login(struct loop_job *job)
{
    gf_error refusal;
    if (job->servers->roster != NULL || proxy_login_explain(&refusal) == GF_OK)
        return;
    if (job->waits_forever && loop_log_once(job, TOPIC_PROXY_LOGIN))
        loop_log(job, true, "%s", refusal.message);
}

/* -- Turns ------------------------------------------------------------------------------------- */

/* is_periodic false: sends only the checks that follow from an answer. */
static bool take_turn(struct loop_job *job, bool is_periodic)
{
    struct server_list *servers = job->servers;
    const uint64_t now_ms = clock_now_ms();
    const uint32_t waited_ms = (uint32_t)MIN(now_ms - servers->turn_ms, TURN_MS_MAX);
    bool has_moved = false, has_requests = false;
    servers->turn_ms = now_ms;
    if (!addresses_refresh(job))
        return false;
    server_each (server, servers) {
        if (server->check.op != NULL && gf_op_test(server->check.op)) {
            if (!take_answer(job, server))
                return false;
        }
        has_moved |= measure_stalls(job, server, waited_ms);
        if (server->splits.count >= SPLITS_OF_BALANCER && job->failure.code != GF_OK)
            return false;
    }
    server_each (server, servers) {
        if (has_moved) /* on the worker's own slow link, one transfer can starve the others */
            server->data_stall_ms = 0;
        apply_timeout(job, server);
        /* A server must hear at once that it is excluded or used again, because the workers choose
         * their coordinator by the counts of users. */
        const bool is_due = server->check.due_ms <= (is_periodic ? now_ms : 0) ||
                            server->check.was_usable != is_in_use(job, server);
        if (server->check.op == NULL && is_due) {
            if (!send_health_check(job, server))
                return false;
        }
        has_requests |= server->check.op != NULL;
    }
    if (has_requests)
        call_send_now(job->client);
    log_outage(job, waited_ms);
    log_refused_login(job);
    servers->unusable_ms =
        servers_have_usable(job) ? 0 : MIN(servers->unusable_ms + waited_ms, TIMEOUT_MS_MAX);
    /* A worker that leaves waits a timeout for a server, and then uses its checkpoint folder. */
    if (MAX(servers->outage_ms, servers->unusable_ms) >= servers->timeout_ms)
        return loop_keep_waiting(job);
    return true;
}

bool health_checks_turn(struct loop_job *job)
{
    if (clock_now_ms() < job->servers->turn_ms + TURN_MS_MIN) /* short steps call this very often */
        return true;
    return take_turn(job, true);
}

/* Most learned addresses of a long job are dead, and some members are behind NAT. */
static bool is_awaited(const struct server_view *server)
{
    if (!server->is_learned)
        return server->state != SERVER_UNRESPONSIVE;
    if (server->state == SERVER_UNKNOWN)
        return clock_now_ms() < server->awaited_until_ms;
    return server->state == SERVER_ANSWERS;
}

/* Writes the checks without an answer, and returns their number. */
static size_t list_open_checks(struct server_list *servers, bool with_unawaited,
                               gf_op *ops[static SERVERS_MAX])
{
    size_t n = 0;
    server_each (server, servers)
        if (server->check.op != NULL && (with_unawaited || is_awaited(server)))
            ops[n++] = server->check.op;
    return n;
}

static bool await_answers(struct loop_job *job)
{
    gf_op *ops[SERVERS_MAX];
    /* The first slices are short, because a refused connection completes no operation. */
    for (uint32_t slice_ms = 1;;) {
        /* In a long wait for one server, the others must not forget this worker. */
        const bool is_periodic = slice_ms == WAIT_SLICE_MS && job->waits_forever;
        if (!take_turn(job, is_periodic))
            return false;
        const size_t n = list_open_checks(job->servers, false, ops);
        if (n == 0)
            return true;
        const bool has_answer = loop_wait_unwatched(job, ops, n, slice_ms);
        slice_ms = has_answer ? 1 : MIN(4 * slice_ms, WAIT_SLICE_MS);
    }
}

bool health_checks_run_all(struct loop_job *job)
{
    server_each (server, job->servers)
        server->check.due_ms = 0;
    return await_answers(job);
}

bool health_checks_poll(struct loop_job *job)
{
    gf_op *ops[SERVERS_MAX];
    const size_t n = list_open_checks(job->servers, true, ops);
    if (n > 0)
        loop_wait_unwatched(job, ops, n, WAIT_SLICE_MS);
    else if (!loop_pause(job, WAIT_SLICE_MS))
        return false;
    return take_turn(job, true);
}

bool health_checks_wait(struct loop_job *job)
{
    if (!health_checks_poll(job))
        return false;
    return await_answers(job);
}
