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
        if (main == NULL || part->helper < main->helper ||
            (part->helper == main->helper && part->number <= main->number))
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

struct part *parts_need(const struct core *core, const char *job, const char *name,
                        struct reply *reply)
{
    reply->part = parts_find(core, job, name);
    if (reply->part != NULL)
        reply->unrecorded = reply->part->rules.durability == DURABILITY_MEMORY;
    else if (core_find_job(core, job) == NULL)
        error_set(&reply->error, CODE_NOT_FOUND, "there is no job '%.255s'", job);
    else
        error_set(&reply->error, CODE_NOT_FOUND, "job '%.200s' has no part '%.200s'", job, name);
    return reply->part;
}

/* Memory for the sums of all rounds that the part may have at the same time. Most helpers have only
 * one round. */
static uint64_t needed_results(const struct part *part, uint64_t round)
{
    uint64_t results = part->rules.retain_rounds + 1; /* and the next round that closes */
    if (part->helper && round + 1 < results)
        results = round + 1;
    const uint64_t rests = part->rests_bytes == 0 ? 0 : 2 * pool_cost(part->rests_bytes);
    return results * pool_cost(part->grads_bytes) + rests;
}

/* The job of the part that has reserved most for sums. NULL: no part has reserved any. */
static const struct job *largest_job(const struct core *core)
{
    const struct part *largest = NULL;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        if (part->result_bytes > (largest == NULL ? 0 : largest->result_bytes))
            largest = part;
    }
    return largest == NULL ? NULL : largest->job;
}

static enum code check_results(struct core *core, const struct scope *scope,
                               const struct part *part, uint64_t need, struct reply *reply)
{
    const uint64_t left = memory_for_sums(core, part);
    if (need <= left)
        return share_check(core, scope, part, RESOURCE_SUMS, need, &reply->error);
    reply->largest = largest_job(core);
    return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED,
                     "the sums of the job's rounds need %" PRIu64 " bytes more, and %" PRIu64
                     " are left (--memory)",
                     need, left);
}

static uint64_t more_results(const struct round *round)
{
    const struct part *part = round->part;
    uint64_t need = needed_results(part, round->number);
    return need > part->result_bytes ? need - part->result_bytes : 0;
}

static void reserve_results(struct core *core, struct part *part, uint64_t more)
{
    core->reserved_result_bytes += more;
    part->result_bytes += more;
    if (more > 0)
        part->has_fitted = false;
}

enum code parts_reserve_results(struct core *core, const struct scope *scope, struct push *push,
                                struct reply *reply)
{
    struct part *part = push->part;
    const uint64_t more = more_results(round_open(part));
    if (more > 0 && check_results(core, scope, part, more, reply) != CODE_OK)
        return reply->error.code;
    push->lacks_results = more > 0 && share_check(core, scope, part, RESOURCE_STAGING, more,
                                                  &reply->error) != CODE_OK;
    if (!push->lacks_results)
        reserve_results(core, part, more);
    return reply->error.code;
}

void parts_restore_results(struct core *core, const struct round *round)
{
    reserve_results(core, round->part, more_results(round));
    if (core->results.max < core->reserved_result_bytes)
        core->results.max = core->reserved_result_bytes;
}

static struct job *job_new(const char *name)
{
    struct job *job = calloc(1, sizeof *job);
    if (job == NULL)
        return NULL;
    snprintf(job->name, sizeof job->name, "%s", name);
    list_init(&job->parts);
    return job;
}

static void add_to_job(struct core *core, struct job *job, struct part *part)
{
    if (list_empty(&job->parts)) {
        list_append(&core->jobs, &job->link);
        list_append(job_bucket(core, job->name), &job->bucket);
        core->stats.jobs++;
    }
    list_append(&job->parts, &part->of_job);
    part->job = job;
    job->refs++;
    job->n_parts++;
}

enum code parts_add(struct core *core, const char *name, struct part *part, uint64_t id,
                    uint64_t round, uint64_t now_ms, struct error *error)
{
    struct job *job = core_find_job(core, name);
    enum code code = part_reserve(part, rounds_overhead(part), &core->overhead, error);
    if (code != CODE_OK)
        return code;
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
    return CODE_OK;
}

void core_draft(const struct core *core, const struct part_spec *spec, struct draft *draft)
{
    draft->part = NULL;
    draft->error.code =
        part_create(spec, core->config.result_bytes / 2, &draft->part, &draft->error);
}

void draft_free(struct draft *draft)
{
    if (draft->part != NULL)
        part_unref(draft->part);
    draft->part = NULL;
}

static void forget_stored(struct core *core, const struct part *part)
{
    for (int r = 0; r < STORED_COUNT; r++)
        core->stored_peak[r] -= part->stored_peak[r];
}

/* Adds the part that the event asks for, if there is room for it. */
static enum code admit_part(struct core *core, const struct event *event, struct part *part,
                            bool is_first, struct reply *reply)
{
    const struct scope *scope = &event->peer->scope;
    const uint64_t lists = part->tape_bytes + rounds_overhead(part);
    struct error *error = &reply->error;
    if (check_results(core, scope, part, needed_results(part, 0), reply) != CODE_OK ||
        (is_first && share_check(core, scope, part, RESOURCE_JOBS, 1, error) != CODE_OK) ||
        share_check(core, scope, part, RESOURCE_LISTS, lists, error) != CODE_OK ||
        record_check_room(core, part, error) != CODE_OK ||
        record_charge_part(core, scope, part, error) != CODE_OK ||
        parts_add(core, event->spec->job, part, core->parts_made + 1, 0, event->now_ms, error) !=
            CODE_OK)
        forget_stored(core, part);
    return error->code;
}

/* Returns a new part, or the one that exists with the same spec. NULL: see the error. */
static struct part *find_or_create(struct core *core, const struct event *event,
                                   struct reply *reply)
{
    struct error *error = &reply->error;
    const struct part_spec *spec = event->spec;
    struct draft *draft = event->draft;
    struct job *job = core_find_job(core, spec->job);
    if (job != NULL && share_resume(core, &event->peer->scope, job, spec->helper, error) != CODE_OK)
        return NULL;
    struct part *known = job == NULL ? NULL : job_find_part(job, spec->name);
    if (known != NULL && part_compare(known, spec, error) == CODE_OK)
        return known;
    if (job == NULL ? core->stats.jobs >= LIMIT_JOBS && memory_ended_job(core, UINT64_MAX) == NULL
                    : known == NULL && job->n_parts >= LIMIT_PARTS) {
        error_set(error, CODE_RESOURCE_EXHAUSTED,
                  job == NULL ? "%d jobs exist already; delete one"
                              : "the job has %d parts already",
                  job == NULL ? LIMIT_JOBS : LIMIT_PARTS);
        return NULL;
    }
    if (draft->part == NULL)
        *error = draft->error;
    if (draft->part == NULL || known != NULL)
        return NULL;
    struct part *part = draft->part;
    draft->part = NULL;
    if (admit_part(core, event, part, job == NULL, reply) != CODE_OK) {
        part_unref(part);
        return NULL;
    }
    record_add(core, part, &part->record, (struct record){.kind = RECORD_PART, .spec = spec});
    reply->created = true;
    return part;
}

void jobs_create(struct core *core, const struct event *event, struct reply *reply)
{
    reply->part = find_or_create(core, event, reply);
    if (reply->part == NULL)
        error_prefix(&reply->error, "cannot create job '%.80s': ", event->spec->job);
}

void parts_remove(struct core *core, struct part *part)
{
    struct job *job = part->job;
    list_remove(&part->link);
    list_remove(&part->of_job);
    core->reserved_result_bytes -= part->result_bytes;
    core->kept_record_bytes -= record_room_kept(part);
    forget_stored(core, part);
    if (--job->n_parts > 0)
        return;
    list_remove(&job->link);
    list_remove(&job->bucket);
    core->guaranteed_bytes -= job->guaranteed_bytes;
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
    struct round *round = round_need(part, ask->round, "close", error);
    if (round != round_open(part))
        return round;
    if (record_check_room(core, part, error) != CODE_OK) {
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
