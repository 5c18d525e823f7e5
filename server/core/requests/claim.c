/* The requests Claim, Save and Load of the workers of an elastic job.
 *
 * 1. A claim replaces all that the server knew of its worker.
 * 2. If the worker's step has its mean and its checkpoint, the answer is ORDER_DONE. A claim that
 *    wants nothing is answered at once, too.
 * 3. Otherwise the claim waits until core/elastic/scheduler.h has work for it, until its step ends,
 *    or until its time is over. Whatever can change one of these wakes the job.
 * 4. A pending checkpoint is committed when it is whole and its step has its mean. Until then, the
 *    checkpoint before stays. A worker that begins or ends has no step to wait for.
 * 5. A checkpoint is only committed while a worker has its state: the worker that has saved it may
 *    have ended because of that state. And of two states of one step, the one with fewer NaNs and
 *    infinities counts, also if the other is committed. A state that has got more of them waits for
 *    the workers that have not reached its step.
 * 6. A worker that is ahead of the job *recovers* it (failover): its checkpoint replaces that of
 *    the job, the mean gradients are deleted, and the job becomes the worker's run. All other
 *    workers must join again. The same replaces a placement that a worker cannot use. The most
 *    recent live worker does that.
 * 7. After a claim with `finish`, the first checkpoint of that step or of a later one is the last.
 *    From then on, all claims get ORDER_DONE, and their workers load that checkpoint.
 *
 * What can go wrong:
 *   any  the connection is lost    the worker is forgotten, so its assignments are free
 *   any  the server restarts       the workers claim again, and the round has what they have
 *                                  pushed */
#include "core/requests/claim.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "base/utf8.h"
#include "core/elastic/checkpoint.h"
#include "core/elastic/elastic_job.h"
#include "core/elastic/placements.h"
#include "core/elastic/scheduler.h"
#include "core/requests/delete_job.h"
#include "core/requests/reply.h"
#include "core/requests/workers.h"
#include "core/rounds/jobs.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/rounds/partial_sums.h"
#include "core/rounds/recording.h"
#include "core/state.h"

enum {
    REVIEW_MS = 10, /* after a report, claims that wait are looked at within this time */
    /* An unresponsive worker with a better state delays checkpoints so long. */
    BETTER_STATE_WAIT_MS = 60000,
    /* A more recent worker delays a new placement until it is overdue by this time. */
    RECENT_WORKER_WAIT_MS = 5000,
    /* The search ends after this many of the fastest workers got no work. */
    EMPTY_DECISIONS_MAX = 8,
    SMALL_PUSH_BYTES = 64 << 10, /* a smaller push takes as long as one of this size */
    SAVE_PUSHES_MAX = 1 << 20
};

static void wake_by(struct core *core, struct elastic_job *elastic, uint64_t at_ms)
{
    if (at_ms == NO_WAKE || (heap_contains(&elastic->wake) && elastic->wake.key <= at_ms))
        return;
    heap_remove(&core->elastic_wakes, &elastic->wake);
    heap_insert(&core->elastic_wakes, &elastic->wake, at_ms);
}

/* -- Steps and checkpoints -- */

/* Step 5. */
static bool has_fewer_nans(const struct worker_status *worker, const struct checkpoint *checkpoint)
{
    return worker->step == checkpoint->step && worker->state.is_known &&
           worker->state.non_finite < checkpoint->non_finite;
}

static bool has_state_of(const struct worker_status *worker, const struct checkpoint *checkpoint)
{
    return worker->step == checkpoint->step && worker->state.run == checkpoint->run &&
           (!worker->state.is_known || worker->state.hash == checkpoint->hash);
}

static bool pending_is_ready(const struct elastic_job *elastic)
{
    const struct checkpoints *all = &elastic->checkpoints;
    for (size_t i = 0; checkpoints_can_commit(all) && i < elastic->n_workers; i++)
        if (has_state_of(elastic->workers[i], &all->pending))
            return true;
    return false;
}

static bool replaces_placement(const struct elastic_job *elastic,
                               const struct worker_status *worker)
{
    const struct part *means = elastic_job_gradients(elastic);
    return worker->state.replaces != 0 && means != NULL &&
           means->placement.id == worker->state.replaces;
}

/* Has the job a checkpoint that makes this worker's state needless? */
static bool has_checkpoint_for(const struct elastic_job *elastic,
                               const struct worker_status *worker)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    if (elastic_job_has_ended(elastic) &&
        (worker->state.run == 0 || worker->state.run == elastic->part->uid))
        return worker->state.run != 0 || !has_fewer_nans(worker, current);
    if (replaces_placement(elastic, worker))
        return current->blobs != NULL && current->step > worker->step;
    if (worker->state.run != 0)
        return current->blobs != NULL && elastic_job_steps_done(elastic) >= worker->step &&
               current->step + elastic->spec.checkpoint_every >= worker->step;
    return current->blobs != NULL && current->step >= worker->step &&
           !has_fewer_nans(worker, current);
}

/* Step 1 has a checkpoint, so that a state that grows in the first update is refused early if it is
 * too large. */
static bool lacks_checkpoint(const struct elastic_job *elastic, const struct worker_status *worker)
{
    const bool is_due = worker->is_leaving || worker->step % elastic->spec.checkpoint_every == 0 ||
                        worker->step == 1;
    return is_due && !has_checkpoint_for(elastic, worker);
}

static bool is_done(const struct elastic_job *elastic, const struct worker_status *worker)
{
    return !lacks_checkpoint(elastic, worker) &&
           (worker->is_leaving || worker->step < elastic_job_steps_done(elastic) ||
            elastic_job_has_ended(elastic));
}

/* Step 5: does the worker's state have fewer NaNs than the pending checkpoint, or may it soon? */
static bool may_have_fewer_nans(const struct checkpoints *all, const struct worker_status *worker)
{
    const bool is_worse =
        all->current.blobs != NULL && all->pending.non_finite > all->current.non_finite;
    const bool is_on_its_way =
        !worker->is_leaving && (worker->step < all->pending.step ||
                                (worker->step == all->pending.step && !worker->state.is_known));
    return has_fewer_nans(worker, &all->pending) || (is_worse && is_on_its_way);
}

/* Step 4. */
static void commit_if_due(struct core *core, struct elastic_job *elastic)
{
    struct checkpoints *all = &elastic->checkpoints;
    if (!checkpoints_can_commit(all) ||
        (elastic_job_has_ended(elastic) && all->pending.step != all->current.step))
        return;
    if (elastic->saver != NULL && has_state_of(&elastic->saver->status, &all->pending))
        elastic->saver = NULL;
    bool is_due = all->pending.step < elastic_job_steps_done(elastic);
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker_status *worker = elastic->workers[i];
        if (may_have_fewer_nans(all, worker) &&
            core->now_ms < worker->heard_ms + BETTER_STATE_WAIT_MS)
            return;
        is_due |= worker->is_leaving && worker->step == all->pending.step;
    }
    if (!is_due || !pending_is_ready(elastic) || all->pending.run != 0)
        return;
    elastic->save_reassignments = 0;
    checkpoints_commit(core, all);
    elastic_job_record(core, elastic);
    elastic_job_wake(core, elastic);
}

/* Step 6: is the worker's own checkpoint whole, and still ahead? */
static bool can_recover_from(const struct elastic_job *elastic, const struct worker_status *worker)
{
    const struct checkpoints *all = &elastic->checkpoints;
    return worker->state.run != 0 && checkpoints_can_commit(all) &&
           has_state_of(worker, &all->pending) && !has_checkpoint_for(elastic, worker);
}

/* True if a live worker has a more recent state. That worker should change the placement, because
 * then no step is lost. */
static bool has_more_recent_worker(const struct core *core, const struct elastic_job *elastic,
                                   const struct worker_status *worker)
{
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker_status *other = elastic->workers[i];
        if (other->step > worker->step &&
            core->now_ms < other->heard_ms + UINT64_C(2) * other->quiet_ms + RECENT_WORKER_WAIT_MS)
            return true;
    }
    return false;
}

/* Regular checkpoints wait during a recovery, because they would replace its pending checkpoint. */
static bool may_save(const struct core *core, const struct elastic_job *elastic,
                     const struct worker_status *worker)
{
    if (replaces_placement(elastic, worker) && has_more_recent_worker(core, elastic, worker))
        return false;
    for (size_t i = 0; worker->state.run == 0 && i < elastic->n_workers; i++) {
        const struct worker_status *other = elastic->workers[i];
        if (other->state.run != 0 && lacks_checkpoint(elastic, other) &&
            !(replaces_placement(elastic, other) && other->step < worker->step) &&
            core->now_ms < other->heard_ms + BETTER_STATE_WAIT_MS)
            return false;
    }
    return true;
}

/* The scheduler's input for the worker's step. The gradient part is absent only in a recovery. */
static struct scheduler scheduler_of(const struct core *core, const struct elastic_job *elastic,
                                     const struct worker_status *worker)
{
    const struct checkpoints *all = &elastic->checkpoints;
    const struct part *means = elastic_job_gradients(elastic);
    const struct round *open = means != NULL ? round_open(means) : NULL;
    const bool is_open = open != NULL && open->number == worker->step;
    const bool is_whole = all->pending.step == worker->step &&
                          all->pending.run == worker->state.run && pending_is_ready(elastic) &&
                          !has_fewer_nans(worker, &all->pending);
    const uint64_t save_pushes =
        all->saved_bytes / most(means != NULL ? means->grads_bytes : 0, SMALL_PUSH_BYTES);
    return (struct scheduler){.now_ms = core->now_ms,
                              .step = worker->step,
                              .microbatches = is_open ? elastic->spec.microbatches : 0,
                              .pushed = is_open ? open->partial_sums->list : NULL,
                              .n_pushed = is_open ? open->partial_sums->n : 0,
                              .workers = elastic->workers,
                              .n_workers = elastic->n_workers,
                              .needs_checkpoint = lacks_checkpoint(elastic, worker) && !is_whole &&
                                                  may_save(core, elastic, worker),
                              .saver = elastic->saver != NULL ? &elastic->saver->status : NULL,
                              .save_pushes = (uint32_t)least(most(save_pushes, 1), SAVE_PUSHES_MAX),
                              .save_reassignments = elastic->save_reassignments,
                              .scratch = elastic->scratch};
}

/* -- Answers -- */

/* Step 3. Returns false if the claim still waits. */
static bool assign_work(struct core *core, struct update *update, struct worker *worker)
{
    const struct scheduler scheduler = scheduler_of(core, worker->elastic, &worker->status);
    const struct decision decision = scheduler_decide(&scheduler, &worker->status);
    if (decision.order == ORDER_CONTINUE) {
        wake_by(core, worker->elastic, decision.wake_ms);
        return false;
    }
    answer_claim(core, update, worker, decision, &scheduler);
    return true;
}

/* The waiting worker that would push one micro-batch first, of those not looked at in this step. */
static struct worker *best_waiting(const struct core *core, const struct elastic_job *elastic)
{
    struct worker *best = NULL;
    uint64_t best_us = UINT64_MAX;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        struct worker *worker = worker_at(elastic, i);
        const struct worker_status *status = &worker->status;
        const uint64_t us =
            most(status->microbatch_us, left_of(status->link_free_ms, core->now_ms) * 1000) +
            UINT64_C(1000) * status->push_ms;
        if (status->is_waiting && worker->looked_step != core->steps && us < best_us) {
            best = worker;
            best_us = us;
        }
    }
    return best;
}

static void serve_elastic_job(struct core *core, struct update *update, struct elastic_job *elastic)
{
    struct worker *worker;
    commit_if_due(core, elastic);
    heap_remove(&core->elastic_wakes, &elastic->wake);
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker_status *status = elastic->workers[i];
        worker = worker_at(elastic, i);
        if (!status->is_waiting)
            continue;
        if (status->state.run == 0 && elastic_job_gradients(elastic) == NULL)
            refuse_claim(core, update, worker, CODE_NOT_FOUND,
                         "the gradients of the job were deleted");
        else if (is_done(elastic, status))
            answer_claim(core, update, worker, (struct decision){.order = ORDER_DONE}, NULL);
        else if (can_recover_from(elastic, status)) /* its next claim starts the recovery */
            answer_claim(core, update, worker, (struct decision){.order = ORDER_CONTINUE}, NULL);
    }
    for (unsigned n = 0;
         n < EMPTY_DECISIONS_MAX && (worker = best_waiting(core, elastic)) != NULL;) {
        worker->looked_step = core->steps;
        n += !assign_work(core, update, worker);
    }
    for (size_t i = 0; i < elastic->n_workers; i++) {
        worker = worker_at(elastic, i);
        if (worker->status.is_waiting && worker->deadline_ms <= core->now_ms)
            answer_claim(core, update, worker, (struct decision){.order = ORDER_CONTINUE}, NULL);
        else if (worker->status.is_waiting)
            wake_by(core, elastic, worker->deadline_ms);
    }
}

void claims_serve(struct core *core, struct update *update)
{
    struct heap_node *first;
    while ((first = heap_first(&core->elastic_wakes)) != NULL && first->key <= core->now_ms)
        serve_elastic_job(core, update, list_entry(first, struct elastic_job, wake));
}

/* -- Failover -- */

/* Step 6. Only a request can do that: later in a step, actions may name the rounds of the mean
 * gradients. */
static void recover_from_worker(struct core *core, struct update *update, struct worker *worker,
                                const struct claim_offer *claim)
{
    static const char why[] = "the job was recovered from a worker's state";
    struct elastic_job *elastic = worker->elastic;
    struct part *means = elastic_job_gradients(elastic);
    for (size_t i = elastic->n_workers; i-- > 0;) {
        struct worker *other = worker_at(elastic, i);
        if (other != worker && other->status.is_waiting)
            refuse_claim(core, update, other, CODE_NOT_FOUND, why);
        if (other != worker)
            worker_leave(core, other);
    }
    if (means != NULL)
        remove_part_in_use(core, update, means, why);
    if (elastic->part->uid != worker->status.state.run) {
        elastic->planned_steps = 0;
        elastic->has_finish = false;
    }
    if (claim->planned_steps != 0)
        elastic->planned_steps = claim->planned_steps;
    if (claim->is_finish) {
        elastic->has_finish = true;
        elastic->finish_step = claim->step;
    }
    elastic->part->uid = worker->status.state.run;
    memset(elastic->deaths, 0, sizeof elastic->deaths);
    checkpoints_commit(core, &elastic->checkpoints);
    elastic_job_record(core, elastic);
}

/* -- Claims -- */

static enum code check_claim(const struct elastic_job *elastic, const struct claim_offer *claim,
                             struct error *error)
{
    const uint32_t n = elastic->spec.microbatches;
    if (claim->n_servers >= LIMIT_SERVERS || (claim->state.replaces != 0 && claim->state.run == 0))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a claim lists fewer than %d servers, and has `replaces` only with `run`",
                         LIMIT_SERVERS);
    if (claim->state.run != 0)
        return claim->want == WANT_CHECKPOINT && claim->state.is_known &&
                       claim->n_assignments == 0 && !claim->is_computing &&
                       claim->step <= INT64_MAX / 2
                   ? CODE_OK
                   : error_set(error, CODE_INVALID_ARGUMENT,
                               "a claim with `run` wants a checkpoint, and has a state, a step "
                               "below 2^62, and no assignments");
    if (elastic_job_gradients(elastic) == NULL)
        return error_set(error, CODE_NOT_FOUND, "the job has no part for its gradients");
    if (claim->want < WANT_NOTHING || claim->want > WANT_CHECKPOINT)
        return error_set(error, CODE_INVALID_ARGUMENT, "`want` is %d, which is unknown",
                         claim->want);
    if (claim->step > elastic_job_steps_done(elastic) && !elastic_job_has_ended(elastic))
        return error_set(error, CODE_FUTURE_ROUND,
                         "step %" PRIu64 " has not begun; %" PRIu64 " steps are done", claim->step,
                         elastic_job_steps_done(elastic));
    if (claim->n_assignments > LIMIT_HELD_ASSIGNMENTS)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a worker holds at most %d assignments, not %zu", LIMIT_HELD_ASSIGNMENTS,
                         claim->n_assignments);
    for (const struct assignment *s = claim->assignments;
         s < claim->assignments + claim->n_assignments; s++)
        if (s->microbatches == 0 || s->first >= n || s->microbatches > n - s->first)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "an assignment is empty, or ends behind the %" PRIu32
                             " micro-batches of a step",
                             n);
    if (claim->is_computing &&
        (claim->n_assignments == 0 || claim->want != WANT_NOTHING || claim->computing >= n ||
         !assignments_overlap(claim->assignments[claim->n_assignments - 1],
                              (struct assignment){claim->computing, 1})))
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "`computing` must be in the last assignment, and the claim must want nothing");
    return CODE_OK;
}

/* Workers can have different plans. The plan that was changed last is used. */
static bool changes_plan(const struct elastic_job *elastic, const struct worker *worker,
                         const struct claim_offer *claim)
{
    const uint64_t own_steps = worker->elastic == elastic ? worker->planned_steps : 0;
    return claim->planned_steps != 0 && claim->planned_steps != own_steps &&
           claim->planned_steps != elastic->planned_steps;
}

static bool changes_finish(const struct elastic_job *elastic, const struct claim_offer *claim)
{
    return claim->is_finish && !elastic->has_finish;
}

static enum code take_plan(struct core *core, struct elastic_job *elastic,
                           const struct event *event, struct error *error)
{
    const struct claim_offer *claim = event->claim;
    const bool has_new_plan = changes_plan(elastic, &event->peer->worker, claim);
    const bool has_new_finish = changes_finish(elastic, claim);
    if (claim->state.run != 0 || (!has_new_plan && !has_new_finish))
        return CODE_OK;
    if (record_check_room(core, elastic->part, error) != CODE_OK)
        return error->code;
    if (has_new_plan)
        elastic->planned_steps = claim->planned_steps;
    if (has_new_finish) {
        elastic_job_wake(core, elastic);
        elastic->has_finish = true;
        elastic->finish_step = claim->step;
    }
    elastic_job_record(core, elastic);
    return CODE_OK;
}

/* Does a different worker hold micro-batches of the assignment, in an assignment of other bounds?
 * That happens if they were reassigned while this worker had no connection. */
static bool is_reassigned(const struct elastic_job *elastic, const struct worker_status *worker,
                          struct assignment assignment)
{
    for (size_t w = 0; w < elastic->n_workers; w++) {
        const struct worker_status *other = elastic->workers[w];
        for (unsigned i = 0; other->step == worker->step && i < other->n_assignments; i++)
            if (assignments_overlap(other->assignments[i], assignment) &&
                !assignments_equal(other->assignments[i], assignment))
                return true;
    }
    return false;
}

static uint32_t within_a_day_ms(uint32_t ms)
{
    return (uint32_t)least(ms, LIMIT_TIME_MS);
}

/* Step 1. Returns false if the worker computes an assignment that is of no use. */
static bool update_status(struct core *core, struct worker *worker, const struct claim_offer *claim)
{
    struct elastic_job *elastic = worker->elastic;
    struct worker_status *status = &worker->status;
    const uint64_t now_ms = core->now_ms;
    const bool waits = claim->want != WANT_NOTHING;
    if (elastic->saver == worker && (status->step != claim->step || claim->sending_ms == 0))
        elastic->saver = NULL;
    snprintf(worker->name, sizeof worker->name, "%s", claim->name);
    utf8_clean(worker->name);
    worker->planned_steps = claim->planned_steps;
    worker->computing = claim->computing;
    worker->microbatch_max_ms = within_a_day_ms(claim->microbatch_max_ms);
    worker->busy_ms = within_a_day_ms(claim->busy_ms);
    worker->quiet_ms = within_a_day_ms(claim->quiet_ms);
    worker->deadline_ms = now_ms + within_a_day_ms(claim->wait_ms);
    elastic->part->job->n_waiting_claims++;
    *status = (struct worker_status){
        .step = claim->step,
        .state = claim->state,
        .is_waiting = true,
        .is_leaving = claim->want == WANT_CHECKPOINT,
        .microbatch_us = least(claim->microbatch_us, LIMIT_TIME_MS * 1000),
        .push_ms = within_a_day_ms(claim->push_ms),
        .heard_ms = now_ms,
        .quiet_ms = waits ? (uint32_t)most(within_a_day_ms(claim->wait_ms), 1) : worker->quiet_ms,
        .ready_ms = now_ms + (waits ? 0 : worker->busy_ms),
        .is_sending = claim->sending_ms > 0,
        .sending_since_ms = left_of(now_ms, claim->sending_ms),
        .link_free_ms = now_ms + within_a_day_ms(claim->backlog_ms)};
    const struct scheduler scheduler = scheduler_of(core, elastic, status);
    bool is_of_use = true;
    for (const struct assignment *s = claim->assignments;
         s < claim->assignments + claim->n_assignments; s++) {
        is_of_use =
            scheduler_needs_assignment(&scheduler, *s) && !is_reassigned(elastic, status, *s);
        if (is_of_use)
            status->assignments[status->n_assignments++] = *s;
    }
    status->is_computing = claim->is_computing && is_of_use;
    return is_of_use || !claim->is_computing;
}

void claim_take(struct core *core, const struct event *event, struct update *update)
{
    const struct claim_offer *claim = event->claim;
    struct worker *worker = &event->peer->worker;
    struct reply *reply = reply_to(update, event);
    struct elastic_job *elastic = elastic_job_need(core, claim->job, reply);
    if (elastic == NULL || check_claim(elastic, claim, &reply->error) != CODE_OK ||
        (worker->elastic != elastic && reserve_worker(elastic, &reply->error) != CODE_OK) ||
        take_plan(core, elastic, event, &reply->error) != CODE_OK) {
        error_prefix(&reply->error, "cannot claim work: ");
        reply_send(core, update, &update->action, reply);
        return;
    }
    job_use(core, event->peer, elastic->part->job);
    if (worker->status.is_waiting) /* the new claim needs worker->reply */
        reply_send(core, update, &update->action, reply_to_claim(core, worker, &update->reply));
    if (worker->elastic != elastic)
        worker_join(core, update, elastic, event->peer);
    worker->request_id = event->request_id;
    placement_note_claim(elastic, claim, core->now_ms);
    const bool is_of_use = update_status(core, worker, claim);
    commit_if_due(core, elastic);
    if (can_recover_from(elastic, &worker->status))
        recover_from_worker(core, update, worker, claim);
    struct decision decision = {.order = is_of_use ? ORDER_CONTINUE : ORDER_DROP};
    if (is_done(elastic, &worker->status))
        decision.order = ORDER_DONE;
    if (decision.order != ORDER_CONTINUE || claim->want == WANT_NOTHING)
        answer_claim(core, update, worker, decision, NULL);
    else if (!assign_work(core, update, worker))
        wake_by(core, elastic, worker->deadline_ms);
    for (size_t i = 0; i < elastic->n_workers; i++)
        if (elastic->workers[i]->is_waiting && elastic->workers[i] != &worker->status)
            wake_by(core, elastic, core->now_ms + REVIEW_MS);
}

void claim_load(struct core *core, const struct event *event, struct reply *reply)
{
    struct elastic_job *elastic = elastic_job_need(core, event->job, reply);
    blob_pin_end(core, &event->peer->blob_pin);
    reply->without_values = event->without_blobs;
    if (elastic != NULL && !event->without_blobs &&
        !blob_pin_begin(&elastic->checkpoints, &event->peer->blob_pin))
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "cannot load: memory is exhausted");
}

void claim_save(struct core *core, const struct event *event, struct reply *reply)
{
    const struct save_offer *offer = event->save;
    struct elastic_job *elastic = elastic_job_need(core, offer->job, reply);
    const struct worker *worker = &event->peer->worker;
    if (elastic != NULL && (elastic->saver != worker || worker->status.step != offer->step ||
                            has_checkpoint_for(elastic, &worker->status)))
        error_set(&reply->error, CODE_STALE_ROUND, "this worker was not told to save it");
    else if (elastic != NULL && record_check_room(core, elastic->part, &reply->error) == CODE_OK &&
             checkpoints_list(core, offer, reply) == CODE_OK) {
        elastic->checkpoints.pending.non_finite = worker->status.state.non_finite;
        elastic->checkpoints.pending.run = worker->status.state.run;
        elastic_job_wake(core, elastic);
    }
    if (reply->error.code != CODE_OK)
        error_prefix(&reply->error, "cannot save the checkpoint of step %" PRIu64 ": ",
                     offer->step);
}

const struct part *claim_room_needed(const struct core *core, const struct event *event,
                                     uint64_t *bytes)
{
    const bool is_save = event->kind == EVENT_SAVE;
    const struct job *job = core_find_job(core, is_save ? event->save->job : event->claim->job);
    const struct elastic_job *elastic = job != NULL ? job->elastic : NULL;
    if (elastic == NULL || (!is_save && !changes_finish(elastic, event->claim) &&
                            !changes_plan(elastic, &event->peer->worker, event->claim)))
        return NULL;
    *bytes = RECORD_OWN_BYTES +
             checkpoints_record_room(&elastic->checkpoints, is_save ? event->save->n_blobs : 0);
    return elastic->part;
}
