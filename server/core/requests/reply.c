#include "core/requests/reply.h"

#include <inttypes.h>
#include <string.h>

#include "core/elastic/elastic_job.h"
#include "core/rounds/part.h"
#include "core/rounds/traces.h"
#include "core/state.h"

/* Returns "" for events that are no request about one job. */
static const char *requested_job(const struct event *event)
{
    switch (event->kind) {
    case EVENT_CREATE_JOB:
        return event->spec->job;
    case EVENT_DESCRIBE_JOB:
    case EVENT_LIST_JOBS:
    case EVENT_DELETE_JOB:
    case EVENT_READ:
    case EVENT_LOAD:
    case EVENT_HEALTH_CHECK:
        return event->job;
    case EVENT_PUSH:
        return event->offer->job;
    case EVENT_PULL:
        return event->ask->job;
    case EVENT_CLOSE_ROUND:
        return event->close->job;
    case EVENT_PUT:
        return event->put->job;
    case EVENT_CLAIM:
        return event->claim->job;
    case EVENT_SAVE:
        return event->save->job;
    default:
        return "";
    }
}

static void reply_name_job(struct reply *reply, const char *name)
{
    size_t n = strnlen(name, sizeof reply->job_name - 1);
    memcpy(reply->job_name, name, n);
    reply->job_name[n] = '\0';
}

/* Clearing the name and the whole message of the error would cost more than the rest. */
static void reply_reset(struct reply *reply, enum event_kind request, uint64_t now_ms)
{
    memset(reply, 0, offsetof(struct reply, job_name));
    error_clear(&reply->error);
    reply->request = request;
    reply->now_ms = now_ms;
}

void reply_begin(struct reply *reply, const struct event *event)
{
    reply_reset(reply, event->kind, event->now_ms);
    reply->peer = event->peer;
    reply->request_id = event->request_id;
    reply->uid = event->uid;
    reply_name_job(reply, requested_job(event));
}

struct reply *reply_to(struct update *update, const struct event *event)
{
    reply_begin(&update->reply, event);
    return &update->reply;
}

struct reply *reply_to_push(struct peer *peer, const struct push *push)
{
    struct reply *reply = &peer->intake.reply;
    reply_reset(reply, EVENT_PUSH, 0);
    reply->peer = peer;
    reply->request_id = push->request_id;
    reply->unrecorded = push->part->rules.durability == DURABILITY_MEMORY;
    reply->part = push->part;
    reply_name_job(reply, push->part->job->name);
    return reply;
}

void core_count_refusal(const struct core *core, const char *name, enum code code)
{
    struct job *job = core_find_job(core, name);
    if (job != NULL)
        job->refused[code]++;
}

void reply_send(struct core *core, struct update *update, struct action *action,
                struct reply *reply)
{
    core->stats.replies[reply->error.code]++;
    core->stats.memory_refusals += reply->lack == LACK_OF_MEMORY || reply->lack == LACK_OF_QUOTA;
    struct job *job = reply->error.code != CODE_OK ? core_find_job(core, reply->job_name) : NULL;
    if (job != NULL)
        job->refused[reply->error.code]++;
    if (job != NULL && job->elastic != NULL && !core->stopping)
        elastic_job_note_refusal(job->elastic, reply, core->now_ms);
    action->kind = ACTION_REPLY;
    action->reply = reply;
    list_append(&update->actions, &action->link);
}

void reply_name_push(struct reply *reply, uint32_t worker)
{
    if (reply->part != NULL && reply->part->kind == PART_CHECKPOINT)
        error_prefix(&reply->error, "cannot accept a blob of a checkpoint: ");
    else if (reply->part != NULL && part_takes_partial_sums(reply->part))
        error_prefix(&reply->error,
                     "cannot accept the partial sum from micro-batch %" PRIu32 " on: ", worker);
    else
        error_prefix(&reply->error, "cannot accept push of worker %" PRIu32 ": ", worker);
}

void reply_undecided(struct core *core, struct update *update, struct reply *reply)
{
    reply->is_undecided = true;
    reply->round = round_open(reply->part)->number;
    reply_send(core, update, &update->action, reply);
}

void reply_not_counted(struct core *core, struct update *update, struct reply *reply,
                       uint32_t worker, uint64_t round, const struct idempotency_key *repeated)
{
    if (repeated == NULL) {
        reply_name_push(reply, worker);
    } else {
        traces_repeat(reply->part, worker);
        core->stats.pushes_duplicate++;
        reply->verdict = VERDICT_DUPLICATE;
        reply->round = round;
        reply->ignored = repeated->ignored;
    }
    reply_send(core, update, &update->action, reply);
}
