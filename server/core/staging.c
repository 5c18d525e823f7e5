/* Memory for the bodies of pushes. An eighth is only for jobs that have little there. Parts take
 * turns, so that many pushes of one part cannot delay another part. Pushes of one part are granted
 * in the order of their offers. While the first push of the queue does not fit, only jobs that have
 * little there go on.
 *
 * Each job has a guarantee: the most staging that it has used. All guarantees together are at most
 * an eighth of the memory. A push within the guarantee fits even if other jobs have taken all
 * memory, so the memory for tensors can be exceeded by that eighth.
 *
 * If the first waiting push does not fit, interrupted pushes are dropped, and then jobs that have
 * ended. Then staged pushes are folded early, and then expendable parts are deleted. If nothing can
 * free staging, the push is refused: it would wait for ever. */
#include "core/interrupted.h"
#include "core/state.h"

/* A repeated push is only compared. An empty one may be the final push that lets others go on. So
 * both overtake all pushes that wait. */
static bool needs_no_staging(const struct push *push)
{
    return push->repeats || (push->body_bytes == 0 && push->n_terms == 0);
}

void staging_wait(struct core *core, struct intake *intake)
{
    struct part *part = intake->push->part;
    bool first = needs_no_staging(intake->push);
    list_append(first ? part->waiting.next : &part->waiting, &intake->wait);
    if (first)
        list_remove(&part->turn);
    if (list_empty(&part->turn))
        list_append(first ? core->staging_queue.next : &core->staging_queue, &part->turn);
}

/* modest: only if the job has little in the staging. */
static bool push_fits(const struct core *core, const struct push *push, bool modest)
{
    const uint64_t cost = push_cost(push);
    const uint64_t staged = push->part->job->staged_bytes;
    uint64_t used = pool_used(core->staging);
    uint64_t max = memory_for_pushes(core);
    const bool guaranteed =
        push->part->has_fitted && staged + cost <= push->part->job->guaranteed_bytes;
    if (guaranteed || max > pool_max(core->staging))
        max = pool_max(core->staging);
    const bool little = staged == 0 || staged + cost <= KEPT_FOR_OTHERS(max);
    if (!little)
        max -= KEPT_FOR_OTHERS(max);
    return needs_no_staging(push) || ((little || !modest) && used <= max && cost <= max - used);
}

/* A job gets at most as much as it leaves for the guarantees of others. */
static void raise_guarantee(struct core *core, struct job *job)
{
    const uint64_t others = core->guaranteed_bytes - job->guaranteed_bytes;
    const uint64_t most = (KEPT_FOR_OTHERS(core->config.memory_bytes) - others) / 2;
    const uint64_t bytes = job->staged_bytes < most ? job->staged_bytes : most;
    if (bytes <= job->guaranteed_bytes)
        return;
    job->guaranteed_bytes = bytes;
    core->guaranteed_bytes = others + bytes;
}

/* Returns false if there is no memory, though the budget has room. */
static bool grant_staging(struct core *core, struct update *update, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    if (!push_take_staging(core, intake->push))
        return false;
    if (!needs_no_staging(intake->push)) {
        intake->push->part->has_fitted = true;
        raise_guarantee(core, intake->push->part->job);
    }
    list_remove(&intake->wait);
    core->stats.pushes_waiting--;
    intake_grant(core, update, peer);
    return true;
}

/* Grants staging to the first push of the part, if it fits. Then it is the turn of others. */
static bool grant_first(struct core *core, struct update *update, struct part *part, bool modest)
{
    struct intake *intake = list_entry(list_first(&part->waiting), struct intake, wait);
    if (!push_fits(core, intake->push, modest) ||
        !grant_staging(core, update, list_entry(intake, struct peer, intake)))
        return false;
    list_remove(&part->turn);
    if (!list_empty(&part->waiting))
        list_append(&core->staging_queue, &part->turn);
    return true;
}

/* Grants staging to all pushes that fit and whose job has little there. */
static void grant_modest(struct core *core, struct update *update)
{
    list_each (turn, &core->staging_queue) {
        struct part *part = list_entry(turn, struct part, turn);
        while (!list_empty(&part->waiting) && grant_first(core, update, part, true))
            ;
    }
}

void staging_grant(struct core *core, struct update *update)
{
    struct list *turn;
    while ((turn = list_first(&core->staging_queue)) != NULL) {
        struct part *part = list_entry(turn, struct part, turn);
        struct list *first = list_first(&part->waiting);
        if (first == NULL) {
            list_remove(turn);
        } else if (grant_first(core, update, part, false) || interrupted_end_first(core)) {
            continue;
        } else if (memory_ended_job(core, UINT64_MAX) != NULL) {
            core->push_needs_memory = true;
            return;
        } else if (schedule_early(core, update)) {
            grant_modest(core, update);
            return;
        } else if (memory_expendable_part(core) != NULL) {
            core->push_needs_memory = true;
            return;
        } else {
            struct intake *intake = list_entry(first, struct intake, wait);
            bool fits = push_fits(core, intake->push, false);
            intake_refuse(core, update, list_entry(intake, struct peer, intake),
                          CODE_RESOURCE_EXHAUSTED,
                          fits ? "memory for the body is exhausted"
                               : "the staging is full and nothing in progress can free it "
                                 "(--memory)");
        }
    }
}
