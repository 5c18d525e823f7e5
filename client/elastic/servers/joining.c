#include "elastic/servers/joining.h"

#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

#include "base/shape.h"
#include "elastic/servers/addresses.h"
#include "elastic/servers/checkpoints.h"
#include "elastic/servers/failover.h"
#include "elastic/servers/health_checks.h"
#include "elastic/servers/placement.h"

/* The state grows in the first update, as Adam's does. A job that is too large for its server shows
 * that only in step 1, and must then end with the error instead of waiting for ever. */
bool job_outwaits(const struct loop_job *job, gf_code code)
{
    const uint64_t trained_from = code == GF_RESOURCE_EXHAUSTED || code == GF_TOO_LARGE ? 2 : 1;
    return job->has_state && job->position.step >= trained_from;
}

/* -- Finding the run --------------------------------------------------------------------------- */

bool job_find_run(struct loop_job *job)
{
    const struct server_view *first = NULL;
    server_each (server, job->servers) {
        const uint64_t run = server_live_run(job, server);
        if (run != 0 && first == NULL)
            first = server;
        /* No rule could tell which of two runs the user wants, and a guess would hide the other. */
        if (run != 0 && run != first->report.run)
            return loop_fail(job, GF_CONFLICT,
                             "cannot use job '%s': two trainings have this name, run %016" PRIx64
                             " on %s and run %016" PRIx64 " on %s. List only the servers of one, "
                             "or save the other with `gradfoldctl export` and then remove it with "
                             "`gradfoldctl delete --server ADDRESS JOB`",
                             job->name, first->report.run, first->control->text, run,
                             server->control->text);
    }
    job->id = job->run = first != NULL ? first->report.run : 0;
    return true;
}

static bool has_live_run(const struct loop_job *job)
{
    server_each (server, job->servers)
        if (server->state == SERVER_ANSWERS && server_live_run(job, server) != 0)
            return true;
    return false;
}

/* A new run often shows first on a server where it is only registered. With older reports of the
 * other servers, the worker would choose that one as its coordinator, and train apart. */
static bool find_run_in_current_reports(struct loop_job *job)
{
    if (job->run == 0 && has_live_run(job)) {
        if (!health_checks_run_all(job))
            return false;
    }
    return job_find_run(job);
}

static void forget_state(struct loop_job *job)
{
    job->has_state = false;
    job->id = job->run = job->saved_step = job->folder.step = job->servers->placement = 0;
    server_each (server, job->servers) {
        gf_op_free(server->check.op); /* may register the old run */
        server->check.op = NULL;
        server->is_registered = false;
    }
}

static bool has_other_run(const struct loop_job *job, const struct server_view *server)
{
    return server_live_run(job, server) != 0 && server->report.run != job->run;
}

/* Acts on a tombstone of the worker's run, and passes it on to all servers. */
static bool check_run_lives(struct loop_job *job)
{
    const enum run_fate fate = tombstone_list_find(&job->tombstones, job->run);
    if (fate == RUN_LIVES)
        return true;
    if (fate == RUN_DELETED && job->has_state) {
        job->servers->use = USE_ENDING;
        if (!health_checks_run_all(job))
            return false;
        return loop_fail(job, GF_NOT_FOUND,
                         "cannot continue job '%s': it was deleted, by a user or by a worker that "
                         "has failed its determinism check or has found the job too large",
                         job->name);
    }
    if (job->has_state)
        loop_log(job, true,
                 "this worker's training began on a server that had lost job '%s'. The original "
                 "training is back, so the worker drops its state and joins that one. Its own "
                 "last checkpoint is now the job '%s.%016" PRIx64 "'",
                 job->name, job->name, job->run);
    forget_state(job);
    return health_checks_run_all(job);
}

/* A server that cannot be used for a reason other than silence. NULL: there is none. */
static const struct server_view *find_obstacle(const struct loop_job *job)
{
    server_each (server, job->servers)
        if ((server->state == SERVER_REFUSES && !server->is_learned) || has_other_run(job, server))
            return server;
    return NULL;
}

/* No server has the job, and none allows a new run. The command of a waiting member says why. */
static bool explain_no_first_machine(struct loop_job *job)
{
    const struct server_view *named = job->servers->all;
    if (job->run != 0 || named->state != SERVER_ANSWERS || server_allows_new_run(named))
        return true;
    if (!job->waits_forever)
        return loop_fail(job, GF_UNAVAILABLE,
                         "cannot begin job '%s' on %s: only the job's first machine can start it",
                         job->name, server_title(named));
    if (named->report.stage != GF_STAGE_WAITING && loop_log_once(job, TOPIC_NO_RUN))
        loop_log(job, false, "waiting until the first machine has begun job '%s'", job->name);
    return true;
}

/* No server can be used. Fails if waiting makes no sense, and else logs the reason once. */
static bool explain_no_server(struct loop_job *job)
{
    const struct server_view *obstacle = find_obstacle(job);
    gf_error fault;
    if (obstacle == NULL) /* elastic/servers/health_checks.c logs an outage */
        return explain_no_first_machine(job);
    server_fault(job, obstacle, &fault);
    if (obstacle->state == SERVER_REFUSES && !job_outwaits(job, fault.code))
        return loop_fail_with(job, &fault);
    if (loop_log_once(job, TOPIC_REFUSED))
        loop_log(
            job, true,
            "waiting for the server, with no timeout, because this worker has a trained state: %s",
            fault.message);
    return true;
}

/* No server that answers has the job, but the absent one may. */
static bool explain_absent(struct loop_job *job, const struct server_view *absent)
{
    gf_error fault;
    server_fault(job, absent, &fault);
    if (absent->state == SERVER_REFUSES)
        return loop_fail_with(job, &fault);
    if (!job->waits_forever) /* an import, whose user waits for an answer */
        return loop_fail(job, GF_UNAVAILABLE,
                         "no server that answers has job '%s', but an unresponsive one may have it "
                         "(%s). If that server is permanently lost, remove it from the list",
                         job->name, fault.message);
    if (servers_have_usable(job) && loop_log_once(job, TOPIC_NO_RUN))
        loop_log(job, true,
                 "waiting for %s, with no timeout: no server that answers has job '%s', and that "
                 "one may have its model. If you remove that server from the list, a new training "
                 "starts (%s)",
                 absent->control->text, job->name, fault.message);
    return true;
}

/* Has a server kept a run of which the worker has a tombstone? The next health check ends it. */
static bool has_ended_run(const struct loop_job *job)
{
    server_each (server, job->servers)
        if (server->state == SERVER_ANSWERS && server->report.run != server_live_run(job, server))
            return true;
    return false;
}

static void log_if_no_disk(struct loop_job *job)
{
    pthread_mutex_lock(&job->client->lock);
    const int survives = job->control->server.survives;
    pthread_mutex_unlock(&job->client->lock);
    const bool has_safe_copy = survives == GF_SURVIVES_MACHINE || job->folder.exists;
    if (!has_safe_copy && job->waits_forever && loop_log_once(job, TOPIC_NO_DISK))
        loop_log(job, true,
                 "the server has the only saved copy of the model, and would lose it %s. To keep "
                 "it, give gradfoldd a --state-dir on a disk",
                 survives == GF_SURVIVES_SERVER ? "in a power failure" : "when it ends");
}

/* Two addresses also seem to have one server if servers have swapped their addresses between the
 * two connections. The hidden server may have a run, so a name is free only on new connections. */
static bool confirm_free_name(struct loop_job *job)
{
    bool has_duplicate = false;
    server_each (server, job->servers)
        has_duplicate |= server->state == SERVER_DUPLICATE && !server->is_learned;
    if (job->run != 0 || !has_duplicate || servers_find_absent(job) != NULL)
        return true;
    server_each (server, job->servers) {
        call_disconnect(job->client, server->control);
        if (server->state == SERVER_ANSWERS || server->state == SERVER_DUPLICATE)
            server->state = SERVER_UNKNOWN;
    }
    if (!health_checks_run_all(job))
        return false;
    return find_run_in_current_reports(job);
}

/* Two workers have begun a run at the same moment, and the servers have kept the other one. This
 * worker would wait for its own run for ever, although it has not trained yet. */
static bool has_lost_race_to_begin(const struct loop_job *job)
{
    if (!job->has_state || job->position.step > 0 || servers_have_usable(job))
        return false;
    const struct server_view *obstacle = find_obstacle(job);
    return obstacle != NULL && has_other_run(job, obstacle);
}

/* Sets job.run from the last health checks. */
static bool settle_run(struct loop_job *job, bool may_begin)
{
    if (has_lost_race_to_begin(job))
        forget_state(job);
    if (!check_run_lives(job))
        return false;
    if (!job->has_state) { /* a worker with a state stays with its run, whatever the servers have */
        if (!find_run_in_current_reports(job))
            return false;
    }
    if (may_begin)
        return confirm_free_name(job);
    return true;
}

/* A server that does not answer may have the only copy of the job. A new run would then begin at
 * step 0 beside it. Returns such a server, or NULL. If the checkpoint folder has files, those are
 * read first, because a job must resume from there although its servers are gone. */
static const struct server_view *server_that_may_have_run(const struct loop_job *job)
{
    if (job->run != 0 || job->folder.may_have_run)
        return NULL;
    return servers_find_absent(job);
}

bool job_join(struct loop_job *job, bool may_begin)
{
    if (job->client == NULL) {
        if (!addresses_open(job))
            return false;
    }
    job->servers->use = USE_TRAINING;
    job->watch = failover_watch;
    if (!health_checks_run_all(job))
        return false;
    if (has_ended_run(job)) { /* that server would refuse a new run of the same name */
        if (!health_checks_run_all(job))
            return false;
    }
    for (;;) {
        if (!settle_run(job, may_begin))
            return false;
        if (!job->has_state) /* a new worker goes where the others are now */
            job->servers->coordinator = NULL;
        const struct server_view *absent = server_that_may_have_run(job);
        if (absent == NULL && (job->run != 0 || may_begin)) {
            if (failover_choose(job))
                break;
        }
        bool may_wait;
        if (absent != NULL)
            may_wait = explain_absent(job, absent);
        else
            may_wait = explain_no_server(job);
        if (!may_wait)
            return false;
        if (!health_checks_wait(job))
            return false;
    }
    log_if_no_disk(job);
    return true;
}

/* -- The job's settings ------------------------------------------------------------------------ */

/* The reason behind the server's "cannot create job 'NAME': ". */
static const char *reason_in(const gf_error *error)
{
    const char *end = strstr(error->message, "': ");
    return end != NULL ? end + strlen("': ") : error->message;
}

static bool nodes_are_equal(const Gradfold__V1__Node *a, const Gradfold__V1__Node *b)
{
    return a->dtype == b->dtype && shape_equal(a->shape, a->n_shape, b->shape, b->n_shape) &&
           strcmp(a->name != NULL ? a->name : "", b->name != NULL ? b->name : "") == 0;
}

/* Names the first gradient that the job does not have in this form. "": the nodes tell nothing. */
static const char *first_other_gradient(struct loop_job *job, const struct layout *layout)
{
    Gradfold__V1__DescribeJob describe = GRADFOLD__V1__DESCRIBE_JOB__INIT;
    const char *name = "";
    gf_op *op = NULL;
    describe.job = job->name;
    const gf_code code =
        loop_call(job, job->control, REQUEST(describe_job, DESCRIBE_JOB, &describe), &op, NULL);
    const Gradfold__V1__JobStatus *status =
        code == GF_OK ? call_response(op)->describe_job->job : NULL;
    const Gradfold__V1__JobSpec *spec = status != NULL ? status->spec : NULL;
    if (spec != NULL && spec->placement != NULL && spec->placement->n_servers > 0)
        spec = NULL; /* the coordinator has only some of the nodes */
    const size_t n_nodes = spec != NULL ? MIN(spec->n_nodes, layout->n_slices) : 0;
    for (size_t i = 0; i < n_nodes && name[0] == '\0'; i++) {
        const size_t array = layout->slices[i].array;
        Gradfold__V1__Node own;
        placement_describe_node(layout, i, &own);
        if (array < layout->n_gradients && !nodes_are_equal(spec->nodes[i], &own))
            name = layout->arrays[array].name;
    }
    gf_op_free(op);
    return name;
}

/* layout: NULL is allowed */
static bool fail_to_join(struct loop_job *job, const struct layout *layout, const gf_error *error)
{
    const char *reason = reason_in(error);
    if (error->code == GF_CONFLICT)
        return loop_fail(job, GF_ALREADY_EXISTS, "cannot join job '%s': %s", job->name, reason);
    if (error->code != GF_ALREADY_EXISTS)
        return loop_fail_in_job(job, error);
    const char *name = "";
    if (layout != NULL)
        name = first_other_gradient(job, layout);
    if (name[0] != '\0')
        return loop_fail(job, error->code,
                         "cannot join job '%s': %s; the first gradient that differs is "
                         "'%s'. " LOOP_OTHER_JOB_ADVICE,
                         job->name, reason, name);
    return loop_fail(job, error->code, "cannot join job '%s': %s. " LOOP_OTHER_JOB_ADVICE,
                     job->name, reason);
}

/* If the server does not tell the job's settings, the reason replaces `error`. */
static bool adopt_settings_of_server(struct loop_job *job, gf_error *error)
{
    Gradfold__V1__DescribeJob describe = GRADFOLD__V1__DESCRIBE_JOB__INIT;
    gf_op *op = NULL;
    gf_error failure;
    bool is_adopted = false;
    if (job->accepts_settings == NULL)
        return false;
    describe.job = job->name;
    describe.part = (char *)(uintptr_t)CHECKPOINT_PART;
    const gf_code code =
        loop_call(job, job->control, REQUEST(describe_job, DESCRIBE_JOB, &describe), &op, &failure);
    if (code == GF_OK) {
        const Gradfold__V1__JobStatus *status = call_response(op)->describe_job->job;
        if (status != NULL && status->spec != NULL && status->spec->elastic_spec != NULL)
            is_adopted = loop_adopt_settings(job, status->spec->elastic_spec->settings);
    } else {
        *error = failure;
    }
    gf_op_free(op);
    return is_adopted;
}

/* Also creates the job if job.run is 0, and then sets job.id. */
bool job_check_spec(struct loop_job *job, const struct layout *layout)
{
    gf_op *op = NULL;
    gf_error error;
    gf_code code;
    for (;;) {
        code = checkpoint_part_submit(job, job->control, 0, job->run, &op, &error);
        code = loop_wait(job, code, op, &error);
        if (code != GF_ALREADY_EXISTS)
            break;
        if (!adopt_settings_of_server(job, &error))
            break;
        gf_op_free(op);
        op = NULL;
    }
    if (code != GF_OK)
        fail_to_join(job, layout, &error);
    else if (call_response(op)->create_job->job == NULL)
        loop_fail(job, GF_CLIENT_PROTOCOL, "create job: the answer describes no job");
    else
        job->id = call_response(op)->create_job->job->job_id;
    gf_op_free(op);
    return job->failure.code == GF_OK;
}

/* -- Beginning and abandoning a run ------------------------------------------------------------ */

bool job_begin_run(struct loop_job *job, uint64_t step, const struct packed_state *state,
                   bool *is_own)
{
    struct checkpoint_head head = {.position.step = step};
    if (!job_check_spec(job, NULL))
        return false;
    if (checkpoint_put(job, WANT(BEGIN), state, &head)) {
        *is_own = head.position.step == step && head.hash == state->hash;
        return true;
    }
    /* The server has refused the first state. Its empty part would keep the name, with settings
     * that the user may have to change. */
    if (job->cause == CAUSE_REFUSAL || job->failure.code == GF_INVALID_ARGUMENT)
        job_abandon(job);
    return false;
}

bool job_abandon(struct loop_job *job)
{
    Gradfold__V1__DeleteJob delete = GRADFOLD__V1__DELETE_JOB__INIT;
    const gf_error failure = job->failure;
    const enum cause cause = job->cause;
    gf_op *op = NULL;
    if (job->client == NULL || job->id == 0)
        return false;
    delete.job = job->name;
    SET(&delete, abandon, true);
    loop_forget_failure(job);
    job->servers->use = USE_ENDING;
    job->watch = NULL;
    Gradfold__V1__Request *request = REQUEST(delete_job, DELETE_JOB, &delete);
    SET(request, job_id, job->id);
    gf_code code =
        call_submit(job->client, job->control, request, job->servers->timeout_ms, &op, NULL);
    code = loop_wait(job, code, op, NULL);
    gf_op_free(op);
    if (code == GF_OK) { /* the other servers have registered the run, and would keep it alive */
        tombstone_list_add(&job->tombstones, job->id, RUN_DELETED);
        health_checks_run_all(job);
    }
    job->failure = failure;
    job->cause = cause;
    return code == GF_OK || code == GF_NOT_FOUND;
}
