#include "core/rounds/jobs.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "core/rounds/id_tables.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/rounds/recording.h"
#include "core/rounds/round.h"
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

/* No other internal part, such as a receipt, hides the checkpoints of an elastic job. */
static int obscurity(const struct part *part)
{
    return !part->internal ? 0 : part->is_elastic ? 1 : 2;
}

struct part *job_main_part(const struct job *job)
{
    struct part *main = NULL;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (main == NULL || obscurity(part) < obscurity(main) ||
            (obscurity(part) == obscurity(main) && part->number <= main->number))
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

bool job_has_uid(const struct job *job, uint64_t uid)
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

void job_rename(struct core *core, const struct part *only_part, const char *name)
{
    struct job *job = only_part->job;
    must(job->n_parts == 1 && core_find_job(core, name) == NULL);
    snprintf(job->name, sizeof job->name, "%s", name);
    list_remove(&job->bucket);
    list_append(job_bucket(core, job->name), &job->bucket);
    record_add(core, only_part, &job->renamed,
               (struct record){.kind = RECORD_RENAMED, .new_name = job->name});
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

void job_read_weights(struct core *core, const struct peer *peer, struct job *job)
{
    if (peer->reads_only || job->ended_ms != 0)
        return;
    job->used_ms = core->now_ms;
    job->is_shrunk = false;
    job_watch(core, job);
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
    memcpy(job->first_name, job->name, sizeof job->name);
    list_init(&job->parts);
    list_init(&job->waiting_for_memory);
    list_init(&job->changed);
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
    if (part->kind == PART_CHECKPOINT)
        job->elastic = part->elastic;
    job->holds_weights |= part->rules.holds_weights;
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
    for (uint32_t i = 0; i < part->n_id_tables; i++)
        part->id_tables[i].index.key = core->config.hash_seed;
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

void parts_remove(struct core *core, struct part *part)
{
    struct job *job = part->job;
    list_remove(&part->link);
    list_remove(&part->of_job);
    memory_release(&core->memory, part);
    if (job->elastic == part->elastic)
        job->elastic = NULL;
    job_mark_changed(core, job);
    core->kept_record_bytes -= record_room_kept(part);
    if (--job->n_parts > 0)
        return;
    list_remove(&job->link);
    list_remove(&job->bucket);
    list_remove(&job->waiting_for_memory);
    list_remove(&job->changed);
    core->stats.jobs--;
}
