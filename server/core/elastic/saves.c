#include "core/elastic/saves.h"

#include "core/elastic/placements.h"
#include "core/elastic/presence.h"
#include "core/elastic/server_choice.h"
#include "core/elastic/witnesses.h"
#include "core/rounds/memory.h"
#include "core/state.h"

enum {
    VOTERS_MIN = 3, /* of two workers that differ, neither is known to be right */
    VOTE_MS = 5000,
    /* For a result, which no later checkpoint repairs, and for a state with new NaNs. */
    LONG_VOTE_MS = 60000,
    /* The time between checkpoints, in saves: normally, and if somebody waits for one. */
    INTERVAL_SAVES = 20,
    URGENT_INTERVAL_SAVES = 4,
    FILE_INTERVAL_MS_MIN = 300000, /* a mount with a cache hides what a write costs */
    NEW_SAVER_FACTOR = 4, /* a worker's first save counts as at most so many of the job's last */
    /* A state with AdamW has the bytes of 3 gradients, and rounding shrinks a push to a quarter. */
    SAVE_PUSHES_MAX = 16,
    SAVE_PUSHES_MIN = 3,
    VOTE_ROUND_TRIPS = 3, /* that a step with a vote needs beyond an ordinary one */
    INTERVAL_MS_MIN = 250 /* a save of a tiny state costs more than its upload shows */
};

/* The lineage matters, because two groups of workers can reach one step with different states. A new
 * worker has no position, whatever its claim says. */
static bool is_at_order(const struct worker *worker)
{
    const struct save_order *save = &worker->elastic->save;
    const bool has_position = worker->position.step == save->position.step &&
                              worker->position.lineage == save->position.lineage;
    return save->stage != SAVE_NONE && worker->want != WANT_STATE && has_position;
}

static bool has_voted(const struct worker *worker)
{
    return is_at_order(worker) && worker->state.is_known;
}

static bool is_uploaded(const struct elastic_job *elastic)
{
    return elastic->save.stage == SAVE_LISTED && checkpoints_can_commit(&elastic->checkpoints);
}

/* No step follows this worker's state, so a commit that waited for a mean would never come. */
static bool wants_commit(const struct worker *worker)
{
    return worker->want == WANT_RESULT || worker->want == WANT_COPY || worker->want == WANT_BEGIN;
}

/* -- The vote -- */

static unsigned count_votes(const struct elastic_job *elastic, uint64_t hash)
{
    unsigned n = 0;
    for (size_t i = 0; i < elastic->n_workers; i++)
        n += has_voted(worker_at(elastic, i)) && worker_at(elastic, i)->state.hash == hash;
    return n;
}

/* A save over a slow link can take longer than a micro-batch. The saver then misses its share of the
 * step, and with one micro-batch for each worker, that doubles the step. */
static bool saves_sooner(const struct worker *worker, const struct worker *other)
{
    if (worker_is_beside_coordinator(worker) != worker_is_beside_coordinator(other))
        return worker_is_beside_coordinator(worker);
    return worker->status.push_ms < other->status.push_ms;
}

/* Of the states with the fewest NaNs, the one with most votes. Of its workers, the one that saves
 * soonest. NULL: no worker that has voted waits. */
static struct worker *leading_voter(const struct elastic_job *elastic)
{
    struct worker *best = NULL;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        struct worker *worker = worker_at(elastic, i);
        /* A worker that has begun its step may have changed its state, and cannot save it. */
        if (!has_voted(worker) || !worker->status.is_waiting || worker->is_in_step)
            continue;
        if (best == NULL || worker->state.non_finite < best->state.non_finite)
            best = worker;
        else if (worker->state.hash == best->state.hash)
            best = saves_sooner(worker, best) ? worker : best;
        else if (worker->state.non_finite == best->state.non_finite &&
                 count_votes(elastic, worker->state.hash) > count_votes(elastic, best->state.hash))
            best = worker;
    }
    return best;
}

/* Will the worker still pass the ordered position, between two steps? */
static bool may_vote_later(const struct worker *worker)
{
    const struct elastic_job *elastic = worker->elastic;
    if (is_at_order(worker))
        return !worker->state.is_known && !worker->is_in_step;
    return worker_has_position(worker) && worker->want != WANT_RESULT &&
           worker->position.step < elastic->save.position.step;
}

static bool keeps_up(const struct worker *worker)
{
    return worker->position.step + 1 >= worker->elastic->save.position.step;
}

/* The number of workers whose vote is worth a wait. A worker that is far behind would delay each
 * checkpoint, so it counts only if no later checkpoint can repair a wrong winner. */
static unsigned count_missing_votes(const struct core *core, const struct elastic_job *elastic,
                                    bool has_new_nans, bool is_long)
{
    unsigned missing = 0;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        const bool is_awaited_for_result = is_long && worker_is_responsive(worker, core->now_ms);
        if (may_vote_later(worker))
            missing += has_new_nans || keeps_up(worker) || is_awaited_for_result;
    }
    return missing;
}

/* The vote keeps one faulty device from replacing the model of all workers. */
static bool vote_is_over(const struct core *core, const struct worker *leader)
{
    const struct elastic_job *elastic = leader->elastic;
    const struct checkpoint *current = &elastic->checkpoints.current;
    const bool has_new_nans =
        current->blobs != NULL && leader->state.non_finite > current->non_finite;
    const bool is_long = has_new_nans || (leader->want == WANT_RESULT && !leader->is_leaving);
    const unsigned missing = count_missing_votes(core, elastic, has_new_nans, is_long);
    unsigned voted = 0;
    for (size_t i = 0; i < elastic->n_workers; i++)
        voted += has_voted(worker_at(elastic, i));
    /* A first state has no rivals, and a copy has won its vote on a different server. */
    if (!worker_has_position(leader) || missing == 0)
        return true;
    /* A frozen worker must not hold the step for ever. */
    if (core->now_ms >= elastic->save.ordered_ms + (is_long ? LONG_VOTE_MS : VOTE_MS))
        return true;
    if (has_new_nans) /* any missing worker may have a sound state, which would win alone */
        return false;
    return voted + missing < VOTERS_MIN || count_votes(elastic, leader->state.hash) > 1;
}

/* Returns until when the order waits for the vote of a worker beside the coordinator, or 0. That
 * wait is never longer than the leader's save would be. */
static uint64_t better_saver_due_ms(const struct core *core, const struct worker *leader)
{
    const struct elastic_job *elastic = leader->elastic;
    const uint64_t wait_ms = least((uint64_t)leader->status.push_ms * SAVE_PUSHES_MIN, VOTE_MS);
    if (!worker_has_position(leader) || worker_is_beside_coordinator(leader))
        return 0;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        const bool comes_soon = may_vote_later(worker) && keeps_up(worker) &&
                                worker_is_responsive(worker, core->now_ms);
        if (comes_soon && worker_is_beside_coordinator(worker))
            return elastic->save.ordered_ms + wait_ms;
    }
    return 0;
}

uint64_t saves_next_review_ms(const struct core *core, const struct elastic_job *elastic)
{
    const struct worker *leader =
        elastic->save.stage == SAVE_VOTING ? leading_voter(elastic) : NULL;
    const uint64_t due_ms = leader == NULL ? 0 : better_saver_due_ms(core, leader);
    return due_ms > core->now_ms ? due_ms : NO_WAKE;
}

static void choose_saver(struct core *core, struct elastic_job *elastic)
{
    struct save_order *save = &elastic->save;
    struct worker *leader = leading_voter(elastic);
    if (leader == NULL)
        return;
    if (save->stage == SAVE_VOTING && !vote_is_over(core, leader))
        return;
    if (save->stage == SAVE_VOTING && core->now_ms < better_saver_due_ms(core, leader))
        return;
    /* A late voter replaces the winner only with fewer NaNs. Any other change would restart the
     * upload again and again. */
    if (save->stage != SAVE_VOTING && leader->state.non_finite >= save->winner.non_finite)
        return;
    save->stage = SAVE_ASSIGNED;
    save->saver = leader;
    save->retries_end_ms = 0;
    save->winner = leader->state;
    elastic_job_wake(core, elastic);
}

/* -- The order -- */

/* Can this worker still carry the order to its commit? An order holds its step, so one that nobody
 * carries would stop the job. */
static bool carries_order(const struct core *core, const struct worker *worker)
{
    const struct elastic_job *elastic = worker->elastic;
    const struct save_order *save = &elastic->save;
    if (!is_at_order(worker) || !worker_is_responsive(worker, core->now_ms))
        return false;
    /* After a failover, the ordered step may never get a mean. */
    if (worker_has_position(worker) && !placement_continues_worker(worker))
        return false;
    /* If all workers with the uploaded state have ended, that state may be what has ended them. */
    if (is_uploaded(elastic))
        return has_voted(worker) && worker->state.hash == save->winner.hash;
    return !worker->is_in_step && (save->stage == SAVE_VOTING || worker == save->saver);
}

/* A commit replaces the last good checkpoint. So it usually waits until the state has given finite
 * gradients. It does not wait if the job may not live that long, or if somebody waits for it. */
static bool is_commit_due(const struct elastic_job *elastic)
{
    const struct save_order *save = &elastic->save;
    bool is_urgent = !elastic->timer.has_saved || elastic->has_finish ||
                     elastic->timer.wanted_step > elastic->checkpoints.current.step;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (is_at_order(worker) && wants_commit(worker))
            return true;
        /* The losers of the vote wait for the commit, so the winner computes the step alone. If all
         * have got SIGTERM, it is killed before the mean, and the upload would be in vain. */
        is_urgent |= worker->is_leaving;
    }
    const bool has_mean = save->position.step < elastic_job_steps_done(elastic);
    const bool has_new_nans = save->winner.non_finite > elastic->checkpoints.current.non_finite;
    return has_mean || (is_urgent && !has_new_nans);
}

static bool vote_has_losers(const struct elastic_job *elastic)
{
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (has_voted(worker) && worker->state.hash != elastic->save.winner.hash)
            return true;
    }
    return false;
}

static void end_order(struct core *core, struct elastic_job *elastic)
{
    elastic->save = (struct save_order){.stage = SAVE_NONE};
    elastic_job_wake(core, elastic);
}

void saves_review(struct core *core, struct elastic_job *elastic)
{
    struct save_order *save = &elastic->save;
    bool is_carried = false;
    if (save->stage == SAVE_NONE)
        return;
    for (size_t i = 0; i < elastic->n_workers && !is_carried; i++)
        is_carried = carries_order(core, worker_at(elastic, i));
    /* The result of finish() is final. Only a state of its step with fewer NaNs may replace it. */
    const bool would_replace_result =
        elastic_job_has_ended(elastic) && save->position.step != elastic->checkpoints.current.step;
    if (!is_carried || would_replace_result) {
        end_order(core, elastic);
        return;
    }
    choose_saver(core, elastic);
    if (!is_uploaded(elastic))
        return;
    save->saver = NULL;
    if (!is_commit_due(elastic))
        return;
    checkpoints_commit(core, &elastic->checkpoints);
    witness_follow_commit(elastic);
    elastic->timer.stall_ms = vote_has_losers(elastic) ? core->now_ms - save->ordered_ms : 0;
    elastic->timer.has_saved = true;
    elastic->timer.saved_ms = core->now_ms;
    elastic_job_record(core, elastic);
    end_order(core, elastic);
}

bool saves_hold_step(const struct elastic_job *elastic, uint64_t step)
{
    return elastic->save.stage != SAVE_NONE && elastic->save.position.step == step;
}

void saves_note_list(struct elastic_job *elastic)
{
    struct save_order *save = &elastic->save;
    struct checkpoint *pending = &elastic->checkpoints.pending;
    pending->lineage = save->position.lineage;
    pending->non_finite = save->winner.non_finite;
    save->winner.hash = save->saver->state.hash = pending->hash;
    save->stage = SAVE_LISTED;
}

void saves_note_attempt(struct core *core, struct worker *saver)
{
    struct save_order *save = &saver->elastic->save;
    if (save->retries_end_ms == 0)
        save->retries_end_ms = core->now_ms + saver->presence.valid_ms;
    else if (core->now_ms > save->retries_end_ms && !is_uploaded(saver->elastic))
        end_order(core, saver->elastic);
}

/* -- When a checkpoint is due -- */

/* The worker can reach the open step neither from its own state nor from the checkpoint. */
static bool is_stranded(const struct worker *worker)
{
    return !placement_offers_checkpoint(worker->elastic, worker) &&
           !(worker_has_position(worker) && placement_continues_worker(worker));
}

void saves_restart_timer(struct elastic_job *elastic, uint64_t now_ms)
{
    elastic->timer.started_ms = now_ms;
    elastic->timer.has_saved = false;
    elastic->timer.was_interrupted = elastic_job_steps_done(elastic) > 0;
}

void saves_make_due(struct elastic_job *elastic)
{
    elastic->timer.has_saved = false;
}

uint32_t saves_expected_ms(const struct worker *worker)
{
    return worker->save_ms != 0 ? worker->save_ms : worker->elastic->timer.last_ms;
}

/* The server never sees the checkpoint folder, so it knows only what claims report. */
static void note_folder(struct worker *worker, const struct claim_saves *claim, uint64_t now_ms)
{
    struct folder_report *files = &worker->elastic->files;
    worker->can_write_file = claim->can_write_file;
    if (files->writer == worker) /* a worker claims again only after the end of its write */
        files->writer = NULL;
    if (claim->file_step > files->step) {
        files->step = claim->file_step;
        files->age_s = claim->file_age_s;
        files->reported_ms = now_ms;
    }
    if (claim->write_ms > 0) {
        files->written_ms = now_ms;
        files->cost_ms = (uint32_t)least(files->last_ms, claim->write_ms);
        files->last_ms = claim->write_ms;
    }
}

/* One freeze within a save must not postpone all checkpoints. So the cost is at most what an
 * earlier save or the worker's link explains. The earlier save alone would not do: the first state
 * lacks the optimizer's arrays, and a worker beside the coordinator saves without a link. */
static uint64_t save_cost_ms(const struct worker *worker, uint32_t save_ms)
{
    const uint64_t last_ms = worker->elastic->timer.last_ms;
    const uint64_t before_ms = worker->save_ms != 0 ? worker->save_ms : last_ms * NEW_SAVER_FACTOR;
    const uint64_t link_ms = (uint64_t)worker->status.push_ms * SAVE_PUSHES_MAX;
    if (before_ms == 0)
        return save_ms;
    return least(save_ms, most(before_ms, link_ms));
}

void saves_note_claim(struct worker *worker, const struct claim_saves *claim, uint64_t now_ms)
{
    struct save_timer *timer = &worker->elastic->timer;
    note_folder(worker, claim, now_ms);
    if (claim->save_ms > 0) {
        timer->cost_ms = save_cost_ms(worker, claim->save_ms);
        timer->last_ms = worker->save_ms = claim->save_ms;
    }
}

/* The saver is usually beside the coordinator, so the time of its save lacks what the vote costs the
 * distant workers. */
static uint64_t vote_cost_ms(const struct elastic_job *elastic)
{
    uint64_t round_trip_ms = 0;
    for (size_t i = 0; i < elastic->n_workers; i++)
        round_trip_ms = most(round_trip_ms, elastic->workers[i]->long_path_ms);
    return VOTE_ROUND_TRIPS * round_trip_ms;
}

static bool worker_wants_checkpoint(const struct worker *worker, uint64_t vote_ms, uint64_t now_ms)
{
    const struct elastic_job *elastic = worker->elastic;
    const struct save_timer *timer = &elastic->timer;
    const uint64_t age_ms = now_ms - timer->saved_ms, every = worker->checkpoint_every;
    /* A worker on a slow link may never catch up, and must not make the others save all the time. */
    if (is_stranded(worker))
        return age_ms >= timer->cost_ms * URGENT_INTERVAL_SAVES << least(worker->loads, 16);
    if (!worker_has_position(worker))
        return false;
    if (every != 0)
        return elastic_job_steps_done(elastic) / every > elastic->checkpoints.current.step / every;
    /* A job that was interrupted once may never run for the usual interval. */
    const uint64_t doubled_ms =
        timer->was_interrupted ? left_of(timer->saved_ms, timer->started_ms) : UINT64_MAX;
    const uint64_t usual_ms = most(most(timer->cost_ms, timer->stall_ms), vote_ms) * INTERVAL_SAVES;
    return age_ms >= most(least(usual_ms, doubled_ms), INTERVAL_MS_MIN);
}

/* A worker that has its assignment from ORDER_DONE begins the step without a further claim. */
static bool has_begun_step(const struct worker *worker, uint64_t step)
{
    const bool has_assignment = worker->status.step == step && worker->status.is_computing;
    return has_assignment || (worker->is_in_step && worker->position.step == step);
}

/* For the open step. Once a worker has begun the step, it is too late for a vote. */
static bool is_checkpoint_due(const struct core *core, const struct elastic_job *elastic)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    const struct save_timer *timer = &elastic->timer;
    const uint64_t step = elastic_job_steps_done(elastic);
    const bool export_waits =
        timer->wanted_step > current->step &&
        core->now_ms - timer->saved_ms >= timer->cost_ms * URGENT_INTERVAL_SAVES;
    /* The worker that has called finish() may have died before its upload. */
    const bool lacks_result = elastic->has_finish && step >= elastic->finish_step;
    const uint64_t vote_ms = vote_cost_ms(elastic);
    bool is_due = !timer->has_saved || export_waits || lacks_result;
    if (current->blobs != NULL && current->step >= step) /* this step is saved already */
        return false;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (!worker_is_responsive(worker, core->now_ms))
            continue;
        if (has_begun_step(worker, step) && !is_stranded(worker))
            return false;
        is_due |= worker_wants_checkpoint(worker, vote_ms, core->now_ms);
    }
    return is_due;
}

bool saves_need_claim(const struct core *core, const struct elastic_job *elastic)
{
    /* A worker that has missed the vote for this step's checkpoint must compare its state. */
    const bool is_saved = elastic->checkpoints.current.step >= elastic_job_steps_done(elastic);
    if (elastic->save.stage != SAVE_NONE || elastic->has_finish || is_saved)
        return true;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        if (worker->is_leaving && worker_is_responsive(worker, core->now_ms))
            return true; /* it will save its state, which needs a vote */
    }
    return is_checkpoint_due(core, elastic);
}

static bool has_file_writer(const struct core *core, const struct folder_report *files)
{
    return files->writer != NULL && worker_is_responsive(files->writer, core->now_ms);
}

/* Files follow the checkpoints' timer, with a longer limit. */
static bool is_file_due(const struct core *core, const struct elastic_job *elastic)
{
    const struct folder_report *files = &elastic->files;
    const uint64_t limit_ms = most((uint64_t)files->cost_ms * INTERVAL_SAVES, FILE_INTERVAL_MS_MIN);
    /* All machines may be lost soon after each start, and the job must still make progress. */
    const uint64_t young_ms = left_of(files->written_ms, elastic->timer.started_ms) / 2;
    return files->step < elastic_job_steps_done(elastic) && !has_file_writer(core, files) &&
           core->now_ms - files->written_ms >= least(limit_ms, young_ms);
}

/* For a worker that may start its step. Each later worker resumes from a file without a vote. So its
 * state must have won one, and must not have new NaNs. */
static bool should_write_file(const struct core *core, const struct worker *worker)
{
    const struct elastic_job *elastic = worker->elastic;
    const uint64_t agreed =
        is_at_order(worker) ? elastic->save.winner.hash : elastic->checkpoints.current.hash;
    const bool has_won = worker->state.is_known && worker->state.hash == agreed;
    const bool has_new_nans = worker->state.non_finite > elastic->checkpoints.current.non_finite;
    const bool is_before_open_step =
        worker->want == WANT_STEP && worker->position.step == elastic_job_steps_done(elastic);
    if (!worker->can_write_file || !has_won || has_new_nans)
        return false;
    return is_before_open_step && is_file_due(core, elastic);
}

/* -- Directions -- */

static void order_checkpoint(struct core *core, struct worker *worker)
{
    struct elastic_job *elastic = worker->elastic;
    if (elastic->save.stage != SAVE_NONE) /* the job has room for one pending checkpoint */
        return;
    elastic->save = (struct save_order){
        .stage = SAVE_VOTING, .position = worker->position, .ordered_ms = core->now_ms};
    choose_saver(core, elastic);
}

/* The part of a worker in the order of its position. ORDER_START: its state has won. */
static enum order take_part_in_order(const struct worker *worker)
{
    const struct save_order *save = &worker->elastic->save;
    if (!worker->state.is_known)
        return ORDER_HASH;
    if (save->saver == worker)
        return ORDER_SAVE;
    /* A loser must not begin the step: it could then no longer load the winner's state. */
    const bool agrees = save->stage != SAVE_VOTING && worker->state.hash == save->winner.hash;
    return agrees && worker->want == WANT_STEP ? ORDER_START : ORDER_CONTINUE;
}

static enum order await_checkpoint(struct core *core, struct worker *worker)
{
    order_checkpoint(core, worker);
    return is_at_order(worker) ? take_part_in_order(worker) : ORDER_CONTINUE;
}

/* The job has a checkpoint of the worker's step. `next`: the order if the worker keeps its state */
static enum order compare_with_checkpoint(struct core *core, struct worker *worker, enum order next)
{
    const struct elastic_job *elastic = worker->elastic;
    const struct checkpoint *current = &elastic->checkpoints.current;
    if (!worker->state.is_known)
        return ORDER_HASH;
    if (worker->state.hash == current->hash)
        return next;
    if (worker->state.non_finite >= current->non_finite) /* that repairs replica divergence */
        return ORDER_LOAD;
    /* The worker was late for the vote, and has fewer NaNs. It may have the only sound state. */
    const bool can_replace = placement_continues(elastic, worker->position) &&
                             (elastic->save.stage == SAVE_NONE || is_at_order(worker));
    if (can_replace)
        return await_checkpoint(core, worker);
    return next;
}

static enum order direct_to_step(struct core *core, struct worker *worker)
{
    const struct elastic_job *elastic = worker->elastic;
    const struct checkpoint *current = &elastic->checkpoints.current;
    const uint64_t step = worker->position.step;
    const bool continues = placement_continues(elastic, worker->position);
    if (elastic_job_has_ended(elastic)) /* the last steps are replayed, so programs see them */
        return continues && step < current->step && step < elastic_job_steps_done(elastic)
                   ? ORDER_START
                   : ORDER_LOAD;
    /* The worker's gradients would belong to a different state than those of the others. */
    if (!continues)
        return placement_offers_checkpoint(elastic, worker) ? ORDER_LOAD : ORDER_CONTINUE;
    if (worker->want == WANT_RESUME) /* within a step, the state is neither hashed nor saved */
        return ORDER_START;
    if (step == elastic_job_steps_done(elastic) && is_checkpoint_due(core, elastic))
        order_checkpoint(core, worker);
    if (is_at_order(worker))
        return take_part_in_order(worker);
    /* A worker that has missed the vote compares its state now, or it would keep a wrong one. */
    if (step == current->step && placement_continues_checkpoint(elastic))
        return compare_with_checkpoint(core, worker, ORDER_START);
    return ORDER_START;
}

/* The job has a checkpoint of the step at which the worker leaves. The servers may go, too, so the
 * folder needs that step. Only one worker writes it, because all share the folder's bandwidth. */
static enum order direct_to_last_file(struct core *core, struct worker *worker)
{
    const struct folder_report *files = &worker->elastic->files;
    const bool is_being_written =
        has_file_writer(core, files) && files->writer->position.step >= worker->position.step;
    if (!worker->can_write_file || files->step >= worker->position.step || is_being_written)
        return ORDER_DONE;
    return compare_with_checkpoint(core, worker, ORDER_WRITE);
}

static enum order direct_to_result(struct core *core, struct worker *worker)
{
    const struct elastic_job *elastic = worker->elastic;
    const struct checkpoint *current = &elastic->checkpoints.current;
    /* No step would show whether new NaNs are a fault, so the last checkpoint stays. */
    const bool has_new_nans = worker->state.is_known && current->blobs != NULL &&
                              worker->state.non_finite > current->non_finite;
    if (worker->is_leaving && has_new_nans)
        return ORDER_DONE;
    if (is_at_order(worker))
        return take_part_in_order(worker);
    if (worker->is_leaving && current->step == worker->position.step)
        return direct_to_last_file(core, worker);
    /* A state that is not on the placement is behind that of the workers who are. */
    const bool is_needless =
        current->step > worker->position.step || !placement_continues(elastic, worker->position);
    if (worker->is_leaving && is_needless)
        return ORDER_DONE;
    /* All workers must end with the same bits, also one that has missed the vote. */
    if (current->blobs != NULL && current->step == worker->position.step)
        return compare_with_checkpoint(core, worker, ORDER_DONE);
    if (elastic_job_has_ended(elastic)) /* a different worker has called finish() at another step */
        return ORDER_LOAD;
    if (current->step > worker->position.step) /* other workers plan more steps */
        return ORDER_DONE;
    if (!placement_continues(elastic, worker->position)) /* the workers on it provide the result */
        return ORDER_CONTINUE;
    return await_checkpoint(core, worker);
}

/* A first state never replaces a checkpoint: of two workers that begin at once, one loses. A copy
 * replaces only an earlier checkpoint, or one of its step with more NaNs. */
static bool needs_copy(const struct elastic_job *elastic, const struct worker *worker)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    if (current->blobs == NULL || worker->want == WANT_BEGIN)
        return current->blobs == NULL;
    if (current->step == worker->position.step)
        return worker->state.non_finite < current->non_finite;
    return current->step < worker->position.step && !elastic_job_has_ended(elastic);
}

/* An old checkpoint is of no use to a new worker while other workers are about to save a newer. */
static bool has_state_for_newcomer(const struct core *core, const struct elastic_job *elastic)
{
    if (elastic->checkpoints.current.blobs == NULL)
        return false;
    return placement_continues_checkpoint(elastic) || elastic_job_has_ended(elastic) ||
           !placement_has_worker(elastic, core->now_ms);
}

enum order saves_direct(struct core *core, struct worker *worker)
{
    switch (worker->want) {
    case WANT_STATE:
        return has_state_for_newcomer(core, worker->elastic) ? ORDER_LOAD : ORDER_CONTINUE;
    case WANT_BEGIN:
    case WANT_COPY:
        if (!needs_copy(worker->elastic, worker))
            return ORDER_DONE;
        return await_checkpoint(core, worker);
    case WANT_RESULT:
        return direct_to_result(core, worker);
    default: {
        const enum order order = direct_to_step(core, worker);
        return order == ORDER_START && should_write_file(core, worker) ? ORDER_WRITE : order;
    }
    }
}
