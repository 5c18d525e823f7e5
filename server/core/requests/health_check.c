#include "core/requests/health_check.h"

#include "core/elastic/elastic_job.h"
#include "core/elastic/tombstones.h"
#include "core/requests/delete_job.h"
#include "core/requests/workers.h"
#include "core/rounds/part.h"
#include "core/state.h"

static void remove_run(struct core *core, struct update *update, struct job *job, uint64_t run)
{
    const bool is_coordinator = job->training != NULL && job->training->part->uid == run;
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
        return error_set(error, CODE_INVALID_ARGUMENT, "a request names at most %d deleted runs",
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

enum code tombstones_meet(struct core *core, struct update *update, const struct part_spec *spec,
                          struct error *error)
{
    if (tombstones_learn(core, update, spec->job, spec->tombstones, spec->n_tombstones, error) !=
        CODE_OK)
        return error->code;
    if (tombstones_have(core, spec->job, spec->has_training ? spec->run : spec->placement.run))
        return error_set(error, CODE_NOT_FOUND, "job '%.200s' was deleted", spec->job);
    return CODE_OK;
}

/* Means that are further than the visitor's checkpoint may belong to a home that it does not reach.
 * And workers that reach only this server must keep its own means, however far behind they are. */
static bool is_stale(const struct part *part, const struct visit *visit)
{
    const uint64_t id = part->placement.id;
    if (id == 0 || id == visit->placement)
        return false;
    if (part->kind != PART_GRADIENT_SHARD && part->job->training != NULL &&
        part->job->training->n_workers > 0)
        return false;
    return id == visit->replaced || round_open(part)->number < visit->behind;
}

void placement_visit(struct core *core, const struct event *event, struct update *update,
                     struct reply *reply)
{
    const struct visit *visit = event->visit;
    reply->is_visit = reply->without_values = reply->unrecorded = true;
    reply->visited_placement = visit->placement;
    if (tombstones_learn(core, update, event->job, visit->tombstones, visit->n_tombstones,
                         &reply->error) != CODE_OK)
        return;
    struct job *job = core_find_job(core, event->job);
    if (job == NULL || tombstones_have(core, event->job, visit->run))
        return;
    struct training *training = job->training;
    if (training != NULL && event->peer->worker.training == training && !visit->is_coordinator)
        claims_dismiss(core, update, &event->peer->worker);
    if (training != NULL && training->n_workers == 0 &&
        training->checkpoints.current.step < visit->behind)
        training->is_outdated = true;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (is_stale(part, visit))
            remove_part_in_use(core, update, part, "the job has gone on with other servers");
    }
}
