#include "core/requests/runs.h"

#include <inttypes.h>
#include <stdio.h>

#include "core/elastic/elastic_job.h"
#include "core/elastic/presence.h"
#include "core/elastic/tombstones.h"
#include "core/requests/delete_job.h"
#include "core/requests/workers.h"
#include "core/rounds/jobs.h"
#include "core/state.h"

static const char *const why_ended[] = {
    [TOMBSTONE_DELETED] = "the job was deleted",
    [TOMBSTONE_SUPERSEDED] = "the run was superseded by a different run of the job",
};

/* Finds an unused name: NAME.RUN, or else NAME.RUN.2 and so on. A long NAME is truncated. */
static void name_superseded_job(const struct core *core, const char *job, uint64_t run,
                                char name[static LIMIT_NAME + 1])
{
    char suffix[32];
    int n = snprintf(suffix, sizeof suffix, ".%016" PRIx64, run);
    for (unsigned next = 2;; next++) {
        must(snprintf(name, LIMIT_NAME + 1, "%.*s%s", LIMIT_NAME - n, job, suffix) <= LIMIT_NAME);
        if (core_find_job(core, name) == NULL)
            return;
        n = snprintf(suffix, sizeof suffix, ".%016" PRIx64 ".%u", run, next);
    }
}

/* Frees the name of the job, and keeps only its checkpoint part. */
static void set_checkpoint_aside(struct core *core, struct update *update, struct job *job)
{
    const char *why = why_ended[TOMBSTONE_SUPERSEDED];
    struct elastic_job *elastic = job->elastic;
    char name[LIMIT_NAME + 1];
    part_refuse_waiting(core, update, elastic->part, CODE_NOT_FOUND, why);
    while (elastic->n_workers > 0)
        worker_leave(core, worker_at(elastic, elastic->n_workers - 1));
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (part != elastic->part)
            remove_part_in_use(core, update, part, why);
    }
    presence_end_all(elastic);
    elastic->placement.id = 0;
    name_superseded_job(core, job->name, elastic->part->uid, name);
    job_rename(core, elastic->part, name);
}

static void end_run(struct core *core, struct update *update, struct job *job, uint64_t run,
                    enum tombstone_kind kind)
{
    const bool has_name = job->elastic != NULL && job->elastic->part->uid == run;
    /* No user has asked to delete a superseded run, so its model stays. */
    if (has_name && kind == TOMBSTONE_SUPERSEDED &&
        job->elastic->checkpoints.current.blobs != NULL) {
        set_checkpoint_aside(core, update, job);
        return;
    }
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (part->kind == PART_GRADIENT_SHARD ? part->placement.run == run : has_name)
            remove_part_in_use(core, update, part, why_ended[kind]);
    }
}

/* `runs` has the newest first. Old tombstones, which this server may have dropped already, must not
 * evict newer ones. They are those behind a known one, and all of a worker whose run has ended. */
static void learn_runs(struct core *core, struct update *update, const struct event *event,
                       const uint64_t *runs, size_t n, enum tombstone_kind kind)
{
    size_t n_recent = 0;
    if (!tombstones_have(core, event->job, event->health_check->run))
        while (n_recent < n && !tombstones_have(core, event->job, runs[n_recent]))
            n_recent++;
    for (size_t i = n; i-- > 0;) {
        struct job *job = core_find_job(core, event->job);
        if (!core->store_is_full &&
            (i < n_recent || tombstones_count(core, event->job) < LIMIT_NAMED_RUNS))
            tombstones_note(core, event->peer->scope, event->job, runs[i], kind);
        if (job != NULL)
            end_run(core, update, job, runs[i], kind);
    }
}

enum code runs_learn_tombstones(struct core *core, struct update *update, const struct event *event,
                                struct error *error)
{
    const struct health_check *check = event->health_check;
    const size_t n = check->n_tombstones + check->n_superseded;
    if (n == 0)
        return CODE_OK;
    if (n > LIMIT_NAMED_RUNS)
        return error_set(error, CODE_INVALID_ARGUMENT, "a request names at most %d tombstones",
                         LIMIT_NAMED_RUNS);
    if (!job_name_is_valid(event->job))
        return error_set(error, CODE_INVALID_ARGUMENT, "a tombstone needs a valid job name");
    if (!core->store_is_full)
        learn_runs(core, update, event, check->superseded, check->n_superseded,
                   TOMBSTONE_SUPERSEDED);
    learn_runs(core, update, event, check->tombstones, check->n_tombstones, TOMBSTONE_DELETED);
    return CODE_OK;
}

uint64_t runs_record_room(const struct health_check *check)
{
    const size_t n = least(check->n_tombstones + check->n_superseded, LIMIT_NAMED_RUNS);
    return (n + (check->n_superseded > 0)) * (RECORD_OWN_BYTES + LIMIT_NAME);
}

enum code runs_admit_part(const struct core *core, const struct part_spec *spec,
                          struct error *error)
{
    const uint64_t run = spec->has_elastic_spec ? spec->run : spec->placement.run;
    uint64_t superseded[LIMIT_NAMED_RUNS];
    for (size_t i = tombstones_of(core, spec->job, TOMBSTONE_SUPERSEDED, superseded); i-- > 0;)
        if (superseded[i] == run)
            return error_set(error, CODE_NOT_FOUND, "job '%.200s': %s", spec->job,
                             why_ended[TOMBSTONE_SUPERSEDED]);
    if (tombstones_have(core, spec->job, run))
        return error_set(error, CODE_NOT_FOUND, "job '%.200s' was deleted", spec->job);
    return CODE_OK;
}
