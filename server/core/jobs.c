/* The jobs that exist with their parts, and the requests about them. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "core/state.h"

static struct list *job_bucket(const struct core *core, const char *name)
{
    uint64_t h = XXH3_64bits(name, strlen(name));
    return (struct list *)(uintptr_t)&core->job_buckets[h % JOB_BUCKETS];
}

struct job *core_find_job(const struct core *core, const char *name)
{
    struct list *bucket = job_bucket(core, name);
    list_each (link, bucket) {
        struct job *job = list_entry(link, struct job, bucket);
        if (strcmp(job->name, name) == 0)
            return job;
    }
    return NULL;
}

struct part *job_main_part(const struct job *job)
{
    struct part *main = NULL;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (main == NULL || part->internal < main->internal ||
            (part->internal == main->internal && part->number <= main->number))
            main = part;
    }
    return main;
}

struct part *job_find_part(const struct job *job, const char *name)
{
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (strcmp(part->name, name) == 0)
            return part;
    }
    return NULL;
}

struct part *parts_find(const struct core *core, const char *job, const char *name)
{
    const struct job *found = core_find_job(core, job);
    return found == NULL ? NULL : name == NULL ? job_main_part(found) : job_find_part(found, name);
}

/* Why the server has deleted the part. name NULL: any part of the job. NULL: it has not, or has
 * forgotten that. */
static const char *why_lost(const struct core *core, const char *job, const char *name)
{
    for (unsigned i = 1; i <= REMEMBERED_LOSSES; i++) {
        const struct lost_part *lost = &core->losses[(core->n_losses - i) % REMEMBERED_LOSSES];
        if (lost->why != NULL && strcmp(lost->job, job) == 0 &&
            (name == NULL || strcmp(lost->name, name) == 0))
            return lost->why;
    }
    return NULL;
}

void job_forget_losses(struct core *core, const char *job)
{
    for (unsigned i = 0; i < REMEMBERED_LOSSES; i++)
        if (strcmp(core->losses[i].job, job) == 0)
            core->losses[i].why = NULL;
}

static bool job_has_uid(const struct job *job, uint64_t uid)
{
    list_each (link, &job->parts)
        if (list_entry(link, struct part, of_job)->uid == uid)
            return true;
    return false;
}

struct part *parts_need(const struct core *core, const char *job, const char *name,
                        struct reply *reply)
{
    reply->part = parts_find(core, job, name);
    if (reply->part != NULL && reply->uid != 0 && reply->uid != reply->part->uid &&
        !job_has_uid(reply->part->job, reply->uid)) {
        reply->part = NULL;
        error_set(&reply->error, CODE_NOT_FOUND,
                  "cannot find job '%.200s': it was deleted, and another job was created with "
                  "this name. To use the new job, create or describe it first",
                  job);
        return NULL;
    }
    if (reply->part != NULL) {
        reply->unrecorded = reply->part->rules.durability == DURABILITY_MEMORY;
        return reply->part;
    }
    const bool has_job = core_find_job(core, job) != NULL;
    const char *why = why_lost(core, job, has_job ? name : NULL);
    if (why != NULL)
        error_set(&reply->error, CODE_NOT_FOUND, "cannot find job '%.100s': %s", job, why);
    else if (has_job)
        error_set(&reply->error, CODE_NOT_FOUND, "job '%.200s' has no part '%.200s'", job, name);
    else
        error_set(&reply->error, CODE_NOT_FOUND, "there is no job '%.255s'", job);
    return NULL;
}

/* -- Workers -- */

void job_leave(struct core *core, struct peer *peer, struct job *job)
{
    size_t i = 0;
    while (i < LIMIT_USED_JOBS && peer->jobs[i] != job)
        i++;
    if (job == NULL || i == LIMIT_USED_JOBS)
        return;
    for (; i < LIMIT_USED_JOBS; i++)
        peer->jobs[i] = i + 1 < LIMIT_USED_JOBS ? peer->jobs[i + 1] : NULL;
    job->n_workers--;
    job->used_ms = core->now_ms;
    job_watch(core, job);
    job_unref(job);
}

void job_use(struct core *core, struct peer *peer, struct job *job)
{
    if (peer->reads_only)
        return;
    job->used_ms = core->now_ms;
    job->is_shrunk = false;
    if (peer->jobs[0] == job)
        return;
    job->refs++;
    job_leave(core, peer, job);
    job_leave(core, peer, peer->jobs[LIMIT_USED_JOBS - 1]);
    memmove(peer->jobs + 1, peer->jobs, (LIMIT_USED_JOBS - 1) * sizeof *peer->jobs);
    peer->jobs[0] = job;
    job->n_workers++;
}

/* A client that starts a new job may need the memory of those that have ended. */
static void leave_ended_jobs(struct core *core, struct peer *peer)
{
    for (size_t i = LIMIT_USED_JOBS; i-- > 0;)
        if (peer->jobs[i] != NULL && peer->jobs[i]->ended_ms != 0)
            job_leave(core, peer, peer->jobs[i]);
}

void job_watch(struct core *core, const struct job *job)
{
    const uint64_t at_ms = job->used_ms + core->config.job_timeout_ms;
    if (job->n_parts > 0 && (job->n_workers == 0 || job->ended_ms != 0) && at_ms > core->now_ms &&
        at_ms < core->gone_at_ms)
        core->gone_at_ms = at_ms;
}

static void record_end(struct core *core, struct job *job, enum record_kind kind)
{
    const struct part *part = record_part_of(core, job);
    if (part != NULL)
        record_add(core, part, &job->end,
                   (struct record){.kind = kind, .round = round_open(part)->number});
}

/* Without room for the record, the next server treats the job as unfinished. */
void job_end(struct core *core, struct job *job)
{
    if (job->ended_ms == 0 && !core->store_is_full)
        record_end(core, job, RECORD_ENDED);
    job->ended_ms = core->now_ms;
    job_watch(core, job);
}

void job_resume(struct core *core, const struct part *used)
{
    if (used->job->ended_ms == 0 || used->internal)
        return;
    used->job->ended_ms = 0;
    record_end(core, used->job, RECORD_RESUMED);
}

/* -- New parts -- */

static struct job *job_new(const char *name)
{
    struct job *job = calloc(1, sizeof *job);
    if (job == NULL)
        return NULL;
    snprintf(job->name, sizeof job->name, "%s", name);
    list_init(&job->parts);
    list_init(&job->creditor);
    return job;
}

static void add_to_job(struct core *core, struct job *job, struct part *part)
{
    if (list_empty(&job->parts)) {
        list_append(&core->jobs, &job->link);
        list_append(job_bucket(core, job->name), &job->bucket);
        core->stats.jobs++;
        job_forget_losses(core, job->name);
    }
    list_append(&job->parts, &part->of_job);
    part->job = job;
    if (part->training != NULL) {
        job->training = part->training;
        job->training->left_ms = core->now_ms;
    }
    job->refs++;
    job->n_parts++;
}

enum code parts_add(struct core *core, const char *name, struct part *part, uint64_t id,
                    uint64_t round, uint64_t now_ms, struct error *error)
{
    struct job *job = core_find_job(core, name);
    struct job *made = job == NULL ? job_new(name) : NULL;
    if (job == NULL)
        job = made;
    if (job == NULL || round_new(core, part, round, now_ms) == NULL) {
        free(made);
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    }
    core->kept_record_bytes += record_room_kept(part);
    part->id = id;
    if (id > core->parts_made)
        core->parts_made = id;
    part->created_ms = now_ms;
    list_append(&core->parts, &part->link);
    add_to_job(core, job, part);
    memory_reserve(&core->memory, part, &part->needs);
    job->used_ms = now_ms;
    return CODE_OK;
}

void core_draft(const struct part_spec *spec, struct draft *draft)
{
    draft->part = NULL;
    draft->error.code = part_create(spec, &draft->part, &draft->error);
    if (draft->part != NULL)
        admission_plan(draft->part);
}

void draft_free(struct draft *draft)
{
    if (draft->part != NULL)
        part_unref(draft->part);
    draft->part = NULL;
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

/* The means of an elastic job begin with the step of its checkpoint. */
static uint64_t first_round_of(const struct job *job, const struct part *part)
{
    if (part_is_placed(part))
        return part->placement.first_step;
    return part->n_chunks > 0 ? job->training->checkpoints.current.step : 0;
}

/* Takes the part of the event's draft, if there is room for it. */
static enum code create_part(struct core *core, const struct event *event, const struct job *job,
                             struct reply *reply)
{
    struct error *error = &reply->error;
    struct part *part = event->draft->part;
    if (training_admit_part(job, part, error) != CODE_OK ||
        check_counts(core, job, reply) != CODE_OK ||
        admission_check(core, job, part, &part->needs, reply) != CODE_OK ||
        record_check_room(core, part, error) != CODE_OK ||
        parts_add(core, event->spec->job, part, core->parts_made + 1, first_round_of(job, part),
                  event->now_ms, error) != CODE_OK)
        return error->code;
    event->draft->part = NULL;
    part->uid = most(core->config.uid_seed + part->id, 1);
    record_add(core, part, &part->record,
               (struct record){.kind = RECORD_PART,
                               .round = round_open(part)->number,
                               .spec = event->spec,
                               .uid = part->uid});
    if (part->n_chunks > 0 && !part_is_placed(part))
        placement_begin(part->job->training, &part->placement);
    admission_collect(core, part);
    job_use(core, event->peer, part->job);
    job_watch(core, part->job);
    core->has_too_many_jobs = core->stats.jobs > LIMIT_JOBS;
    reply->part = part;
    reply->created = true;
    return CODE_OK;
}

/* A part that has kept only what it uses gets its reservation back. */
static enum code confirm_part(struct core *core, const struct event *event, struct part *part,
                              struct reply *reply)
{
    struct reservation reservation = part->reservation;
    if (part->training != NULL && event->spec->has_training &&
        training_adopt(core, part->training, &event->spec->training, &reply->error) != CODE_OK)
        return reply->error.code;
    if (part_compare(part, event->spec, &reply->error) != CODE_OK)
        return reply->error.code;
    if (!part->internal || part_is_placed(part))
        reservation = admission_reservation_for_round(part);
    if (admission_grow(core, part, &reservation, reply) != CODE_OK)
        return reply->error.code;
    reply->part = part;
    return CODE_OK;
}

void jobs_create(struct core *core, const struct event *event, struct update *update,
                 struct reply *reply)
{
    const struct part_spec *spec = event->spec;
    if (event->draft->part != NULL && (spec->has_training || part_is_placed(event->draft->part)) &&
        tombstones_meet(core, update, spec, &reply->error) != CODE_OK)
        return;
    struct job *job = core_find_job(core, spec->job);
    struct part *known = job == NULL ? NULL : job_find_part(job, spec->name);
    if (job == NULL)
        leave_ended_jobs(core, event->peer);
    else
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

void parts_remove(struct core *core, struct part *part)
{
    struct job *job = part->job;
    list_remove(&part->link);
    list_remove(&part->of_job);
    memory_release(&core->memory, part);
    if (job->training == part->training)
        job->training = NULL;
    training_wake(core, job->training);
    core->kept_record_bytes -= record_room_kept(part);
    if (--job->n_parts > 0)
        return;
    list_remove(&job->link);
    list_remove(&job->bucket);
    list_remove(&job->creditor);
    core->stats.jobs--;
}

struct round *jobs_close_round(struct core *core, const struct event *event, struct reply *reply)
{
    const struct close_offer *ask = event->close;
    struct error *error = &reply->error;
    struct part *part = parts_need(core, ask->job, ask->part, reply);
    if (part == NULL)
        return NULL;
    if (!ask->has_round) {
        error_set(error, CODE_INVALID_ARGUMENT, "cannot close a round without its number");
        return NULL;
    }
    if (part->elastic) {
        error_set(error, CODE_INVALID_ARGUMENT,
                  "cannot close a round of an elastic job: that would change its result. "
                  "`gradfoldctl status` shows which micro-batches are missing, and why");
        return NULL;
    }
    struct round *round = round_need(part, ask->round, "close", error);
    if (round != round_open(part))
        return round;
    job_use(core, event->peer, part->job);
    if (record_check_room(core, part, error) != CODE_OK ||
        admission_continue(core, part, reply) != CODE_OK) {
        error_prefix(error, "cannot close round %" PRIu64 ": ", round->number);
        return NULL;
    }
    if (!round_start_closing(core, round, event->now_ms)) {
        error_set(error, CODE_RESOURCE_EXHAUSTED,
                  "cannot close round %" PRIu64 ": memory is exhausted", round->number);
        return NULL;
    }
    return round;
}
