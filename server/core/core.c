#include "core/core.h"

#include <stdlib.h>
#include <string.h>

#include "core/elastic/checkpoint.h"
#include "core/elastic/elastic_job.h"
#include "core/reclaim.h"
#include "core/requests/add_grad_all.h"
#include "core/requests/claim.h"
#include "core/requests/close_round.h"
#include "core/requests/create_job.h"
#include "core/requests/delete_job.h"
#include "core/requests/health_check.h"
#include "core/requests/in_place.h"
#include "core/requests/initial_weights.h"
#include "core/requests/interrupted.h"
#include "core/requests/kv.h"
#include "core/requests/pull.h"
#include "core/requests/push.h"
#include "core/requests/reply.h"
#include "core/requests/reused_names.h"
#include "core/requests/staging.h"
#include "core/rounds/batch.h"
#include "core/rounds/jobs.h"
#include "core/rounds/recording.h"
#include "core/rounds/round.h"
#include "core/rounds/seats.h"
#include "core/rounds/snapshots.h"
#include "core/state.h"

struct core *core_new(const struct core_config *config)
{
    struct core *core = calloc(1, sizeof *core);
    if (core == NULL)
        return NULL;
    core->config = *config;
    if (config->memory_bytes == 0)
        core->config.memory_bytes = MEMORY_BYTES_MAX;
    if (config->share_bytes_min == 0)
        core->config.share_bytes_min = DEFAULT_SHARE_BYTES_MIN;
    if (config->segments_max == 0 || config->segments_max > LIMIT_SEGMENTS)
        core->config.segments_max = LIMIT_SEGMENTS;
    if (config->backlog_bytes_min == 0)
        core->config.backlog_bytes_min = DEFAULT_BACKLOG_BYTES_MIN;
    if (config->logged_bytes_min == 0)
        core->config.logged_bytes_min = DEFAULT_LOGGED_BYTES_MIN;
    if (config->continue_bytes_min == 0)
        core->config.continue_bytes_min = DEFAULT_CONTINUE_BYTES_MIN;
    if (config->job_timeout_ms == 0)
        core->config.job_timeout_ms = DEFAULT_JOB_TIMEOUT_MS;
    core->memory.max = core->config.memory_bytes;
    core->gone_at_ms = NO_WAKE;
    core->steps = 1;
    list_init(&core->records);
    list_init(&core->jobs);
    list_init(&core->parts);
    for (size_t i = 0; i < JOB_BUCKETS; i++)
        list_init(&core->job_buckets[i]);
    for (size_t i = 0; i < SEGMENT_BUCKETS; i++)
        list_init(&core->segments[i]);
    list_init(&core->members.announcements);
    core->members.own.stage = config->is_of_member ? STAGE_WAITING : STAGE_NONE;
    list_init(&core->staging_queue);
    list_init(&core->interrupted);
    list_init(&core->disputes);
    list_init(&core->due_rounds);
    list_init(&core->ready_pulls);
    list_init(&core->refused_pulls);
    list_init(&core->retired_rounds);
    list_init(&core->deleted_parts);
    list_init(&core->waiting_jobs);
    list_init(&core->changed_jobs);
    return core;
}

static bool has_leftovers(const struct core *core)
{
    return !list_empty(&core->refused_pulls) || !list_empty(&core->retired_rounds) ||
           !list_empty(&core->deleted_parts);
}

/* Frees the objects that were kept because actions of the previous step referred to them. */
static void free_leftovers(struct core *core)
{
    list_each (link, &core->refused_pulls)
        pull_end(core, list_entry(link, struct pull, link), false);
    rounds_free_retired(core);
    list_each (link, &core->deleted_parts) {
        list_remove(link);
        part_unref(list_entry(link, struct part, link));
    }
}

void core_free(struct core *core)
{
    if (core == NULL)
        return;
    must(core->stats.folds_running == 0 && core->stats.bodies_receiving == 0);
    free_leftovers(core);
    list_each (link, &core->parts)
        remove_part(core, list_entry(link, struct part, link));
    free_leftovers(core);
    must(core->memory.used == 0 && core->memory.reserved == 0 && core->memory.borrowed == 0);
    pool_trim(&core->memory.pool, 0);
    free(core);
}

void peer_init(struct peer *peer)
{
    *peer = (struct peer){0};
    list_init(&peer->pulls);
    list_init(&peer->blob_pulls);
    list_init(&peer->pieces);
    list_init(&peer->seats);
    list_init(&peer->intake.link);
    list_init(&peer->intake.wait);
    list_init(&peer->announcement.link);
}

uint64_t peer_advanced_ms(const struct peer *peer)
{
    uint64_t ms = peer->advanced_ms;
    for (size_t i = 0; i < LIMIT_USED_JOBS && peer->jobs[i] != nullptr; i++)
        ms = most(ms, peer->jobs[i]->advanced_ms);
    list_each (link, &peer->pulls)
        ms = most(ms, list_entry(link, struct pull, peer_link)->part->job->advanced_ms);
    return ms;
}

/* -- A step -- */

/* Answers a request in this step. */
static void answer_request(struct core *core, const struct event *event, struct update *update)
{
    struct reply *reply = reply_to(update, event);
    if (core->stopping)
        error_set(&reply->error, CODE_UNAVAILABLE, "the server is stopping");
    else if (event->kind == EVENT_CREATE_JOB)
        jobs_create(core, event, update, reply);
    else if (event->kind == EVENT_DESCRIBE_JOB)
        parts_need(core, event->job, event->part, reply);
    else if (event->kind == EVENT_DELETE_JOB)
        remove_job_request(core, event, update, reply);
    else if (event->kind == EVENT_CLOSE_ROUND)
        reply->closed = jobs_close_round(core, event, reply);
    else if (event->kind == EVENT_PUT)
        kv_put(core, event, reply);
    else if (event->kind == EVENT_READ)
        kv_read(core, event, reply);
    else if (event->kind == EVENT_SAVE)
        claim_save(core, event, reply);
    else if (event->kind == EVENT_HEALTH_CHECK)
        health_check_answer(core, event, update, reply);
    else if (event->kind == EVENT_LOAD)
        claim_load(core, event, reply);
    reply_send(core, update, &update->action, reply);
}

static void handle_event(struct core *core, const struct event *event, struct update *update)
{
    switch (event->kind) {
    case EVENT_BODY_COMPLETE:
        push_body_complete(core, event, update);
        break;
    case EVENT_BODY_DROPPED:
        interrupted_keep(core, event->peer, event->now_ms);
        break;
    case EVENT_FOLDED:
        remove_part_if_spoiled(core, update, event->task->batch);
        folds_on_folded(core, event, update);
        break;
    case EVENT_STORED:
        if (event->copy->round == nullptr)
            snapshot_on_stored(core, event->copy);
        else
            folds_on_stored(core, event, update);
        break;
    case EVENT_FETCHED:
        pull_on_fetched(core, update, event->fetch);
        break;
    case EVENT_SENT:
        pull_on_sent(core, update, event->pull);
        break;
    case EVENT_VIEW_LOST:
        core->lost_until_ms = event->now_ms + LOST_VIEW_MS;
        pull_end(core, event->pull, true);
        break;
    case EVENT_PEER_LOST: /* core_step() has removed the peer */
        disputes_decide(core, update);
        break;
    case EVENT_GOODBYE:
        event->peer->owes_goodbye = false;
        seats_note_goodbye(event->peer);
        disputes_decide(core, update);
        break;
    case EVENT_FLUSH:
        in_place_flush(core, &event->peer->intake);
        break;
    case EVENT_PEER_ANSWERS:
        event->peer->answered_ms = event->now_ms;
        disputes_decide(core, update);
        break;
    case EVENT_TICK:
        pull_answer_more(core, update);
        break;
    case EVENT_STOP:
        remove_all_requests(core, update);
        disputes_decide(core, update);
        break;
    default:
        if (event->kind == EVENT_PUSH && !core->stopping)
            push_offer(core, event, update);
        else if (event->kind == EVENT_PULL && !core->stopping)
            pull_ask(core, event, update);
        else if (event->kind == EVENT_CLAIM && !core->stopping)
            claim_take(core, event, update);
        else
            answer_request(core, event, update);
    }
}

static void expire_graces(struct core *core, uint64_t now_ms)
{
    struct heap_node *first;
    while ((first = heap_first(&core->graces)) != NULL && first->key <= now_ms) {
        heap_remove(&core->graces, first);
        round_start_closing(core, list_entry(first, struct round, grace), now_ms);
    }
}

static void wake_changed_jobs(struct core *core)
{
    list_each (link, &core->changed_jobs) {
        list_remove(link);
        elastic_job_wake(core, list_entry(link, struct job, changed)->elastic);
    }
}

static uint64_t next_wake(const struct core *core, uint64_t now_ms)
{
    const struct heap *const heaps[] = {&core->pull_deadlines, &core->graces, &core->in_place_waits,
                                        &core->elastic_wakes};
    uint64_t wake = least(interrupted_wake_ms(core), disputes_wake_ms(core));
    if (reclaim_is_due(core) || !list_empty(&core->changed_jobs) ||
        (!list_empty(&core->due_rounds) && has_leftovers(core)))
        return now_ms;
    if (core->gone_at_ms < wake)
        wake = core->gone_at_ms;
    if (core->age_at_ms < wake && core->memory.pool.kept > 0)
        wake = core->age_at_ms;
    for (size_t i = 0; i < sizeof heaps / sizeof *heaps; i++) {
        const struct heap_node *first = heap_first(heaps[i]);
        if (first != NULL && first->key < wake)
            wake = first->key;
    }
    if (!list_empty(&core->waiting_jobs)) /* a stalled export may hold their memory */
        wake = least(wake, now_ms + STALLED_EXPORT_MS);
    if (!list_empty(&core->ready_pulls) && wake > now_ms)
        return now_ms + 1; /* meanwhile, other clients are served */
    bool unfinished = !list_empty(&core->due_rounds) || !list_empty(&core->retired_rounds) ||
                      !list_empty(&core->deleted_parts);
    return unfinished && wake > now_ms + RETRY_MS ? now_ms + RETRY_MS : wake;
}

static void age_pool(struct core *core)
{
    core->age_at_ms = core->now_ms + POOL_AGE_MS;
    pool_age(&core->memory.pool);
}

/* A tick comes when a job is gone, so that core_memory_left() is right on an idle server. */
static void watch_jobs(struct core *core)
{
    core->gone_at_ms = NO_WAKE;
    list_each (link, &core->jobs)
        job_watch(core, list_entry(link, struct job, link));
}

uint64_t core_room_needed(const struct core *core, const struct event *event)
{
    const struct part *part = NULL;
    const struct round *stored = event->kind == EVENT_STORED ? event->copy->round : nullptr;
    const struct batch *batch = event->kind == EVENT_FOLDED ? event->task->batch
                                : stored != nullptr         ? stored->batch
                                                            : nullptr;
    uint64_t bytes = RECORD_OWN_BYTES;
    if (event->kind == EVENT_BODY_COMPLETE && event->peer->intake.push->kind != PUSH_REPEAT) {
        part = event->peer->intake.push->part;
        bytes = record_room_of_push(event->peer->intake.push);
    } else if (batch != NULL && batch->purpose == BATCH_IN_PLACE) { /* pushes without a body */
        part = batch->round->part;
        bytes *= batch->round->in_place->n_waiting;
    } else if (event->kind == EVENT_CREATE_JOB && (part = event->draft->part) != NULL) {
        const struct job *job = core_find_job(core, event->spec->job);
        bytes = record_room_of_part(part);
        if (part->kind == PART_CHECKPOINT)
            bytes += 3 * RECORD_OWN_BYTES + strlen(part->elastic->spec.settings);
        if (part->kind == PART_CHECKPOINT && job != NULL && job->elastic != NULL)
            bytes += checkpoints_record_room(&job->elastic->checkpoints, 0);
    } else if (event->kind == EVENT_CLOSE_ROUND &&
               (part = parts_find(core, event->close->job, event->close->part)) != NULL) {
        bytes = record_room_of_end(part);
    } else if (event->kind == EVENT_DELETE_JOB && event->when_needed &&
               (part = parts_find(core, event->job, event->part)) != NULL) {
        part = record_part_of(core, part->job);
    } else if (event->kind == EVENT_HEALTH_CHECK && core->config.records &&
               health_check_record_room(core, event) > 0) {
        return core->kept_record_bytes + health_check_record_room(core, event);
    } else if (event->kind == EVENT_CLAIM || event->kind == EVENT_SAVE) {
        part = claim_room_needed(core, event, &bytes);
    }
    return part != NULL && is_recorded(core, part) ? core->kept_record_bytes + bytes : 0;
}

static bool store_lacks_space(const struct event *event)
{
    return event->store_is_full
               ? !event->store_is_deleted
               : event->kind == EVENT_BODY_COMPLETE && event->peer->intake.check.not_stored;
}

/* The phases of a step. Each one notes what later ones have to do: rounds that are due, and pushes
 * that wait for staging. */
void core_step(struct core *core, const struct event *event, struct update *update)
{
    list_init(&update->records);
    list_init(&update->actions);
    core->store_is_full = event->store_is_full;
    core->store_is_deleted = event->store_is_deleted;
    core->store_room = event->store_room > 0 ? event->store_room : UINT64_MAX;
    core->store_room_in_doubt = event->store_room_in_doubt;
    core->now_ms = event->now_ms;
    core->steps++;
    if (has_leftovers(core))
        free_leftovers(core);
    if (core->is_just_restored) {
        remove_unstarted_jobs(core);
        snapshots_restore_room(core);
    }
    /* This comes first, because nothing may be answered to a lost peer. */
    if (event->kind == EVENT_PEER_LOST) {
        remove_peer(core, event->peer, event->now_ms);
        initial_forget_peer(core, update, event->peer);
    }
    if (reclaim_is_due(core) || core->memory.wanted > 0)
        reclaim_memory(core, update);
    if (event->kind == EVENT_CREATE_JOB)
        reclaim_old_jobs(core, update);
    pull_expire(core, update, event->now_ms);
    expire_graces(core, event->now_ms);
    in_place_expire(core, event->now_ms);
    if (event->now_ms >= core->lost_until_ms)
        core->lost_bytes = 0;
    interrupted_expire(core, event->now_ms);
    if (event->now_ms >= disputes_wake_ms(core))
        disputes_decide(core, update);
    const bool lacks_space = store_lacks_space(event);
    handle_event(core, event, update);
    if (lacks_space)
        snapshots_make_room(core, update);
    folds_start_due(core, update, event->now_ms);
    wake_changed_jobs(core);
    claims_serve(core, update);
    staging_grant(core, update);
    if (event->now_ms >= core->age_at_ms)
        age_pool(core);
    if (event->now_ms >= core->gone_at_ms)
        watch_jobs(core);
    list_move(&update->records, &core->records);
    update->wake_at_ms = next_wake(core, event->now_ms);
}

bool core_idle(const struct core *core)
{
    return core->stats.folds_running == 0 && core->closing == 0 && list_empty(&core->ready_pulls);
}
