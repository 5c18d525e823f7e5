/* The requests Claim, Save and Load of the workers of an elastic job.
 *
 * 1. A claim replaces all that the server knew of its worker.
 * 2. If the worker's step has its mean and its checkpoint, the answer is ORDER_DONE. A claim that
 *    wants nothing is answered at once, too.
 * 3. Otherwise the claim waits until core/elastic/scheduler.h has work for it, until its step ends, or until
 *    its time is over. Whatever can change one of these wakes the training.
 * 4. A pending checkpoint is committed when it is whole and its step has its mean. Until then, the
 *    checkpoint before stays. A worker that begins or ends has no step to wait for.
 * 5. A checkpoint is only committed while a worker has its state: the worker that has saved it may
 *    have ended because of that state. And of two states of one step, the one with fewer NaNs and
 *    infinities counts, also if the other is committed. A state that has got more of them waits for
 *    the workers that have not reached its step.
 * 6. A worker that is ahead of the job *puts it back*: its checkpoint replaces that of the job, the
 *    means are deleted, and the job becomes the worker's run. All other workers must join again.
 *    The same replaces a placement that a worker cannot use. The furthest live worker does that.
 * 7. After a claim with `finish`, the first checkpoint of that step or of a later one is the last.
 *    From then on, all claims get ORDER_DONE, and their workers load that checkpoint.
 *
 * What can go wrong:
 *   any  the connection is lost    the worker is forgotten, so its shares are free
 *   any  the server restarts       the workers claim again, and the round has what they have pushed */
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
    REVIEW_MS = 10,         /* after a report, claims that wait are looked at within this time */
    SOUND_WAIT_MS = 60000,  /* a silent worker with a better state delays checkpoints so long */
    FURTHER_WAIT_MS = 5000, /* a further worker that is so late does not delay a new placement */
    FRUITLESS_MAX = 8,      /* if the best workers get no work, the others would get none */
    SMALL_PUSH_BYTES = 64 << 10, /* a smaller push takes as long as one of this size */
    SAVE_PUSHES_MAX = 1 << 20
};

static void wake_by(struct core *core, struct training *training, uint64_t at_ms)
{
    if (at_ms == NO_WAKE || (heap_contains(&training->wake) && training->wake.key <= at_ms))
        return;
    heap_remove(&core->training_wakes, &training->wake);
    heap_insert(&core->training_wakes, &training->wake, at_ms);
}

/* -- Steps and checkpoints -- */

/* Step 5. */
static bool is_sounder(const struct worker_facts *worker, const struct checkpoint *checkpoint)
{
    return worker->step == checkpoint->step && worker->state.is_known &&
           worker->state.non_finite < checkpoint->non_finite;
}

static bool has_state_of(const struct worker_facts *worker, const struct checkpoint *checkpoint)
{
    return worker->step == checkpoint->step && worker->state.run == checkpoint->run &&
           (!worker->state.is_known || worker->state.hash == checkpoint->hash);
}

static bool pending_is_ready(const struct training *training)
{
    const struct checkpoints *all = &training->checkpoints;
    for (size_t i = 0; checkpoints_can_commit(all) && i < training->n_workers; i++)
        if (has_state_of(training->workers[i], &all->pending))
            return true;
    return false;
}

static bool replaces_placement(const struct training *training, const struct worker_facts *worker)
{
    const struct part *means = training_means_part(training);
    return worker->state.replaces != 0 && means != NULL &&
           means->placement.id == worker->state.replaces;
}

/* Has the job a checkpoint that makes this worker's state needless? */
static bool has_checkpoint_for(const struct training *training, const struct worker_facts *worker)
{
    const struct checkpoint *current = &training->checkpoints.current;
    if (training_has_ended(training) &&
        (worker->state.run == 0 || worker->state.run == training->part->uid))
        return worker->state.run != 0 || !is_sounder(worker, current);
    if (replaces_placement(training, worker))
        return current->pieces != NULL && current->step > worker->step;
    if (worker->state.run != 0)
        return current->pieces != NULL && training_steps_done(training) >= worker->step &&
               current->step + training->spec.checkpoint_every >= worker->step;
    return current->pieces != NULL && current->step >= worker->step && !is_sounder(worker, current);
}

/* Step 1 has a checkpoint, so that a state that grows in the first update is refused early if it is
 * too large. */
static bool lacks_checkpoint(const struct training *training, const struct worker_facts *worker)
{
    const bool is_due = worker->is_leaving || worker->step % training->spec.checkpoint_every == 0 ||
                        worker->step == 1;
    return is_due && !has_checkpoint_for(training, worker);
}

static bool is_done(const struct training *training, const struct worker_facts *worker)
{
    return !lacks_checkpoint(training, worker) &&
           (worker->is_leaving || worker->step < training_steps_done(training) ||
            training_has_ended(training));
}

/* Step 5: has the worker a sounder state than the pending checkpoint, or may it soon have one? */
static bool may_be_sounder(const struct checkpoints *all, const struct worker_facts *worker)
{
    const bool is_worse =
        all->current.pieces != NULL && all->pending.non_finite > all->current.non_finite;
    const bool is_on_its_way =
        !worker->is_leaving && (worker->step < all->pending.step ||
                                (worker->step == all->pending.step && !worker->state.is_known));
    return is_sounder(worker, &all->pending) || (is_worse && is_on_its_way);
}

/* Step 4. */
static void commit_if_due(struct core *core, struct training *training)
{
    struct checkpoints *all = &training->checkpoints;
    if (!checkpoints_can_commit(all) ||
        (training_has_ended(training) && all->pending.step != all->current.step))
        return;
    if (training->saver != NULL && has_state_of(&training->saver->facts, &all->pending))
        training->saver = NULL;
    bool is_due = all->pending.step < training_steps_done(training);
    for (size_t i = 0; i < training->n_workers; i++) {
        const struct worker_facts *worker = training->workers[i];
        if (may_be_sounder(all, worker) && core->now_ms < worker->heard_ms + SOUND_WAIT_MS)
            return;
        is_due |= worker->is_leaving && worker->step == all->pending.step;
    }
    if (!is_due || !pending_is_ready(training) || all->pending.run != 0)
        return;
    training->save_takeovers = 0;
    checkpoints_commit(core, all);
    training_record(core, training);
    training_wake(core, training);
}

/* Step 6: is the worker's own checkpoint whole, and still ahead? */
static bool can_put_back(const struct training *training, const struct worker_facts *worker)
{
    const struct checkpoints *all = &training->checkpoints;
    return worker->state.run != 0 && checkpoints_can_commit(all) &&
           has_state_of(worker, &all->pending) && !has_checkpoint_for(training, worker);
}

/* That worker hears at its next claim that a server is left out, and loses no step by the change. */
static bool has_further_worker(const struct core *core, const struct training *training,
                               const struct worker_facts *worker)
{
    for (size_t i = 0; i < training->n_workers; i++) {
        const struct worker_facts *other = training->workers[i];
        if (other->step > worker->step &&
            core->now_ms < other->heard_ms + UINT64_C(2) * other->quiet_ms + FURTHER_WAIT_MS)
            return true;
    }
    return false;
}

/* A checkpoint of the job would replace the pending one with which a worker puts the job back. */
static bool may_save(const struct core *core, const struct training *training,
                     const struct worker_facts *worker)
{
    if (replaces_placement(training, worker) && has_further_worker(core, training, worker))
        return false;
    for (size_t i = 0; worker->state.run == 0 && i < training->n_workers; i++) {
        const struct worker_facts *other = training->workers[i];
        if (other->state.run != 0 && lacks_checkpoint(training, other) &&
            !(replaces_placement(training, other) && other->step < worker->step) &&
            core->now_ms < other->heard_ms + SOUND_WAIT_MS)
            return false;
    }
    return true;
}

/* The step of the worker. Only one that puts the job back needs no means. */
static struct dealing dealing_of(const struct core *core, const struct training *training,
                                 const struct worker_facts *worker)
{
    const struct checkpoints *all = &training->checkpoints;
    const struct part *means = training_means_part(training);
    const struct round *open = means != NULL ? round_open(means) : NULL;
    const bool is_open = open != NULL && open->number == worker->step;
    const bool is_whole = all->pending.step == worker->step &&
                          all->pending.run == worker->state.run && pending_is_ready(training) &&
                          !is_sounder(worker, &all->pending);
    const uint64_t save_pushes =
        all->saved_bytes / most(means != NULL ? means->grads_bytes : 0, SMALL_PUSH_BYTES);
    return (struct dealing){.now_ms = core->now_ms,
                            .step = worker->step,
                            .microbatches = is_open ? training->spec.microbatches : 0,
                            .pushed = is_open ? open->shares->list : NULL,
                            .n_pushed = is_open ? open->shares->n : 0,
                            .workers = training->workers,
                            .n_workers = training->n_workers,
                            .needs_checkpoint = lacks_checkpoint(training, worker) && !is_whole &&
                                                may_save(core, training, worker),
                            .saver = training->saver != NULL ? &training->saver->facts : NULL,
                            .save_pushes = (uint32_t)least(most(save_pushes, 1), SAVE_PUSHES_MAX),
                            .save_takeovers = training->save_takeovers,
                            .scratch = training->scratch};
}

/* -- Answers -- */

/* Step 3. Returns false if the claim still waits. */
static bool deal_to(struct core *core, struct update *update, struct worker *worker)
{
    const struct dealing dealing = dealing_of(core, worker->training, &worker->facts);
    const struct deal deal = dealing_decide(&dealing, &worker->facts);
    if (deal.order == ORDER_CONTINUE) {
        wake_by(core, worker->training, deal.wake_ms);
        return false;
    }
    answer_claim(core, update, worker, deal, &dealing);
    return true;
}

/* The waiting worker that would push one micro-batch first, of those not looked at in this step. */
static struct worker *best_waiting(const struct core *core, const struct training *training)
{
    struct worker *best = NULL;
    uint64_t best_us = UINT64_MAX;
    for (size_t i = 0; i < training->n_workers; i++) {
        struct worker *worker = worker_at(training, i);
        const struct worker_facts *facts = &worker->facts;
        const uint64_t us =
            most(facts->microbatch_us, left_of(facts->link_free_ms, core->now_ms) * 1000) +
            UINT64_C(1000) * facts->push_ms;
        if (facts->is_waiting && worker->looked_step != core->steps && us < best_us) {
            best = worker;
            best_us = us;
        }
    }
    return best;
}

static void serve_training(struct core *core, struct update *update, struct training *training)
{
    struct worker *worker;
    commit_if_due(core, training);
    heap_remove(&core->training_wakes, &training->wake);
    for (size_t i = 0; i < training->n_workers; i++) {
        const struct worker_facts *facts = training->workers[i];
        worker = worker_at(training, i);
        if (!facts->is_waiting)
            continue;
        if (facts->state.run == 0 && training_means_part(training) == NULL)
            refuse_claim(core, update, worker, CODE_NOT_FOUND, "the means of the job were deleted");
        else if (is_done(training, facts))
            answer_claim(core, update, worker, (struct deal){.order = ORDER_DONE}, NULL);
        else if (can_put_back(training, facts)) /* its next claim does that */
            answer_claim(core, update, worker, (struct deal){.order = ORDER_CONTINUE}, NULL);
    }
    for (unsigned n = 0; n < FRUITLESS_MAX && (worker = best_waiting(core, training)) != NULL;) {
        worker->looked_step = core->steps;
        n += !deal_to(core, update, worker);
    }
    for (size_t i = 0; i < training->n_workers; i++) {
        worker = worker_at(training, i);
        if (worker->facts.is_waiting && worker->deadline_ms <= core->now_ms)
            answer_claim(core, update, worker, (struct deal){.order = ORDER_CONTINUE}, NULL);
        else if (worker->facts.is_waiting)
            wake_by(core, training, worker->deadline_ms);
    }
}

void claims_serve(struct core *core, struct update *update)
{
    struct heap_node *first;
    while ((first = heap_first(&core->training_wakes)) != NULL && first->key <= core->now_ms)
        serve_training(core, update, list_entry(first, struct training, wake));
}

/* -- Failover -- */

/* Step 6. Only a request can do that: later in a step, actions may name the rounds of the means. */
static void put_back(struct core *core, struct update *update, struct worker *worker,
                     const struct claim_offer *claim)
{
    static const char why[] = "a worker has put the job back";
    struct training *training = worker->training;
    struct part *means = training_means_part(training);
    for (size_t i = training->n_workers; i-- > 0;) {
        struct worker *other = worker_at(training, i);
        if (other != worker && other->facts.is_waiting)
            refuse_claim(core, update, other, CODE_NOT_FOUND, why);
        if (other != worker)
            worker_leave(core, other);
    }
    if (means != NULL)
        remove_part_in_use(core, update, means, why);
    if (training->part->uid != worker->facts.state.run) {
        training->replaced_run = training->part->uid;
        training->planned_steps = 0;
        training->has_finish = false;
    }
    if (claim->planned_steps != 0)
        training->planned_steps = claim->planned_steps;
    if (claim->is_finish) {
        training->has_finish = true;
        training->finish_step = claim->step;
    }
    training->part->uid = worker->facts.state.run;
    memset(training->deaths, 0, sizeof training->deaths);
    checkpoints_commit(core, &training->checkpoints);
    training_record(core, training);
}

/* -- Claims -- */

static enum code check_claim(const struct training *training, const struct claim_offer *claim,
                             struct error *error)
{
    const uint32_t n = training->spec.microbatches;
    if (claim->n_servers >= LIMIT_SERVERS || (claim->state.replaces != 0 && claim->state.run == 0))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a claim lists fewer than %d servers, and has `replaces` only with `run`",
                         LIMIT_SERVERS);
    if (claim->state.run != 0)
        return claim->want == WANT_CHECKPOINT && claim->state.is_known && claim->n_shares == 0 &&
                       !claim->is_computing && claim->step <= INT64_MAX / 2
                   ? CODE_OK
                   : error_set(error, CODE_INVALID_ARGUMENT,
                               "a claim with `run` wants a checkpoint, and has a state, a step "
                               "below 2^62, and no shares");
    if (training_means_part(training) == NULL)
        return error_set(error, CODE_NOT_FOUND, "the job has no part for its means");
    if (claim->want < WANT_NOTHING || claim->want > WANT_CHECKPOINT)
        return error_set(error, CODE_INVALID_ARGUMENT, "`want` is %d, which is unknown",
                         claim->want);
    if (claim->step > training_steps_done(training) && !training_has_ended(training))
        return error_set(error, CODE_FUTURE_ROUND,
                         "step %" PRIu64 " has not begun; %" PRIu64 " steps are done", claim->step,
                         training_steps_done(training));
    if (claim->n_shares > LIMIT_HELD_SHARES)
        return error_set(error, CODE_INVALID_ARGUMENT, "a worker holds at most %d shares, not %zu",
                         LIMIT_HELD_SHARES, claim->n_shares);
    for (const struct share *s = claim->shares; s < claim->shares + claim->n_shares; s++)
        if (s->microbatches == 0 || s->first >= n || s->microbatches > n - s->first)
            return error_set(
                error, CODE_INVALID_ARGUMENT,
                "a share is empty, or ends behind the %" PRIu32 " micro-batches of a step", n);
    if (claim->is_computing &&
        (claim->n_shares == 0 || claim->want != WANT_NOTHING || claim->computing >= n ||
         !shares_overlap(claim->shares[claim->n_shares - 1], (struct share){claim->computing, 1})))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "`computing` must be in the last share, and the claim must want nothing");
    return CODE_OK;
}

/* Workers can have different plans. The plan that was changed last is used. */
static bool changes_plan(const struct training *training, const struct worker *worker,
                         const struct claim_offer *claim)
{
    const uint64_t own_steps = worker->training == training ? worker->planned_steps : 0;
    return claim->planned_steps != 0 && claim->planned_steps != own_steps &&
           claim->planned_steps != training->planned_steps;
}

static bool changes_finish(const struct training *training, const struct claim_offer *claim)
{
    return claim->is_finish && !training->has_finish;
}

static enum code take_plan(struct core *core, struct training *training, const struct event *event,
                           struct error *error)
{
    const struct claim_offer *claim = event->claim;
    const bool has_new_plan = changes_plan(training, &event->peer->worker, claim);
    const bool has_new_finish = changes_finish(training, claim);
    if (claim->state.run != 0 || (!has_new_plan && !has_new_finish))
        return CODE_OK;
    if (record_check_room(core, training->part, error) != CODE_OK)
        return error->code;
    if (has_new_plan)
        training->planned_steps = claim->planned_steps;
    if (has_new_finish) {
        training_wake(core, training);
        training->has_finish = true;
        training->finish_step = claim->step;
    }
    training_record(core, training);
    return CODE_OK;
}

/* Does a different worker hold micro-batches of the share, in a share of other bounds? That happens
 * if they were dealt again while this worker had no connection. */
static bool is_dealt_otherwise(const struct training *training, const struct worker_facts *worker,
                               struct share share)
{
    for (size_t w = 0; w < training->n_workers; w++) {
        const struct worker_facts *other = training->workers[w];
        for (unsigned i = 0; other->step == worker->step && i < other->n_shares; i++)
            if (shares_overlap(other->shares[i], share) && !shares_equal(other->shares[i], share))
                return true;
    }
    return false;
}

static uint32_t within_a_day_ms(uint32_t ms)
{
    return (uint32_t)least(ms, LIMIT_TIME_MS);
}

/* Step 1. Returns false if the worker computes a share that is of no use. */
static bool take_facts(struct core *core, struct worker *worker, const struct claim_offer *claim)
{
    struct training *training = worker->training;
    struct worker_facts *facts = &worker->facts;
    const uint64_t now_ms = core->now_ms;
    const bool waits = claim->want != WANT_NOTHING;
    if (training->saver == worker && (facts->step != claim->step || claim->sending_ms == 0))
        training->saver = NULL;
    snprintf(worker->name, sizeof worker->name, "%s", claim->name);
    utf8_clean(worker->name);
    worker->planned_steps = claim->planned_steps;
    worker->computing = claim->computing;
    worker->microbatch_max_ms = within_a_day_ms(claim->microbatch_max_ms);
    worker->busy_ms = within_a_day_ms(claim->busy_ms);
    worker->quiet_ms = within_a_day_ms(claim->quiet_ms);
    worker->deadline_ms = now_ms + within_a_day_ms(claim->wait_ms);
    training->part->job->n_waiting_claims++;
    *facts = (struct worker_facts){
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
    const struct dealing dealing = dealing_of(core, training, facts);
    bool is_of_use = true;
    for (const struct share *s = claim->shares; s < claim->shares + claim->n_shares; s++) {
        is_of_use = dealing_needs_share(&dealing, *s) && !is_dealt_otherwise(training, facts, *s);
        if (is_of_use)
            facts->shares[facts->n_shares++] = *s;
    }
    facts->is_computing = claim->is_computing && is_of_use;
    return is_of_use || !claim->is_computing;
}

void claim_take(struct core *core, const struct event *event, struct update *update)
{
    const struct claim_offer *claim = event->claim;
    struct worker *worker = &event->peer->worker;
    struct reply *reply = reply_to(update, event);
    struct training *training = training_need(core, claim->job, reply);
    if (training == NULL || check_claim(training, claim, &reply->error) != CODE_OK ||
        (worker->training != training && reserve_worker(training, &reply->error) != CODE_OK) ||
        take_plan(core, training, event, &reply->error) != CODE_OK) {
        error_prefix(&reply->error, "cannot claim work: ");
        reply_send(core, update, &update->action, reply);
        return;
    }
    job_use(core, event->peer, training->part->job);
    if (worker->facts.is_waiting) /* the worker's own memory is needed for the new answer */
        reply_send(core, update, &update->action, reply_to_claim(core, worker, &update->reply));
    if (worker->training != training)
        worker_join(core, update, training, event->peer);
    worker->request_id = event->request_id;
    placement_note_claim(training, claim, core->now_ms);
    const bool is_of_use = take_facts(core, worker, claim);
    commit_if_due(core, training);
    if (can_put_back(training, &worker->facts))
        put_back(core, update, worker, claim);
    struct deal deal = {.order = is_of_use ? ORDER_CONTINUE : ORDER_DROP};
    if (is_done(training, &worker->facts))
        deal.order = ORDER_DONE;
    if (deal.order != ORDER_CONTINUE || claim->want == WANT_NOTHING)
        answer_claim(core, update, worker, deal, NULL);
    else if (!deal_to(core, update, worker))
        wake_by(core, training, worker->deadline_ms);
    for (size_t i = 0; i < training->n_workers; i++)
        if (training->workers[i]->is_waiting && training->workers[i] != &worker->facts)
            wake_by(core, training, core->now_ms + REVIEW_MS);
}

void claim_load(struct core *core, const struct event *event, struct reply *reply)
{
    struct training *training = training_need(core, event->job, reply);
    loan_end(core, &event->peer->loan);
    reply->without_values = event->without_blobs;
    if (training != NULL && !event->without_blobs &&
        !loan_begin(&training->checkpoints, &event->peer->loan))
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "cannot load: memory is exhausted");
}

void claim_save(struct core *core, const struct event *event, struct reply *reply)
{
    const struct save_offer *offer = event->save;
    struct training *training = training_need(core, offer->job, reply);
    const struct worker *worker = &event->peer->worker;
    if (training != NULL && (training->saver != worker || worker->facts.step != offer->step ||
                             has_checkpoint_for(training, &worker->facts)))
        error_set(&reply->error, CODE_STALE_ROUND, "this worker was not told to save it");
    else if (training != NULL &&
             record_check_room(core, training->part, &reply->error) == CODE_OK &&
             checkpoints_list(core, offer, reply) == CODE_OK) {
        training->checkpoints.pending.non_finite = worker->facts.state.non_finite;
        training->checkpoints.pending.run = worker->facts.state.run;
        training_wake(core, training);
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
    const struct training *training = job != NULL ? job->training : NULL;
    if (training == NULL || (!is_save && !changes_finish(training, event->claim) &&
                             !changes_plan(training, &event->peer->worker, event->claim)))
        return NULL;
    *bytes = RECORD_OWN_BYTES +
             checkpoints_record_room(&training->checkpoints, is_save ? event->save->n_pieces : 0);
    return training->part;
}
