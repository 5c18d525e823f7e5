#include "core/requests/health_check.h"

#include "core/elastic/elastic_job.h"
#include "core/elastic/tombstones.h"
#include "core/requests/delete_job.h"
#include "core/requests/workers.h"
#include "core/rounds/part.h"
#include "core/state.h"

static void remove_run(struct core *core, struct update *update, struct job *job, uint64_t run)
{
    const bool is_coordinator = job->elastic != NULL && job->elastic->part->uid == run;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (part->kind == PART_GRADIENT_SHARD ? part->placement.run == run : is_coordinator)
            remove_part_in_use(core, update, part, "the job was deleted");
    }
}

/* Records the tombstones, which are listed newest first, and deletes the parts of their runs. */
static enum code tombstones_learn(struct core *core, struct update *update, const char *job,
                                  const uint64_t *runs, size_t n, struct error *error)
{
    if (n > LIMIT_NAMED_RUNS)
        return error_set(error, CODE_INVALID_ARGUMENT, "a request names at most %d tombstones",
                         LIMIT_NAMED_RUNS);
    for (size_t i = n; i-- > 0;) {
        struct job *found = core_find_job(core, job);
        if (!core->store_is_full)
            tombstones_note(core, job, runs[i]);
        if (found != NULL)
            remove_run(core, update, found, runs[i]);
    }
    return CODE_OK;
}

enum code tombstones_apply(struct core *core, struct update *update, const struct part_spec *spec,
                           struct error *error)
{
    if (tombstones_learn(core, update, spec->job, spec->tombstones, spec->n_tombstones, error) !=
        CODE_OK)
        return error->code;
    if (tombstones_have(core, spec->job, spec->has_elastic_spec ? spec->run : spec->placement.run))
        return error_set(error, CODE_NOT_FOUND, "job '%.200s' was deleted", spec->job);
    return CODE_OK;
}

/* Gradients that are more recent than the worker's checkpoint may belong to a coordinator behind a
 * network partition. And a coordinator keeps its own gradients while it has workers, however old
 * the gradients are. */
static bool is_stale(const struct part *part, const struct health_check *health_check)
{
    const uint64_t id = part->placement.id;
    if (id == 0 || id == health_check->placement)
        return false;
    if (part->kind != PART_GRADIENT_SHARD && part->job->elastic != NULL &&
        part->job->elastic->n_workers > 0)
        return false;
    return id == health_check->replaced || round_open(part)->number < health_check->behind;
}

void health_check_answer(struct core *core, const struct event *event, struct update *update,
                         struct reply *reply)
{
    const struct health_check *health_check = event->health_check;
    reply->is_health_check = reply->without_values = reply->unrecorded = true;
    reply->checked_placement = health_check->placement;
    if (tombstones_learn(core, update, event->job, health_check->tombstones,
                         health_check->n_tombstones, &reply->error) != CODE_OK)
        return;
    struct job *job = core_find_job(core, event->job);
    if (job == NULL || tombstones_have(core, event->job, health_check->run))
        return;
    struct elastic_job *elastic = job->elastic;
    if (elastic != NULL && event->peer->worker.elastic == elastic && !health_check->is_coordinator)
        worker_dismiss(core, update, &event->peer->worker);
    if (elastic != NULL && elastic->n_workers == 0 &&
        elastic->checkpoints.current.step < health_check->behind)
        elastic->is_outdated = true;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (is_stale(part, health_check))
            remove_part_in_use(core, update, part, "the job has moved to other servers");
    }
}
