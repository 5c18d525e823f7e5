/* How the responses and decisions of the core reach a connection, from any loop.
 *
 * 1. A loop steps the core with the core's mutex held. The core's actions can concern connections
 *    of every loop.
 * 2. For a connection of the same loop, the response is queued in the connection's sender.
 * 3. For a connection of another loop, the response is queued in the connection's mail, and the
 *    other loop is woken.
 * 4. A loop collects its mail before it gives an event to the core. So an event of a connection is
 *    never based on an old decision of the core.
 *
 * 5. With a store on a disk, a response leaves when the records are durable that it depends on.
 *    Until then, its connection is on the list of held ones.
 *
 * 6. The description of a job is packed after the step, without the core's mutex. It can be long.
 *
 * What can go wrong:
 *   2, 3  A response cannot be encoded or queued: the client gets an error instead. But after an
 *         accepted push, an error would be wrong. Then the connection is closed, and the client's
 *         retry gets the right answer. */
#include <stdio.h>
#include <unistd.h>

#include "core/requests/pull.h"
#include "core/rounds/part.h"
#include "net/connection.h"
#include "net/sharing.h"
#include "wire/encode.h"

static struct connection *connection_of(struct peer *peer)
{
    return list_entry(peer, struct connection, peer);
}

/* -- Mail -- */

void net_notify(struct net *here, struct peer *peer)
{
    struct connection *c = connection_of(peer);
    struct net *there = c->net;
    if (there == here) {
        c->intake = peer->intake.state;
        if (c->intake != INTAKE_WAITING && c->intake != INTAKE_GRANTED)
            c->has_held_push = c->intake == INTAKE_HELD;
        connection_set_dirty(c);
    } else if (list_empty(&c->mailed)) {
        if (list_empty(&there->mailed))
            uv_async_send(&there->wakeup);
        list_append(&there->mailed, &c->mailed);
    }
}

void net_abandon(struct net *here, struct peer *peer)
{
    connection_of(peer)->abandoned = true;
    net_notify(here, peer);
}

void net_probe(struct peer *peer)
{
    connection_of(peer)->is_doubted = true;
}

void net_collect(struct net *net)
{
    if (list_empty(&net->mailed)) /* the common case, which the compiler can inline */
        return;
    list_each (link, &net->mailed) {
        struct connection *c = list_entry(link, struct connection, mailed);
        must(c->known);
        list_remove(link);
        send_queue_move(&c->sender.queue, &c->mail);
        net_notify(net, &c->peer);
    }
}

/* -- Errors, and responses that do not come from the core -- */

static void log_refusal(struct log *log, enum log_level level, const char *message,
                        const char *peer, uint64_t request_id, const struct error *error)
{
    if (log_takes(log, level))
        log_at(log, level, LOG_GROUP_NET, message, LOG_TEXT("code", code_name((int)error->code)),
               LOG_TEXT("reason", error->message), LOG_TEXT("peer", peer),
               LOG_UINT("id", request_id));
}

void net_warn(const struct net *net, const char *message, const char *peer, const struct error *why)
{
    log_refusal(net->config.log, LOG_LEVEL_WARN, message, peer, 0, why);
}

static void queue_error(struct connection *c, struct send_queue *queue, uint64_t request_id,
                        const struct error *error)
{
    struct encoded parts;
    struct error stall_reason;
    encode_status(&parts, request_id, error->code, error->message);
    if (send_queue_add(queue, &parts.response, NULL, 0, NO_DESCRIPTOR, &stall_reason) != CODE_OK)
        c->must_close = true;
    if (c->rejected)
        net_warn(c->net, "connection refused", c->name, error);
    else
        log_refusal(c->net->config.log, LOG_LEVEL_INFO, "request refused", c->name, request_id,
                    error);
}

/* A refused token or right is counted for the job of the token, once the jobs are restored. */
static void count_for_job(const struct connection *c, enum code code)
{
    const struct rights *rights = &c->principal.rights;
    if (rights->job_bytes == 0 || rights->job_goes_on || c->is_early)
        return;
    uv_mutex_lock(c->net->config.mutex);
    core_count_refusal(c->net->config.core, rights->job, code);
    uv_mutex_unlock(c->net->config.mutex);
}

void connection_refuse(struct connection *c, uint64_t request_id, const struct error *error)
{
    if (error->code == CODE_UNAUTHENTICATED || error->code == CODE_PERMISSION_DENIED)
        count_for_job(c, error->code);
    if (error->code == CODE_MALFORMED || error->code == CODE_TOO_LARGE)
        counter_add(&c->net->config.counters->frames_malformed, 1);
    else if (error->code == CODE_UNAUTHENTICATED)
        counter_add(&c->net->config.counters->unauthenticated, 1);
    else if (error->code == CODE_PERMISSION_DENIED)
        counter_add(&c->net->config.counters->permission_denied, 1);
    queue_error(c, &c->sender.queue, request_id, error);
}

void connection_answer(struct connection *c, const Gradfold__V1__Response *response, int fd)
{
    struct error stall_reason;
    if (send_queue_add(&c->sender.queue, response, NULL, 0, fd, &stall_reason) == CODE_OK)
        return;
    c->must_close = true;
    if (fd != NO_DESCRIPTOR)
        close(fd);
}

/* -- Replies of the core -- */

/* Has the request changed a job? Then an error would be wrong. */
static bool has_effect(const struct reply *reply)
{
    switch (reply->request) {
    case EVENT_PUSH:
    case EVENT_CREATE_JOB:
    case EVENT_DELETE_JOB:
    case EVENT_CLOSE_ROUND:
    case EVENT_PUT:
        return reply->error.code == CODE_OK;
    default:
        return false;
    }
}

/* Removes the jobs that the client may not read. */
static void authorize_list(const struct connection *c, Gradfold__V1__ListJobsResult *result)
{
    size_t n = 0;
    for (size_t i = 0; i < result->n_jobs; i++) {
        if (!principal_sees(&c->principal, result->jobs[i]))
            continue;
        result->numbers[n] = result->numbers[i];
        result->jobs[n++] = result->jobs[i];
    }
    result->n_jobs = result->n_numbers = n;
}

/* view: NULL sends the sums of a pull as a body. */
static enum code queue_reply(struct connection *c, struct send_queue *queue,
                             const struct reply *reply, const struct view_reply *view,
                             struct error *error)
{
    struct encoded parts;
    uint64_t body_bytes;
    bool has_body = reply->request == EVENT_PULL && reply->error.code == CODE_OK && !view;
    enum code code = encode_reply(&c->net->replies, c->net->config.core, reply, view, &parts,
                                  &body_bytes, error);
    if (code != CODE_OK)
        return code;
    if (reply->request == EVENT_LIST_JOBS && reply->error.code == CODE_OK &&
        reply->job_name[0] == '\0')
        authorize_list(c, &parts.list_jobs);
    return send_queue_add(queue, &parts.response, has_body ? reply->pull : NULL, body_bytes,
                          view ? view->fd : NO_DESCRIPTOR, error);
}

/* Queues a reply whose sums the client reads in place. */
static enum code queue_view(struct connection *c, struct send_queue *queue,
                            const struct reply *reply, const struct view_reply *view,
                            struct error *error)
{
    struct views *views = &c->sharing->views;
    enum code code = CODE_RESOURCE_EXHAUSTED;
    if (views->n == LIMIT_VIEWS)
        error_set(error, code, "a connection can hold %d views at most", LIMIT_VIEWS);
    else
        code = queue_reply(c, queue, reply, view, error);
    if (code == CODE_OK)
        views_hold(views, view, reply->request_id, reply->pull);
    else if (view->fd != NO_DESCRIPTOR)
        close(view->fd);
    return code;
}

/* connection_describe() adds the nodes. The connection belongs to the loop that steps the core. */
static enum code begin_description(struct connection *c, const struct reply *reply,
                                   struct error *error)
{
    struct description *d = &c->net->description;
    uint64_t body_bytes;
    enum code code =
        encode_reply(&d->arena, c->net->config.core, reply, NULL, &d->parts, &body_bytes, error);
    if (code != CODE_OK) {
        arena_reset(&d->arena);
        return code;
    }
    part_ref(reply->part);
    d->part = reply->part;
    d->needed = c->sender.queue.needed;
    return CODE_OK;
}

void connection_describe(struct connection *c)
{
    struct description *d = &c->net->description;
    struct error error;
    if (!d->part)
        return;
    c->sender.queue.needed = d->needed;
    const enum code code =
        encode_nodes(&d->arena, d->part, &d->parts)
            ? send_queue_add(&c->sender.queue, &d->parts.response, NULL, 0, NO_DESCRIPTOR, &error)
            : error_set(&error, CODE_RESOURCE_EXHAUSTED, "the response is too large");
    if (code != CODE_OK)
        queue_error(c, &c->sender.queue, d->parts.response.id, &error);
    uv_mutex_lock(c->net->config.mutex);
    part_unref(d->part);
    uv_mutex_unlock(c->net->config.mutex);
    d->part = NULL;
    arena_reset(&d->arena);
}

/* A client can let the verdict of its push wait for the next response: see Request.defer. */
static enum code queue_verdict(struct connection *c, struct send_queue *queue,
                               const struct reply *reply, struct error *error)
{
    const bool may_wait =
        !queue->is_urgent && reply->request_id != 0 && reply->request_id == c->deferred_push;
    const enum code code = queue_reply(c, queue, reply, NULL, error);
    if (code == CODE_OK)
        queue->is_urgent = !may_wait;
    return code;
}

static enum code queue_result(struct connection *c, struct send_queue *queue,
                              const struct reply *reply, struct error *error)
{
    if (reply->request == EVENT_DESCRIBE_JOB)
        return begin_description(c, reply, error);
    if (reply->request == EVENT_PUSH)
        return queue_verdict(c, queue, reply, error);
    struct view_reply view;
    const struct segment *segment =
        reply->request == EVENT_PULL && c->sharing ? pull_segment(reply->pull) : NULL;
    if (segment && connection_gets_descriptors(c) &&
        views_show(&c->sharing->views, c->net->config.core, segment, &view))
        return queue_view(c, queue, reply, &view, error);
    return queue_reply(c, queue, reply, NULL, error);
}

/* UNAVAILABLE does not wait for the write-ahead log, so a client learns of a full disk at once. */
static void wait_for_records(struct connection *c, struct send_queue *queue,
                             const struct reply *reply)
{
    const struct record_progress *progress = c->net->config.progress;
    queue->needed = 0;
    if (!progress || reply->unrecorded || reply->error.code == CODE_UNAVAILABLE)
        return;
    queue->needed = c->needed = progress->needed;
    if (c->needed > atomic_load(&progress->safe) && list_empty(&c->held))
        list_append(c->net->config.held, &c->held);
}

void net_release(struct net *here, const struct record_progress *progress, struct list *held)
{
    uint64_t safe = atomic_load(&progress->safe);
    list_each (link, held) {
        struct connection *c = list_entry(link, struct connection, held);
        if (c->needed <= safe)
            list_remove(link);
        net_notify(here, &c->peer);
    }
}

void net_forget(struct peer *peer)
{
    list_remove(&connection_of(peer)->held);
}

/* The job that holds most memory, of those that the client may know and that hold less than
 * `below`. NULL: there is none. */
static const struct job *largest_consumer(const struct connection *c, const struct job *below,
                                          bool without_workers)
{
    const struct core *core = c->net->config.core;
    const uint64_t most = below == NULL ? UINT64_MAX : core_memory_held(core, below);
    const struct job *largest = NULL;
    uint64_t largest_bytes = 0;
    bool is_later = false; /* among equal jobs, the older one comes first */
    for (const struct job *job = NULL; (job = core_next_job(core, job)) != NULL;) {
        const uint64_t bytes = core_memory_held(core, job);
        if (bytes > largest_bytes && (bytes < most || (bytes == most && is_later)) &&
            !(without_workers && job->n_workers > 0) && principal_sees(&c->principal, job->name)) {
            largest = job;
            largest_bytes = bytes;
        }
        is_later |= job == below;
    }
    return largest;
}

enum {
    NAMED_MAX = 3,     /* jobs in each list of a refusal */
    REMEDY_BYTES = 117 /* length of the sentence about what to do, without the names of jobs */
};

/* Adds to the error who holds the memory, as far as `spare` bytes of the message stay free. */
static void name_consumers(const struct connection *c, enum lack lack, size_t spare,
                           struct error *error)
{
    const struct core *core = c->net->config.core;
    const struct job *job = NULL;
    uint64_t others = 0;
    while ((job = core_next_job(core, job)) != NULL)
        others += core_memory_held(core, job);
    struct error longer;
    for (unsigned n = 0; n < NAMED_MAX && (job = largest_consumer(c, job, false)) != NULL; n++) {
        error_set(&longer, error->code, "%s; job '%.60s' holds %" PRIu64, error->message, job->name,
                  core_memory_held(core, job));
        if (strlen(longer.message) + spare >= sizeof longer.message)
            break;
        *error = longer;
        others -= core_memory_held(core, job);
    }
    error_set(&longer, error->code, "%s; other jobs hold %" PRIu64, error->message, others);
    if (others > 0 && lack == LACK_OF_MEMORY &&
        strlen(longer.message) + spare < sizeof longer.message)
        *error = longer;
}

/* Writes " NAME" for the largest jobs without workers, as far as whole names fit. */
static void name_jobs_without_workers(const struct connection *c, char *names, size_t room)
{
    const struct job *job = NULL;
    size_t used = 0;
    names[0] = '\0';
    for (unsigned n = 0; n < NAMED_MAX && (job = largest_consumer(c, job, true)) != NULL; n++)
        if (used + 1 + strlen(job->name) < room)
            used += (size_t)snprintf(names + used, room - used, " %s", job->name);
}

/* Adds to the error who holds the memory, and what to do. */
static void explain_lack(const struct connection *c, enum lack lack, struct error *error)
{
    char names[ERROR_MESSAGE_MAX];
    const size_t used = strlen(error->message) + REMEDY_BYTES;
    name_jobs_without_workers(c, names, used < sizeof names ? sizeof names - used : 0);
    if (lack != LACK_OF_JOBS)
        name_consumers(c, lack, REMEDY_BYTES + strlen(names), error);
    const struct error status = *error;
    const char *or_else = lack == LACK_OF_QUOTA    ? ", or use a token with more"
                          : lack == LACK_OF_MEMORY ? ", or use a server with more"
                                                   : "";
    if (names[0] != '\0')
        error_set(error, status.code,
                  "%s. Export what you need, then delete jobs without workers with "
                  "'gradfoldctl delete%s'%s",
                  status.message, names, or_else);
    else if (largest_consumer(c, NULL, false) != NULL)
        error_set(error, status.code,
                  "%s. Export what you need, then free memory with 'gradfoldctl delete JOB'%s",
                  status.message, or_else);
    else
        error_set(error, status.code, "%s. Use a %s with more", status.message,
                  lack == LACK_OF_QUOTA ? "token" : "server");
}

static enum code queue_refusal(struct connection *c, struct send_queue *queue,
                               const struct reply *reply, struct error *error)
{
    if (reply->lack == LACK_NONE)
        return queue_reply(c, queue, reply, NULL, error);
    struct reply named = *reply;
    explain_lack(c, reply->lack, &named.error);
    return queue_reply(c, queue, &named, NULL, error);
}

bool net_reply(struct net *here, const struct reply *reply)
{
    struct connection *c = connection_of(reply->peer);
    struct send_queue *queue = c->net == here ? &c->sender.queue : &c->mail;
    struct error error;
    wait_for_records(c, queue, reply);
    enum code code = reply->error.code == CODE_OK ? queue_result(c, queue, reply, &error)
                                                  : queue_refusal(c, queue, reply, &error);
    if (code != CODE_OK && has_effect(reply))
        c->must_close = true;
    else if (code != CODE_OK)
        queue_error(c, queue, reply->request_id, &error);
    arena_reset(&c->net->replies);
    net_notify(here, reply->peer);
    return code == CODE_OK || reply->error.code != CODE_OK || reply->request != EVENT_PULL;
}
