/* Writes log lines for the start of the server, and for what the core does. */
#include <string.h>

#include "access/authenticator.h"
#include "core/rounds/batch.h"
#include "core/rounds/damage.h"
#include "root.h"

static const char *const request_names[] = {[EVENT_CREATE_JOB] = "create_job",
                                            [EVENT_DESCRIBE_JOB] = "describe_job",
                                            [EVENT_LIST_JOBS] = "list_jobs",
                                            [EVENT_DELETE_JOB] = "delete_job",
                                            [EVENT_PUSH] = "push",
                                            [EVENT_PULL] = "pull",
                                            [EVENT_CLOSE_ROUND] = "close_round",
                                            [EVENT_PUT] = "put",
                                            [EVENT_READ] = "read",
                                            [EVENT_CLAIM] = "claim",
                                            [EVENT_SAVE] = "save",
                                            [EVENT_LOAD] = "load",
                                            [EVENT_HEALTH_CHECK] = "health_check"};

void logging_start(const struct server *s)
{
    for (unsigned i = 0; i < s->options->n_listen; i++)
        log_info(s->log, LOG_GROUP_NET, "listening", LOG_TEXT("address", s->listen[i].text));
    if (s->unix_path[0])
        log_info(s->log, LOG_GROUP_NET, "listening", LOG_TEXT("unix", s->unix_path));
    if (s->options->has_admin)
        log_info(s->log, LOG_GROUP_ADMIN, "listening", LOG_TEXT("address", s->admin_address.text));
    if (s->options->lacks_addresses)
        log_warn(s->log, LOG_GROUP_SERVER,
                 "the limit of the address space allows less memory than wanted: raise 'ulimit -v' "
                 "and 'ulimit -d', or LimitAS and LimitDATA of systemd",
                 LOG_UINT("job_bytes", s->options->job_bytes));
    log_info(s->log, LOG_GROUP_SERVER, "started", LOG_TEXT("version", GRADFOLD_VERSION),
             LOG_TEXT("kernels", s->kernels), LOG_UINT("threads", s->options->threads),
             LOG_UINT("io_threads", s->n_loops), LOG_UINT("job_bytes", s->options->job_bytes),
             LOG_UINT("max_connections", s->options->max_connections));
}

void logging_repair(const struct server *s, const struct store_summary *summary,
                    const struct error *reason)
{
    const char *dir = s->options->state_dir;
    const char *lost = summary->lost[0] != '\0' ? summary->lost : "nothing";
    log_error(
        s->log, LOG_GROUP_SERVER,
        "the state directory is damaged: the server continues with the data that is intact",
        LOG_TEXT("dir", dir),
        LOG_TEXT("copies", summary->copy_error == 0 ? "log.damaged,tensors.damaged" : "failed"),
        LOG_TEXT("reason", reason->message), LOG_TEXT("lost", lost));
    if (summary->copy_error != 0)
        log_error(s->log, LOG_GROUP_SERVER, "cannot keep copies of the damaged files",
                  LOG_TEXT("dir", dir), LOG_TEXT("reason", strerror(summary->copy_error)));
}

static void log_damaged_jobs(const struct server *s)
{
    struct error damage;
    for (const struct job *job = nullptr; (job = core_next_job(s->core, job)) != nullptr;)
        for (const struct part *part = nullptr; (part = job_next_part(job, part)) != nullptr;)
            if (damage_check(part, &damage) != CODE_OK)
                log_error(s->log, LOG_GROUP_SERVER, "a job is damaged, and takes no pushes",
                          LOG_TEXT("job", job->name), LOG_TEXT("reason", damage.message));
}

void logging_state(const struct server *s, const struct store_summary *summary, uint64_t ms)
{
    const char *dir = s->options->state_dir;
    if (summary->log_bytes == 0)
        log_info(s->log, LOG_GROUP_SERVER, "state directory is new", LOG_TEXT("dir", dir));
    else
        log_info(s->log, LOG_GROUP_SERVER, "state restored", LOG_TEXT("dir", dir),
                 LOG_UINT("jobs", summary->jobs), LOG_UINT("pushes", summary->pushes),
                 LOG_UINT("push_bytes", summary->push_bytes),
                 LOG_UINT("log_bytes", summary->log_bytes), LOG_UINT("ms", ms));
    log_damaged_jobs(s);
    if (core_memory_used(s->core) > s->options->job_bytes)
        log_warn(
            s->log, LOG_GROUP_SERVER,
            "the restored jobs have reserved more than --memory allows, and can use it: export "
            "and delete a job, or start the server with more memory",
            LOG_UINT("reserved_bytes", core_memory_used(s->core)),
            LOG_UINT("job_bytes", s->options->job_bytes));
    if (s->store->in_memory)
        log_warn(s->log, LOG_GROUP_SERVER,
                 "the state directory is in memory: its files need memory in addition to --memory, "
                 "and its jobs end with the machine",
                 LOG_TEXT("dir", dir));
    if (summary->dropped)
        log_info(s->log, LOG_GROUP_SERVER,
                 "the last records were incomplete and are dropped; no client was told of them",
                 LOG_TEXT("dir", dir));
}

/* Timeouts are normal for clients that poll, and so are missing parts for workers that all delete
 * them. UNAVAILABLE means that the state directory is full: clients repeat the request and show no
 * error, so the log must warn. */
static enum log_level refusal_level(const struct server *s, const struct reply *reply)
{
    const enum code code = reply->error.code;
    const bool is_second = code == CODE_ALREADY_EXISTS || code == CODE_STALE_ROUND;
    if (is_second && reply->request == EVENT_PUSH && reply->part != NULL && reply->part->is_elastic)
        return LOG_LEVEL_DEBUG; /* another worker has done the same work */
    if (code == CODE_INTERNAL)
        return LOG_LEVEL_ERROR;
    if (code == CODE_UNAVAILABLE && !s->stopping)
        return LOG_LEVEL_WARN;
    bool is_normal = code == CODE_DEADLINE_EXCEEDED || code == CODE_NOT_FOUND;
    return is_normal ? LOG_LEVEL_DEBUG : LOG_LEVEL_INFO;
}

static void logging_refusal(struct server *s, const struct reply *reply)
{
    enum log_level level = refusal_level(s, reply);
    if (!log_takes(s->log, level))
        return;
    log_at(s->log, level, LOG_GROUP_CORE, "request refused",
           LOG_TEXT("request", request_names[reply->request]),
           LOG_TEXT("code", code_name((int)reply->error.code)),
           LOG_TEXT("reason", reply->error.message), LOG_TEXT("job", log_if_set(reply->job_name)),
           LOG_TEXT("peer", net_peer_name(reply->peer)), LOG_UINT("id", reply->request_id));
}

/* Shows a refused push on the dashboard, unless clients handle this error themselves. */
static void logging_event(const struct server *s, const struct reply *reply)
{
    static const bool events[CODE_COUNT] = {
        [CODE_UNKNOWN_NODE] = true,   [CODE_SHAPE_MISMATCH] = true,
        [CODE_DTYPE_MISMATCH] = true, [CODE_NON_FINITE] = true,
        [CODE_CONFLICT] = true,       [CODE_CHECKSUM_MISMATCH] = true,
        [CODE_OUT_OF_RANGE] = true,   [CODE_RESOURCE_EXHAUSTED] = true};
    if (!s->history || reply->request != EVENT_PUSH || !events[reply->error.code])
        return;
    if (reply->part)
        history_add_event(s->history, reply->part, "push refused", reply->error.message);
}

static void logging_created(struct server *s, const struct part *part)
{
    enum log_level level = part->internal ? LOG_LEVEL_DEBUG : LOG_LEVEL_INFO;
    if (!log_takes(s->log, level))
        return;
    log_at(s->log, level, LOG_GROUP_CORE, "job created", LOG_TEXT("job", part->job->name),
           LOG_TEXT("part", log_if_set(part->name)), LOG_UINT("nodes", part->tape.size),
           LOG_UINT(part->is_elastic ? "microbatches" : "world_size", part->rules.world_size),
           LOG_UINT("gradient_bytes", part->grads_bytes));
}

/* Writes who has changed a job by hand. */
static void logging_change(struct server *s, const struct reply *reply, const char *change)
{
    const struct principal *v = net_peer_principal(reply->peer);
    if (!log_takes(s->log, LOG_LEVEL_INFO))
        return;
    log_info(s->log, LOG_GROUP_ACCESS, change, LOG_TEXT("job", reply->job_name),
             LOG_TEXT("who", log_if_set(v->note)), LOG_TEXT("token", log_if_set(v->id)),
             LOG_TEXT("peer", net_peer_name(reply->peer)));
}

/* -- The trace of a push, at the level debug. These lines are not limited. -- */

void logging_push_event(const struct server *s, const struct event *event)
{
    const struct push_offer *o = event->offer;
    if (event->kind == EVENT_PUSH)
        log_debug(s->log, LOG_GROUP_CORE, "push offered",
                  LOG_TEXT("peer", net_peer_name(event->peer)), LOG_UINT("id", event->request_id),
                  LOG_TEXT("job", o->job), LOG_TEXT("part", log_if_set(o->part)),
                  LOG_UINT("worker", o->worker), LOG_UINT("sequence", o->sequence),
                  LOG_UINT("final", o->final), LOG_UINT("bytes", o->body_bytes));
    if (event->kind == EVENT_PUSH && event->peer->intake.state == INTAKE_WAITING)
        logging_intake(s, event->peer, "push waits for staging, or for an in-place fold");
    if (event->kind == EVENT_BODY_COMPLETE)
        logging_intake(s, event->peer, "body received");
}

void logging_intake(const struct server *s, struct peer *peer, const char *message)
{
    if (log_wants(s->log, LOG_LEVEL_DEBUG))
        log_debug(s->log, LOG_GROUP_CORE, message, LOG_TEXT("peer", net_peer_name(peer)));
}

static void logging_verdict(const struct server *s, const struct reply *reply)
{
    static const char *const messages[] = {[0] = "push must be offered again",
                                           [VERDICT_ACCEPTED] = "push accepted",
                                           [VERDICT_DUPLICATE] = "push is a duplicate"};
    log_debug(s->log, LOG_GROUP_CORE, messages[reply->verdict],
              LOG_TEXT("peer", net_peer_name(reply->peer)), LOG_UINT("id", reply->request_id),
              LOG_TEXT("job", reply->job_name), LOG_UINT("round", reply->round));
}

void logging_fold(const struct server *s, const struct fold_task *task)
{
    const struct round *round = task->batch->round;
    log_debug(s->log, LOG_GROUP_CORE, "fold task started", LOG_TEXT("job", round->part->job->name),
              LOG_UINT("round", round->number));
}

void logging_reply(struct server *s, const struct reply *reply)
{
    if (reply->error.code != CODE_OK)
        logging_event(s, reply);
    else if (s->history && reply->request == EVENT_CREATE_JOB && reply->created)
        history_note_creation(s->history, reply->part);
    if (!s->log)
        return;
    if (reply->error.code != CODE_OK)
        logging_refusal(s, reply);
    else if (reply->request == EVENT_PUSH && log_wants(s->log, LOG_LEVEL_DEBUG))
        logging_verdict(s, reply);
    else if (reply->request == EVENT_CREATE_JOB && reply->created)
        logging_created(s, reply->part);
    else if (reply->request == EVENT_DELETE_JOB && !reply->part->deleted)
        logging_change(s, reply, "job ended");
    else if (reply->request == EVENT_DELETE_JOB && reply->part->job->n_parts == 0)
        logging_change(s, reply, "job deleted");
    else if (reply->request == EVENT_DELETE_JOB && !reply->part->internal)
        logging_change(s, reply, "part deleted");
    else if (reply->request == EVENT_CLOSE_ROUND)
        logging_change(s, reply, "round closed on request");
}

void logging_part_taken(const struct server *s, const struct part *part)
{
    log_warn(s->log, LOG_GROUP_CORE, "deleted a part of a job", LOG_TEXT("job", part->job->name),
             LOG_TEXT("part", part->name), LOG_TEXT("reason", part->taken_for));
}

void logging_lack_of_memory(const struct server *s, const struct part *part)
{
    log_warn(s->log, LOG_GROUP_CORE, "a round waits for memory", LOG_TEXT("job", part->job->name),
             LOG_TEXT("part", log_if_set(part->name)), LOG_TEXT("reason", PART_LACKS_MEMORY));
}

void logging_disk_waits(const struct server *s, const struct part *part)
{
    log_warn(s->log, LOG_GROUP_CORE,
             "the rounds of a job mostly wait for the disk. A job with durability=\"memory\" does "
             "not wait, but any restart of the server then loses it",
             LOG_TEXT("job", part->job->name), LOG_TEXT("dir", s->options->state_dir));
}

void logging_round(const struct server *s, const struct round *round)
{
    log_debug(s->log, LOG_GROUP_CORE, "round closed", LOG_TEXT("job", round->part->job->name),
              LOG_UINT("round", round->number), LOG_UINT("final_workers", round->n_final),
              LOG_UINT("pushes", round->pushes), LOG_UINT("bytes", round->bytes),
              LOG_UINT("ms", round->closed_ms - round->opened_ms));
}
