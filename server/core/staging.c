/* Memory for the bodies of pushes. An eighth is only for jobs that have little there. Parts take
 * turns, so that many pushes of one part cannot delay another part. Pushes of one part are granted
 * in the order of their offers. While the first push of the queue does not fit, only jobs that have
 * little there go on.
 *
 * A job keeps the staging that it has needed once (shares.h). Only clients without a share can take
 * it away. Even then, the job can use up to a sixteenth of the memory again. So the memory for
 * tensors can be exceeded, by an eighth for all jobs together.
 *
 * If the first waiting push does not fit, interrupted pushes are dropped, and then jobs that have
 * ended. Then staged pushes are folded early, and then expendable parts of the client's own token
 * are deleted. If nothing can free staging, the push is refused: it would wait for ever. But a job
 * that has less there than another one first waits for the late workers of that job.
 *
 * A push that exceeds the share of its token (shares.h) delays no push of another token.
 *
 * To find out why pushes must wait, the server looks at all parts. That is a pass, and usually each
 * step begins a new one. But with many parts, the results of a pass stay for up to OVER_SHARE_MS,
 * or until a body of the job has arrived or is freed. Meanwhile, the parts that were put off lie
 * aside. So the steps of one token do not look at what another token keeps waiting. */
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
    if (first) {
        list_remove(&part->turn);
        list_remove(&part->aside);
    }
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
    const uint64_t memory = core->config.memory_bytes;
    const bool is_kept = cost <= job_spares(push->part->job);
    if (is_kept && staged + cost <= KEPT_FOR_OTHERS(memory) / 2)
        max = left_of(memory + KEPT_FOR_OTHERS(memory), core->results.used + core->retired_bytes);
    max = least_of(max, core->staging.max);
    const bool little = is_kept || staged == 0 || staged + cost <= KEPT_FOR_OTHERS(max);
    if (!little)
        max -= KEPT_FOR_OTHERS(max);
    return needs_no_staging(push) || ((little || !modest) && used <= max && cost <= max - used);
}

static uint64_t pass_end_ms(const struct core *core)
{
    return core->pass_ms + least_of(core->checked_parts / CHECKED_PARTS_PER_MS, OVER_SHARE_MS);
}

static void set_aside(struct core *core, struct list *parts)
{
    list_each (turn, parts) {
        struct part *part = list_entry(turn, struct part, turn);
        part->immodest_in = 0;
        list_append(&part->job->aside, &part->aside);
    }
    list_move(&core->parts_aside, parts);
}

void staging_take_back(struct core *core)
{
    if (core->now_ms < pass_end_ms(core))
        return;
    list_each (turn, &core->parts_aside)
        list_remove(&list_entry(turn, struct part, turn)->aside);
    list_move(&core->staging_queue, &core->parts_aside);
}

/* Forgets which scopes have exceeded their shares, unless their checks took too long. */
static void begin_pass(struct core *core)
{
    const uint64_t until_ms = pass_end_ms(core);
    core->over_share = core->expending = NULL;
    core->next_pass_ms = core->now_ms < until_ms ? until_ms : NO_WAKE;
    if (core->now_ms < until_ms)
        return;
    if (core->now_ms > core->pass_ms)
        core->checked_parts = 0;
    core->pass_ms = core->now_ms;
    core->staging_pass++;
}

static void note_over_share(struct core *core, const struct scope *scope)
{
    core->over_share = scope;
    core->checked_parts += core->n_parts;
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (scope_has(scope, job))
            job->over_share_in = core->staging_pass;
    }
}

/* The first push of a part also reserves memory for the sums here, if it has not done so yet. If a
 * scope exceeds its share, or if the checks take long, its later pushes wait without a check. */
static bool is_within_share(struct core *core, struct peer *peer)
{
    struct reply *reply = &peer->intake.reply; /* gets the reason */
    const struct scope *scope = &peer->scope;
    struct push *push = peer->intake.push;
    if (needs_no_staging(push))
        return true;
    if (pool_lacks_block(&core->staging, push->body_bytes) &&
        !memory_claim_pages(core, push->part->job, push->body_bytes)) {
        round_due(core, round_open(push->part)); /* so that another step follows soon */
        return false;
    }
    if (scope->n == 0)
        return true;
    if (push->part->job->over_share_in == core->staging_pass)
        return false;
    bool is_within = false;
    error_clear(&reply->error);
    if (push->part->job->staged_terms + push->n_terms > LIMIT_STAGED_TERMS)
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED,
                  "a job can have %d tensors in the staging", LIMIT_STAGED_TERMS);
    else if (share_check_small(core, scope, push, &reply->error) == CODE_OK &&
             (!push->lacks_results || parts_reserve_results(core, scope, push, reply) == CODE_OK) &&
             share_check(core, scope, push->part, RESOURCE_STAGING, push_cost(push),
                         &reply->error) == CODE_OK)
        is_within = true;
    if (is_within && core->checked_jobs < STEP_CHECKED_JOBS)
        return true;
    note_over_share(core, scope);
    if (is_within) { /* only the further pushes of the token wait for the next pass */
        core->over_share = NULL;
        core->next_pass_ms = core->now_ms + 1;
    }
    core->checked_jobs = 0;
    return is_within;
}

static struct peer *first_waiting(const struct part *part)
{
    return list_entry(list_entry(part->waiting.next, struct intake, wait), struct peer, intake);
}

/* A client without a share can fill the staging. Its job keeps only a third, if early folds let it
 * go on with less. */
static void raise_peaks(const struct core *core, const struct scope *scope, struct job *job)
{
    const uint64_t all = least_of(memory_for_pushes(core), core->staging.max);
    const bool keeps_all = scope->n > 0 || keeps_staging(core);
    const uint64_t staged = least_of(job->staged_bytes, keeps_all ? all : all / 3);
    job->result_peak += left_of(job->result_bytes, job->result_peak);
    job->memory_peak += left_of(job->result_bytes + staged, job->memory_peak);
}

/* Returns false if there is no memory, though the budget has room. */
static bool grant_staging(struct core *core, struct update *update, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    if (!push_take_staging(core, intake->push))
        return false;
    if (!needs_no_staging(intake->push) && intake->push->part->job->ended_ms == 0)
        raise_peaks(core, &peer->scope, intake->push->part->job);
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
    part->immodest_in = 0;
    list_remove(&part->turn);
    if (!list_empty(&part->waiting))
        list_append(&core->staging_queue, &part->turn);
    return true;
}

/* Grants staging to all pushes that fit and whose job has little there. The slow check of the
 * share comes last. Parts that this pass has not seen yet are at the end of the queue. */
static void grant_modest(struct core *core, struct update *update)
{
    struct list *const queue = &core->staging_queue;
    struct list *seen = queue->prev;
    while (seen != queue && list_entry(seen, struct part, turn)->immodest_in != core->staging_pass)
        seen = seen->prev;
    for (struct list *turn = seen->next, *next; turn != queue; turn = next) {
        struct part *part = list_entry(turn, struct part, turn);
        next = turn->next;
        while (!list_empty(&part->waiting) &&
               push_fits(core, first_waiting(part)->intake.push, true) &&
               is_within_share(core, first_waiting(part)) && grant_first(core, update, part, true))
            ;
        if (list_empty(&part->waiting)) {
            list_remove(turn);
            continue;
        }
        part->immodest_in = core->staging_pass;
        core->checked_parts += CHECKS_PER_WAITER;
    }
}

/* Returns the most staging that a job has whose last push is recent: its late workers may still
 * come. Sets when that ends. The jobs of `own` do not count. */
static uint64_t most_staged_lately(struct core *core, const struct scope *own)
{
    uint64_t most = 0;
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        const struct round *round = round_open(part);
        const uint64_t until_ms = round->traces->pushed_ms + core->config.late_worker_ms;
        if (round->pushes > 0 && core->now_ms < until_ms && part->job->staged_bytes > most &&
            (own == NULL || !scope_has(own, part->job))) {
            most = part->job->staged_bytes;
            core->staging_wake_ms = until_ms;
        }
    }
    return most;
}

/* Pushes in shared memory need no staging if they meet those of all other workers. Returns false if
 * the part has no such push. */
static bool wait_in_place(struct core *core, struct part *part)
{
    bool joined = false;
    list_each (wait, &part->waiting)
        joined |= in_place_join(core, list_entry(wait, struct intake, wait), core->now_ms);
    return joined;
}

/* True if a body of the scope is arriving, or if its folds, its rounds or the replies to its
 * readers will end without help. */
static bool scope_is_busy(const struct core *core, const struct scope *scope)
{
    list_each (link, &core->parts) {
        const struct part *part = list_entry(link, struct part, link);
        const struct round *open = round_open(part);
        if (scope_has(scope, part->job) && (part->job->bodies_receiving + part->n_closing > 0 ||
                                            open->batch != NULL || heap_contains(&open->grace)))
            return true;
    }
    list_each (link, &core->lingering_parts) {
        const struct part *old = list_entry(link, struct part, link);
        if (old->charged_bytes > 0 && has_only_readers(old) && scope_has(scope, old->job))
            return true;
    }
    return has_unfreed(core);
}

static void let_others_go(struct core *core, struct part *part, struct list *later)
{
    core->checked_parts += CHECKS_PER_WAITER;
    list_remove(&part->turn);
    list_append(later, &part->turn);
}

/* The first push of the part exceeds its share. It waits behind all others, if staging can become
 * free. What the token can do by itself does not wait for other tokens: they can always be busy. */
static void put_off(struct core *core, struct update *update, struct part *part, struct list *later)
{
    struct peer *peer = first_waiting(part);
    const struct scope *scope = &peer->scope;
    const bool is_first_of_scope = core->over_share == scope && core->expending != scope;
    const bool is_stuck = is_first_of_scope && !schedule_early(core, update, scope) &&
                          list_empty(later) && list_empty(&core->parts_aside);
    if (is_stuck || (is_first_of_scope && !scope_is_busy(core, scope))) {
        const struct error why = peer->intake.reply.error;
        const bool helped = interrupted_end_first(core, scope) || wait_in_place(core, part) ||
                            share_end_finished(core, scope, part->job);
        part->job->over_share_in = core->staging_pass; /* else each drop means a slow check */
        if (helped || is_stuck || part->expendable)
            begin_pass(core);
        if (helped)
            return;
        if (part->expendable || (!memory_expend(core, scope, 1) && is_stuck &&
                                 most_staged_lately(core, scope) <= part->job->staged_bytes)) {
            intake_refuse(core, update, peer, why.code, why.message);
            return;
        }
    }
    let_others_go(core, part, later);
}

/* True if the first push does not fit, and this pass has already done for it what it can. */
static bool is_still_blocked(const struct core *core, const struct part *part)
{
    return part->job->blocked_in == core->staging_pass &&
           !push_fits(core, first_waiting(part)->intake.push, false);
}

void staging_grant(struct core *core, struct update *update)
{
    struct list *turn;
    struct list later; /* struct part.turn: parts that let all others go first */
    uint64_t most = 0;
    if (!has_waiting_parts(core))
        return;
    list_init(&later);
    begin_pass(core);
    core->staging_wake_ms = NO_WAKE;
    while ((turn = list_first(&core->staging_queue)) != NULL) {
        struct part *part = list_entry(turn, struct part, turn);
        if (list_empty(&part->waiting)) {
            list_remove(turn);
        } else if (is_still_blocked(core, part)) {
            grant_modest(core, update);
            break;
        } else if (part->job->staged_bytes < most && core->now_ms < pass_end_ms(core) &&
                   !push_fits(core, first_waiting(part)->intake.push, false)) {
            let_others_go(core, part, &later); /* without the slow check of the share */
        } else if (!is_within_share(core, first_waiting(part))) {
            put_off(core, update, part, &later);
        } else if (grant_first(core, update, part, false) || interrupted_end_first(core, NULL)) {
            continue;
        } else if (part->job->staged_bytes < most) {
            core->checked_parts += core->n_parts;
            let_others_go(core, part, &later);
        } else if (memory_ended_job(core, UINT64_MAX) != NULL) {
            core->push_needs_memory = true;
            break;
        } else if (schedule_early(core, update, NULL)) {
            const struct scope own = {part->job->name, strlen(part->job->name) + 1};
            if (!scope_is_busy(core, &own)) { /* other jobs can always be busy */
                if (share_end_finished(core, &first_waiting(part)->scope, part->job))
                    continue;
                memory_expend(core, &own, 1);
            }
            core->checked_parts += core->n_parts;
            part->job->blocked_in = core->staging_pass;
            grant_modest(core, update);
            break;
        } else if (share_end_finished(core, &first_waiting(part)->scope, part->job)) {
            continue;
        } else if (memory_expend(core, &first_waiting(part)->scope, 1)) {
            break;
        } else if (!list_empty(&core->parts_aside)) { /* they may be able to free staging */
            let_others_go(core, part, &later);
        } else if (!wait_in_place(core, part) &&
                   (most = most_staged_lately(core, NULL)) <= part->job->staged_bytes) {
            struct peer *peer = first_waiting(part);
            intake_refuse(core, update, peer, CODE_RESOURCE_EXHAUSTED,
                          push_fits(core, peer->intake.push, false)
                              ? "memory for the body is exhausted"
                              : "the staging is full and nothing in progress can free it "
                                "(--memory)");
        }
    }
    if (core->now_ms < pass_end_ms(core))
        set_aside(core, &later);
    else
        list_move(&core->staging_queue, &later);
    core->staging_wake_ms = least_of(core->staging_wake_ms, core->next_pass_ms);
}
