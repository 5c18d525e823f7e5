#include "core/requests/create_job.h"

#include <inttypes.h>

#include "core/elastic/elastic_job.h"
#include "core/requests/delete_job.h"
#include "core/requests/growth.h"
#include "core/requests/initial_weights.h"
#include "core/requests/runs.h"
#include "core/rounds/admission.h"
#include "core/rounds/damage.h"
#include "core/rounds/jobs.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/rounds/pins.h"
#include "core/rounds/recording.h"
#include "core/rounds/snapshots.h"
#include "core/rounds/weights.h"
#include "core/state.h"

void core_draft(const struct part_spec *spec, struct draft *draft)
{
    draft->part = NULL;
    draft->error.code = part_create(spec, &draft->part, &draft->error);
    struct part *part = draft->part;
    if (part == NULL)
        return;
    if (spec->has_elastic_spec) {
        part->elastic = elastic_job_new(part, &spec->elastic_spec);
        part->free_elastic_job = elastic_job_free;
    }
    if ((spec->has_elastic_spec && part->elastic == NULL) || !pin_prepare_closing(part)) {
        draft_free(draft);
        error_set(&draft->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
        return;
    }
    part->slot_bytes = part->model_bytes;
    admission_plan(part);
}

void draft_free(struct draft *draft)
{
    if (draft->part != NULL)
        part_unref(draft->part);
    draft->part = NULL;
}

/* A client that starts a new job may need the memory of those that have ended. */
static void leave_ended_jobs(struct core *core, struct peer *peer)
{
    for (size_t i = LIMIT_USED_JOBS; i-- > 0;)
        if (peer->jobs[i] != NULL && peer->jobs[i]->ended_ms != 0)
            job_leave(core, peer, peer->jobs[i]);
}

static bool has_expendable_job(const struct core *core)
{
    list_each (link, &core->jobs)
        if (job_is_expendable(core, list_entry(link, struct job, link)))
            return true;
    return false;
}

/* job: NULL if the part is the first one */
static enum code check_counts(const struct core *core, const struct job *job, struct reply *reply)
{
    struct error *error = &reply->error;
    if (job == NULL && core->stats.jobs >= LIMIT_JOBS && !has_expendable_job(core)) {
        reply->lack = LACK_OF_JOBS;
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "%d jobs exist already", LIMIT_JOBS);
    }
    if (job != NULL && job->n_parts >= LIMIT_PARTS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "the job has %d parts already",
                         LIMIT_PARTS);
    return CODE_OK;
}

/* A spread job has a share on each server, so each server can tell. job: NULL is allowed. */
static enum code check_share_is_alone(const struct job *job, const struct part *part,
                                      struct error *error)
{
    if (job != NULL &&
        (part_is_share(part) || (part_is_share(job_main_part(job)) && !part->internal)))
        return error_set(error, CODE_ALREADY_EXISTS,
                         "the job exists, and a spread job cannot have parts. Choose a different "
                         "name");
    return CODE_OK;
}

static bool exceeds_one_push(const struct core *core, const struct part *part, uint64_t bytes)
{
    return !part->is_elastic && core->config.max_body_bytes > 0 &&
           bytes > core->config.max_body_bytes;
}

/* No push can divide a node. An elastic job divides its arrays itself. */
static enum code check_node_sizes(const struct core *core, const struct part *part,
                                  struct error *error)
{
    for (const struct node *n = part->tape.nodes; n < part->tape.nodes + part->tape.size; n++)
        if (n->requires_grad && n->rows == 0 && exceeds_one_push(core, part, n->bytes))
            return error_set(error, CODE_TOO_LARGE,
                             "node %td '%.60s' has %" PRIu64 " bytes, and a push at most %" PRIu64
                             ". Divide the tensor, or raise GRADFOLDD_MAX_BODY_BYTES",
                             n - part->tape.nodes, n->name, n->bytes, core->config.max_body_bytes);
    return CODE_OK;
}

/* Takes the part of the event's draft, if there is room for it. */
static enum code create_part(struct core *core, const struct event *event, const struct job *job,
                             struct reply *reply)
{
    struct error *error = &reply->error;
    struct part *part = event->draft->part;
    if (elastic_job_admit_part(job, part, error) != CODE_OK)
        return error->code;
    if (check_share_is_alone(job, part, error) != CODE_OK)
        return error->code;
    if (check_counts(core, job, reply) != CODE_OK)
        return error->code;
    if (check_node_sizes(core, part, error) != CODE_OK)
        return error->code;
    /* Each worker then needs several pushes, which a quorum makes the server hold. */
    const bool must_hold = part_has_quorum(part) && !part->has_tables &&
                           exceeds_one_push(core, part, part->grads_bytes);
    if (must_hold)
        admission_note_holding(part);
    if (admission_check(core, job, part, &part->needs, reply) != CODE_OK)
        return error->code;
    if (damage_admit(event, error) != CODE_OK || snapshots_admit(core, part, error) != CODE_OK ||
        record_check_room(core, part, error) != CODE_OK)
        return error->code;
    const uint64_t first_round = most(part->placement.first_step, event->spec->initial_version);
    if (parts_add(core, event->spec->job, part, core->parts_made + 1, first_round, event->now_ms,
                  error) != CODE_OK)
        return error->code;
    event->draft->part = NULL;
    if (part->kind == PART_CHECKPOINT)
        part->elastic->left_ms = core->now_ms;
    const bool is_replica = part->kind == PART_CHECKPOINT && event->spec->run != 0;
    part->uid = is_replica ? event->spec->run : most(core->config.uid_seed + part->id, 1);
    record_add(core, part, &part->record,
               (struct record){.kind = RECORD_PART,
                               .round = round_open(part)->number,
                               .spec = event->spec,
                               .uid = part->uid,
                               .snapshot_bytes = part->slot_bytes});
    if (must_hold) /* a restart plans the part without this knowledge */
        record_reservation(core, part);
    if (part->kind == PART_GRADIENTS)
        part->job->elastic->placement.has_part = true;
    if (is_replica) {
        part->elastic->is_replica = true;
        elastic_job_record(core, part->elastic);
    }
    if (part->rules.holds_weights)
        initial_begin(core, part, event->peer);
    admission_collect(core, part);
    job_use(core, event->peer, part->job);
    job_watch(core, part->job);
    core->has_too_many_jobs = core->stats.jobs > LIMIT_JOBS;
    reply->part = part;
    reply->created = true;
    return CODE_OK;
}

/* Only a worker that has loaded the state of an imported job gives it its settings. */
static enum code confirm_run(struct core *core, struct elastic_job *elastic,
                             const struct part_spec *spec, struct error *error)
{
    const bool lacks_settings =
        elastic->spec.microbatches == 0 && spec->elastic_spec.microbatches > 0;
    if (spec->run != 0 && spec->run != elastic->part->uid)
        return error_set(error, CODE_CONFLICT, "a different run has this name");
    if (!lacks_settings)
        return elastic_job_compare(&elastic->spec, &spec->elastic_spec, error);
    if (!elastic_job_has_begun(elastic))
        return error_set(error, CODE_CONFLICT, "its import has not ended. Wait for that");
    if (spec->run == 0) /* the worker has not loaded the state yet */
        return CODE_OK;
    return elastic_job_adopt(core, elastic, &spec->elastic_spec, error);
}

/* Handles CreateJob for an existing part. If its unused memory was reclaimed, reserves it again. */
static enum code confirm_part(struct core *core, const struct event *event, struct part *part,
                              struct reply *reply)
{
    if (part->kind == PART_CHECKPOINT && event->spec->has_elastic_spec) {
        if (confirm_run(core, part->elastic, event->spec, &reply->error) != CODE_OK)
            return reply->error.code;
    }
    if (part->kind == PART_GRADIENTS && event->spec->n_chunks > 0 &&
        event->spec->placement.id != part->placement.id)
        return error_set(&reply->error, CODE_NOT_FOUND, "the placement has been replaced");
    if (part_compare(part, event->spec, &reply->error) != CODE_OK ||
        part_grow(core, part, event->spec, reply) != CODE_OK)
        return reply->error.code;
    job_use(core, event->peer, part->job);
    struct reservation reservation = part->reservation;
    if (!part->internal || part->kind == PART_GRADIENT_SHARD)
        reservation = admission_reservation_for_round(part);
    if (admission_grow(core, part, &reservation, reply) != CODE_OK)
        return reply->error.code;
    reply->part = part;
    return CODE_OK;
}

/* A run that has not begun has no data. It yields to one that has, or if its worker is gone. */
static bool yields_name(const struct elastic_job *elastic, const struct event *event)
{
    const struct job *job = elastic->part->job;
    if (elastic_job_has_begun(elastic))
        return false;
    if (event->uid != 0) /* the request is for a job that exists, and must not delete it */
        return false;
    return event->spec->run != 0 || job->n_workers == 0;
}

/* Deletes what the new part of an elastic job replaces. A server keeps the means of one placement,
 * so that a failover needs no extra memory. */
static void make_way(struct core *core, const struct event *event, struct update *update)
{
    const struct part *draft = event->draft->part;
    struct job *job = core_find_job(core, event->spec->job);
    struct error refusal;
    if (draft == NULL || job == NULL || job->elastic == NULL)
        return;
    if (draft->kind == PART_CHECKPOINT && yields_name(job->elastic, event)) {
        remove_part_in_use(core, update, job->elastic->part, "a different run has the name");
        return;
    }
    if (!part_takes_partial_sums(draft))
        return;
    /* A part that is refused, such as one of a different run, must not delete the means. */
    if (elastic_job_admit_part(job, draft, &refusal) != CODE_OK)
        return;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (part_takes_partial_sums(part) && part->placement.id != draft->placement.id)
            remove_part_in_use(core, update, part, "the placement has been replaced");
    }
    event->peer->worker.presence.placement = draft->placement.id;
}

void jobs_create(struct core *core, const struct event *event, struct update *update,
                 struct reply *reply)
{
    const struct part_spec *spec = event->spec;
    const struct part *draft = event->draft->part;
    const bool names_run =
        draft != NULL && (spec->has_elastic_spec || draft->kind == PART_GRADIENT_SHARD);
    if (names_run) {
        if (runs_admit_part(core, spec, &reply->error) != CODE_OK)
            return;
    }
    make_way(core, event, update);
    initial_expire(core, update, parts_find(core, spec->job, spec->name));
    struct job *job = core_find_job(core, spec->job);
    struct part *known = job == NULL ? NULL : job_find_part(job, spec->name);
    if (known != NULL && damage_check(known, &reply->error) == CODE_OK &&
        weights_are_final(core, known))
        weights_refuse_as_final(known, CODE_ALREADY_EXISTS, &reply->error);
    if (reply->error.code != CODE_OK) {
        error_prefix(&reply->error, "cannot create job '%.60s': ", spec->job);
        return;
    }
    if (job == NULL)
        leave_ended_jobs(core, event->peer);
    else if (known == NULL || !known->rules.holds_weights) /* a refused creator is no worker */
        job_use(core, event->peer, job);
    if (event->draft->part == NULL)
        reply->error = event->draft->error;
    else if (reply->uid != 0 && (job == NULL || !job_has_uid(job, reply->uid)))
        error_set(&reply->error, CODE_NOT_FOUND, "the job of this part was deleted");
    else if (known != NULL)
        confirm_part(core, event, known, reply);
    else
        create_part(core, event, job, reply);
    if (reply->part == NULL)
        error_prefix(&reply->error, "cannot create job '%.80s': ", spec->job);
    else
        job_resume(core, reply->part);
}
