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
 * free staging, the push is refused: it would wait for ever. But a job that has less there than
 * another one first waits for the late workers of that job.
 *
 * A push that exceeds the share of its token (shares.h) delays no push of another token. */
#include <string.h>

#include "core/in_place.h"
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
    uint64_t used = core->staging.used;
    uint64_t max = memory_for_pushes(core);
    const bool guaranteed =
        push->part->has_fitted && staged + cost <= push->part->job->guaranteed_bytes;
    if (guaranteed || max > core->staging.max)
        max = core->staging.max;
    const bool little = staged == 0 || staged + cost <= KEPT_FOR_OTHERS(max);
    if (!little)
        max -= KEPT_FOR_OTHERS(max);
    return needs_no_staging(push) || ((little || !modest) && used <= max && cost <= max - used);
}

/* The first push of a part also reserves memory for the sums here, if it has not done so yet. If a
 * scope exceeds its share, its later pushes wait without a further check. */
static bool is_within_share(struct core *core, struct peer *peer)
{
    struct reply *reply = &peer->intake.reply; /* gets the reason */
    const struct scope *scope = &peer->scope;
    const struct scope *over = core->over_share;
    struct push *push = peer->intake.push;
    if (scope->n == 0 || needs_no_staging(push))
        return true;
    if (over != NULL && over->n == scope->n && memcmp(over->job, scope->job, scope->n) == 0)
        return false;
    error_clear(&reply->error);
    if ((!push->lacks_results || parts_reserve_results(core, scope, push, reply) == CODE_OK) &&
        share_check(core, scope, push->part, RESOURCE_STAGING, push_cost(push), &reply->error) ==
            CODE_OK)
        return true;
    core->over_share = scope;
    return false;
}

static struct peer *first_waiting(const struct part *part)
{
    return list_entry(list_entry(part->waiting.next, struct intake, wait), struct peer, intake);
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
    struct peer *peer = first_waiting(part);
    if (!push_fits(core, peer->intake.push, modest) || !grant_staging(core, update, peer))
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
        while (!list_empty(&part->waiting) && is_within_share(core, first_waiting(part)) &&
               grant_first(core, update, part, true))
            ;
    }
}

/* Returns the most staging that a job has whose last push is recent: its late workers may still
 * come. Sets when that ends. The jobs of `own` do not count. */
static uint64_t most_staged_lately(struct core *core, const struct scope *own, uint64_t now_ms)
{
    uint64_t most = 0;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        const struct round *round = round_open(part);
        const uint64_t until_ms = round->traces->pushed_ms + core->config.late_worker_ms;
        if (round->pushes > 0 && now_ms < until_ms && part->job->staged_bytes > most &&
            (own == NULL || strncmp(part->job->name, own->job, own->n) != 0)) {
            most = part->job->staged_bytes;
            core->staging_wake_ms = until_ms;
        }
    }
    return most;
}

/* Pushes in shared memory need no staging if they meet those of all other workers. Returns false if
 * the part has no such push. */
static bool wait_in_place(struct core *core, struct part *part, uint64_t now_ms)
{
    bool joined = false;
    list_each (wait, &part->waiting)
        joined |= in_place_join(core, list_entry(wait, struct intake, wait), now_ms);
    return joined;
}

/* The first push of the part exceeds its share. It waits behind all others, if staging can become
 * free. */
static void put_off(struct core *core, struct update *update, struct part *part, struct list *later,
                    uint64_t now_ms)
{
    struct peer *peer = first_waiting(part);
    if (list_empty(later) && !schedule_early(core, update)) {
        const struct error why = peer->intake.reply.error;
        core->over_share = NULL;
        if (interrupted_end_first(core) || wait_in_place(core, part, now_ms))
            return;
        if (most_staged_lately(core, &peer->scope, now_ms) <= part->job->staged_bytes) {
            intake_refuse(core, update, peer, why.code, why.message);
            return;
        }
    }
    list_remove(&part->turn);
    list_append(later, &part->turn);
}

void staging_grant(struct core *core, struct update *update, uint64_t now_ms)
{
    struct list *turn;
    struct list later; /* struct part.turn: parts that let all others go first */
    uint64_t most = 0;
    list_init(&later);
    core->over_share = NULL;
    core->staging_wake_ms = NO_WAKE;
    while ((turn = list_first(&core->staging_queue)) != NULL) {
        struct part *part = list_entry(turn, struct part, turn);
        if (list_empty(&part->waiting)) {
            list_remove(turn);
        } else if (!is_within_share(core, first_waiting(part))) {
            put_off(core, update, part, &later, now_ms);
        } else if (grant_first(core, update, part, false) || interrupted_end_first(core)) {
            continue;
        } else if (part->job->staged_bytes < most) {
            list_remove(turn);
            list_append(&later, turn);
        } else if (memory_ended_job(core, UINT64_MAX) != NULL) {
            core->push_needs_memory = true;
            break;
        } else if (schedule_early(core, update)) {
            grant_modest(core, update);
            break;
        } else if (memory_expendable_part(core) != NULL) {
            core->push_needs_memory = true;
            break;
        } else if (!wait_in_place(core, part, now_ms) &&
                   (most = most_staged_lately(core, NULL, now_ms)) <= part->job->staged_bytes) {
            struct peer *peer = first_waiting(part);
            intake_refuse(core, update, peer, CODE_RESOURCE_EXHAUSTED,
                          push_fits(core, peer->intake.push, false)
                              ? "memory for the body is exhausted"
                              : "the staging is full and nothing in progress can free it "
                                "(--memory)");
        }
    }
    list_move(&core->staging_queue, &later);
}
