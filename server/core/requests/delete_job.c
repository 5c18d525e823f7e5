/* Cancels pending requests when a part is deleted, a connection closes, or the server stops. */
#include "core/requests/delete_job.h"

#include <inttypes.h>

#include "core/elastic/checkpoint.h"
#include "core/elastic/elastic_job.h"
#include "core/elastic/tombstones.h"
#include "core/requests/exports.h"
#include "core/requests/intake.h"
#include "core/requests/interrupted.h"
#include "core/requests/pull.h"
#include "core/requests/reused_names.h"
#include "core/requests/workers.h"
#include "core/rounds/batch.h"
#include "core/rounds/jobs.h"
#include "core/rounds/part.h"
#include "core/rounds/recording.h"
#include "core/rounds/results.h"
#include "core/rounds/round.h"
#include "core/rounds/seats.h"
#include "core/rounds/weights.h"
#include "core/state.h"

void part_refuse_waiting(struct core *core, struct update *update, struct part *part,
                         enum code code, const char *why)
{
    list_each (link, &part->intakes) {
        struct intake *intake = list_entry(link, struct intake, link);
        intake_refuse(core, update, list_entry(intake, struct peer, intake), code, why);
    }
    list_each (link, &part->rounds)
        pull_refuse_all(core, update, list_entry(link, struct round, link), code, why);
    if (part->kind == PART_CHECKPOINT)
        claims_refuse(core, update, part->elastic, code, why);
}

/* A round that closes and a request that deletes its part can meet in one step. The record of the
 * round is in the memory of the round. */
static void drop_records(struct core *core, const struct part *part)
{
    list_each (link, &core->records)
        if (list_entry(link, struct record, link)->part == part->id)
            list_remove(link);
}

/* A round that is being folded or stored is freed when that has ended. */
void remove_part(struct core *core, struct part *part)
{
    if (part->kind == PART_CHECKPOINT)
        elastic_job_end(core, part->elastic);
    parts_remove(core, part);
    part->deleted = true;
    seats_forget_part(part);
    drop_records(core, part);
    list_each (link, &part->rounds) {
        struct round *round = list_entry(link, struct round, link);
        heap_remove(&core->graces, &round->grace);
        if (round->batch == NULL && !round->storing)
            round_free(core, round);
    }
    export_end(core, part);
    results_retire(core, part->weights);
    part->weights = NULL;
    part->loader = NULL;
    results_free_spare(core, part);
    interrupted_end_all(core, part);
    list_append(&core->deleted_parts, &part->link);
    record_add(core, part, &part->record, (struct record){.kind = RECORD_GONE});
}

void remove_part_in_use(struct core *core, struct update *update, struct part *part,
                        const char *why)
{
    part_refuse_waiting(core, update, part, CODE_NOT_FOUND, why);
    remove_part(core, part);
}

void remove_part_if_spoiled(struct core *core, struct update *update, const struct batch *batch)
{
    struct part *part = batch->round->part;
    if (!atomic_load(&batch->is_spoiled) || part->deleted)
        return;
    part->taken_for =
        "a partial sum in shared memory has changed after it was accepted. The workers "
        "repeat the step. If this recurs, a program or the machine damages memory";
    remove_part_in_use(core, update, part, part->taken_for);
    part->taken = (struct action){.kind = ACTION_PART_TAKEN, .part = part};
    list_append(&update->actions, &part->taken.link);
}

/* The runs of gradient shards end only when a user deletes the job: a worker that abandons its new
 * job must not delete a trained model. The job's own run comes last, so that nothing evicts it. */
static void note_deleted_runs(struct core *core, const struct event *event,
                              const struct part *named)
{
    const struct job *job = named->job;
    const struct name_scope scope = event->peer->scope;
    list_each (link, &job->parts) {
        const struct part *part = list_entry(link, struct part, of_job);
        if (part->kind == PART_GRADIENT_SHARD && event->part == NULL && !event->abandons)
            tombstones_note(core, scope, job->name, part->placement.run, TOMBSTONE_DELETED);
    }
    if (job->elastic != NULL && (event->part == NULL || named == job->elastic->part))
        tombstones_note(core, scope, job->name, job->elastic->part->uid, TOMBSTONE_DELETED);
}

/* One worker's failure does not end the job of others, and does not delete a trained model. */
static bool may_abandon(const struct elastic_job *elastic)
{
    if (elastic->n_workers > 0 || elastic_job_is_finished(elastic))
        return false;
    return elastic->checkpoints.current.step <= LIMIT_ABANDONED_STEPS &&
           most(elastic_job_steps_done(elastic), elastic->saved_step) <= LIMIT_ABANDONED_STEPS;
}

/* True for a part that the peer is loading, and for a share that is loading or never had a push. */
static bool creator_may_abandon(const struct part *part, const struct peer *peer)
{
    if (!part_is_share(part))
        return part->loader == peer;
    /* The client that loads this share may be dead, although it still seems connected here. */
    if (part->loader != NULL)
        return true;
    const struct round *open = round_open(part);
    return !part->is_damaged && open->number == part->rules.holds_weights && open->pushes == 0;
}

/* The other shares would be useless, and would keep their memory and the job's name. */
static enum code check_reaches_all_shares(const struct part *part, const struct event *event,
                                          struct error *error)
{
    if (part->spread.servers <= most(event->n_servers, 1))
        return CODE_OK;
    if (event->part != NULL)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "job '%.200s' is spread, and has no parts. Delete the job by its name",
                         event->job);
    if (event->n_servers == 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "job '%.200s' is spread. Use a client newer than 0.18.0", event->job);
    return error_set(error, CODE_INVALID_ARGUMENT,
                     "job '%.200s' is spread over %" PRIu32 " servers, and this list has %" PRIu32
                     ". List all its servers, even those that are down",
                     event->job, part->spread.servers, event->n_servers);
}

void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply)
{
    struct part *named = parts_need(core, event->job, event->part, reply);
    if (named == NULL)
        return;
    if (event->abandons && creator_may_abandon(named, event->peer)) {
        remove_part_in_use(core, update, named, "its creation has failed");
        return;
    }
    if (event->abandons && event->peer->lacks_workers) {
        error_set(&reply->error, CODE_PERMISSION_DENIED,
                  "cannot abandon job '%.200s': that needs a token for all workers", event->job);
        return;
    }
    if (!event->abandons && check_reaches_all_shares(named, event, &reply->error) != CODE_OK)
        return;
    if (named->rules.holds_weights && event->peer->is_no_admin && !event->when_needed) {
        error_set(&reply->error, CODE_PERMISSION_DENIED,
                  "cannot delete weights of job '%.200s': that needs an admin's token", event->job);
        return;
    }
    const struct elastic_job *elastic = named->job->elastic;
    /* The worker leaves even if it is refused, so that the last of several failing workers is
     * alone. Otherwise each of them would keep the others from abandoning the job. */
    if (event->abandons && elastic != NULL && event->peer->worker.elastic == elastic)
        worker_dismiss(core, update, &event->peer->worker);
    if (event->abandons && (elastic == NULL || !may_abandon(elastic))) {
        error_set(&reply->error, CODE_CONFLICT,
                  "cannot abandon job '%.200s': it is not an elastic job in its first steps, "
                  "or it has other workers",
                  event->job);
        return;
    }
    /* The main part of an elastic job is only in memory, but its deletion must be durable. */
    reply->unrecorded &= event->part != NULL || record_part_of(core, named->job) == NULL;
    if (event->when_needed) {
        job_leave(core, event->peer, named->job);
        job_end(core, named->job);
        return;
    }
    if (event->part == NULL)
        job_forget_losses(core, named->job->name);
    note_deleted_runs(core, event, named);
    list_each (link, &named->job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (event->part == NULL || part == named)
            remove_part_in_use(core, update, part, "the job was deleted");
    }
}

/* The state may be a backup, after which a worker has begun this run. A second first checkpoint
 * would give the run two models. So the workers must create the job again, with a new run. */
void remove_unstarted_jobs(struct core *core)
{
    core->is_just_restored = false;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (weights_are_loading(part) && !part->is_damaged) /* its creator will send them again */
            remove_part(core, part);
    }
    list_each (link, &core->jobs) {
        const struct elastic_job *elastic = list_entry(link, struct job, link)->elastic;
        if (elastic != NULL && !elastic_job_has_begun(elastic))
            remove_part(core, elastic->part);
    }
}

void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms)
{
    dispute_forget(peer);
    interrupted_keep(core, peer, now_ms);
    while (peer->jobs[0] != NULL)
        job_leave(core, peer, peer->jobs[0]);
    worker_disconnect(core, &peer->worker);
    members_forget(peer);
    blob_pin_end(core, &peer->blob_pin);
    pull_forget_peer(core, peer);
    exports_forget_peer(core, peer);
    seats_forget_peer(peer);
}

void remove_all_requests(struct core *core, struct update *update)
{
    core->stopping = true;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        part_refuse_waiting(core, update, part, CODE_UNAVAILABLE, "the server is stopping");
        results_free_spare(core, part);
    }
}
