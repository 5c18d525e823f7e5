#include "core/requests/health_check.h"

#include "core/elastic/elastic_job.h"
#include "core/elastic/tombstones.h"
#include "core/requests/delete_job.h"
#include "core/requests/runs.h"
#include "core/requests/workers.h"
#include "core/rounds/part.h"
#include "core/state.h"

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
    if (runs_learn_tombstones(core, update, event, &reply->error) != CODE_OK)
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
