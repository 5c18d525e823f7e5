#include "core/requests/workers.h"

#include <stdlib.h>
#include <string.h>

#include "core/elastic/elastic_job.h"
#include "core/elastic/presence.h"
#include "core/elastic/saves.h"
#include "core/requests/reply.h"
#include "core/rounds/memory.h"
#include "core/rounds/partial_sums.h"
#include "core/state.h"

enum {
    REPORTER_LAG_STEPS = 5,
    SAME_MOMENT_MS = 1000
};

static struct peer *peer_of_worker(struct worker *worker)
{
    return list_entry(worker, struct peer, worker);
}

static void end_wait(struct worker *worker)
{
    if (worker->status.is_waiting)
        worker->elastic->part->job->n_waiting_claims--;
    worker->status.is_waiting = false;
}

struct reply *reply_to_claim(struct core *core, struct worker *worker, struct reply *reply)
{
    const struct event event = {.kind = EVENT_CLAIM,
                                .now_ms = core->now_ms,
                                .peer = peer_of_worker(worker),
                                .request_id = worker->request_id,
                                .claim =
                                    &(struct claim_offer){.job = worker->elastic->part->job->name}};
    end_wait(worker);
    reply_begin(reply, &event);
    reply->part = worker->elastic->part;
    reply->claim.order = ORDER_CONTINUE;
    reply->unrecorded = true; /* only ORDER_DONE depends on records */
    return reply;
}

static void note_assignment(struct worker *worker, struct assignment assignment)
{
    struct worker_status *status = &worker->status;
    status->assignments[status->n_assignments++] = assignment;
    status->is_computing = true;
    status->ready_ms += assignment.microbatches * status->microbatch_us / 1000;
    worker->computing = assignment.first;
    worker->assigned += assignment.microbatches;
    statistics_note_assignment(worker, assignment.microbatches);
}

static void note_start(struct worker *worker, uint64_t step)
{
    struct coordination *placement = &worker->elastic->placement;
    placement->started_steps = most(placement->started_steps, step + 1);
    if (step == elastic_job_steps_done(worker->elastic))
        worker->loads = 0;
}

/* Notes what the worker will do after the order, until it reports again. */
static void follow_order(struct core *core, struct worker *worker, struct decision decision)
{
    struct worker_status *status = &worker->status;
    worker->presence.seen_ms = core->now_ms;
    if (decision.order == ORDER_CONTINUE)
        return;
    status->heard_ms = status->ready_ms = core->now_ms;
    status->quiet_ms = (uint32_t)((status->microbatch_us + 999) / 1000);
    if (decision.order == ORDER_DONE && worker->is_in_step) {
        status->step++;
        status->n_assignments = 0;
        status->is_computing = false;
        status->link_free_ms = core->now_ms;
        status->quiet_ms = worker->quiet_ms;
        status->ready_ms += worker->busy_ms;
        worker->assigned_before = worker->assigned;
        worker->assigned = 0;
    } else if (decision.order == ORDER_COMPUTE) {
        note_assignment(worker, decision.assignment);
    } else if (decision.order == ORDER_START) {
        status->is_idle = false;
        status->quiet_ms = 0;
        worker->is_in_step = true;
        worker->presence.placement = worker->elastic->placement.id;
        note_start(worker, worker->position.step);
    } else if (decision.order == ORDER_WRITE) {
        worker->elastic->files.writer = worker;
    } else if (decision.order == ORDER_LOAD) {
        worker->loads++;
    } else if (decision.order == ORDER_HASH) {
        status->is_idle = worker->want != WANT_STEP;
    } else if (decision.order == ORDER_SAVE && worker->want == WANT_STEP) {
        /* After a short save, the worker can still compute its part of the step. */
        status->is_idle = false;
        status->quiet_ms = saves_expected_ms(worker);
        status->ready_ms += status->quiet_ms;
    }
}

/* The role begins after the steps that earlier reporters have made or kept, unless the job has
 * gone back since. */
static void appoint_reporter(struct elastic_job *elastic, struct worker *worker)
{
    elastic->reporter = worker;
    worker->reports_from = least(elastic->unreported_step, elastic->placement.reached_step);
    worker->reports_until = UINT64_MAX;
}

/* The reporter keeps the steps before `step`. */
static void dismiss_reporter(struct elastic_job *elastic, uint64_t step)
{
    elastic->unreported_step = most(step, elastic->reporter->reports_from);
    elastic->reporter->reports_until = elastic->unreported_step;
    elastic->reporter = NULL;
}

/* A reporter that falls behind, as by an evaluation or a freeze, loses that role to one that keeps
 * up. It must still report the steps up to then, which the other workers have passed in silence. */
static void update_reporter(struct elastic_job *elastic, struct worker *worker)
{
    const uint64_t done = elastic_job_steps_done(elastic);
    const struct worker *reporter = elastic->reporter;
    const bool keeps_up = worker_has_position(worker) && worker->position.step + 1 >= done;
    if (!keeps_up || worker->want == WANT_RESULT)
        return;
    if (reporter != NULL && reporter->want == WANT_RESULT)
        dismiss_reporter(elastic, reporter->position.step);
    else if (reporter != NULL && reporter->status.step + REPORTER_LAG_STEPS < done)
        dismiss_reporter(elastic, worker->position.step);
    if (elastic->reporter == NULL)
        appoint_reporter(elastic, worker);
}

static bool reports_its_step(const struct worker *worker)
{
    const uint64_t step = worker->position.step;
    return step >= worker->reports_from && step < worker->reports_until;
}

void answer_claim(struct core *core, struct update *update, struct worker *worker,
                  struct decision decision)
{
    const struct death *death = elastic_job_worst_death(worker->elastic);
    struct reply *reply = reply_to_claim(core, worker, &worker->reply);
    update_reporter(worker->elastic, worker);
    reply->claim = (struct claim_answer){.order = decision.order,
                                         .assignment = decision.assignment,
                                         .is_reporter = reports_its_step(worker)};
    reply->claim.part = scheduler_part(worker->elastic->workers, worker->elastic->n_workers,
                                       &worker->status, worker->elastic->spec.microbatches);
    reply->claim.hardware = worker_trait_since(&worker->elastic->hardware, worker->position.step);
    reply->claim.libraries = worker_trait_since(&worker->elastic->libraries, worker->position.step);
    if (decision.order == ORDER_MOVE)
        reply->claim.successor = worker->elastic->placement.successor;
    /* Only a step that has committed a checkpoint waits for the disk. */
    reply->unrecorded =
        decision.order != ORDER_DONE ||
        (worker->is_in_step && worker->position.step != worker->elastic->checkpoints.current.step);
    if (decision.order == ORDER_COMPUTE && death != NULL &&
        assignments_overlap(decision.assignment, (struct assignment){death->microbatch, 1})) {
        reply->claim.deaths = death->count;
        reply->claim.fatal = death->microbatch;
    }
    follow_order(core, worker, decision);
    reply_send(core, update, &worker->action, reply);
}

void answer_add_next_assignment(struct worker *worker, struct assignment assignment)
{
    worker->reply.claim.assignment = assignment;
    note_start(worker, worker->status.step);
    note_assignment(worker, assignment);
}

void refuse_claim(struct core *core, struct update *update, struct worker *worker, enum code code,
                  const char *why)
{
    struct reply *reply = reply_to_claim(core, worker, &worker->reply);
    error_set(&reply->error, code, "cannot claim work: %s", why);
    reply_send(core, update, &worker->action, reply);
}

void claims_refuse(struct core *core, struct update *update, struct elastic_job *elastic,
                   enum code code, const char *why)
{
    for (size_t i = 0; i < elastic->n_workers; i++)
        if (elastic->workers[i]->is_waiting)
            refuse_claim(core, update, worker_at(elastic, i), code, why);
}

void worker_leave(struct core *core, struct worker *worker)
{
    struct elastic_job *elastic = worker->elastic;
    size_t i = 0;
    statistics_note_departure(worker, false, core->now_ms);
    while (elastic->workers[i] != &worker->status)
        i++;
    memmove(&elastic->workers[i], &elastic->workers[i + 1],
            (--elastic->n_workers - i) * sizeof *elastic->workers);
    if (elastic->save.saver == worker)
        elastic->save.saver = NULL;
    if (elastic->files.writer == worker)
        elastic->files.writer = NULL;
    if (elastic->reporter == worker)
        dismiss_reporter(elastic, worker->position.step);
    elastic->left_ms = core->now_ms;
    elastic_job_wake(core, elastic);
    end_wait(worker);
    worker->elastic = NULL;
}

void worker_dismiss(struct core *core, struct update *update, struct worker *worker)
{
    if (worker->status.is_waiting)
        answer_claim(core, update, worker, (struct decision){.order = ORDER_CONTINUE});
    worker_leave(core, worker);
}

/* Counts a worker that died in its micro-batch. A new entry replaces the oldest or rarest one.
 * Workers that end together, as at a time limit, inherit each other's micro-batch and count once. */
static void note_death(const struct worker *worker, uint64_t now_ms)
{
    struct elastic_job *elastic = worker->elastic;
    const uint64_t step = worker->status.step;
    const uint32_t microbatch = worker->computing;
    struct death *entry = elastic->deaths;
    for (struct death *d = elastic->deaths; d < elastic->deaths + REMEMBERED_DEATHS; d++) {
        if (d->step == step && d->microbatch == microbatch) {
            if (worker->joined_ms >= d->at_ms || now_ms >= d->at_ms + SAME_MOMENT_MS)
                *d = (struct death){step, microbatch, d->count + 1, now_ms};
            return;
        }
        if (d->step != entry->step ? d->step < entry->step : d->count < entry->count)
            entry = d;
    }
    *entry = (struct death){step, microbatch, 1, now_ms};
}

void worker_disconnect(struct core *core, struct worker *worker)
{
    presence_end(&worker->presence);
    if (worker->elastic == NULL)
        return;
    /* A worker with an assignment of the next step may still have been in its update. */
    if (worker->status.is_computing &&
        worker->position.step >= elastic_job_steps_done(worker->elastic))
        note_death(worker, core->now_ms);
    statistics_note_departure(worker, worker->want != WANT_RESULT && worker->want != WANT_COPY,
                              core->now_ms);
    worker_leave(core, worker);
}

enum code reserve_worker(struct elastic_job *elastic, struct error *error)
{
    if (elastic->n_workers == LIMIT_WORKERS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "the job has %d workers already",
                         LIMIT_WORKERS);
    if (elastic->n_workers < elastic->capacity)
        return CODE_OK;
    const size_t capacity = 2 * elastic->capacity + 4;
    struct worker_status **workers = realloc(elastic->workers, capacity * sizeof *workers);
    if (workers == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    elastic->workers = workers;
    struct held_assignment *scratch =
        realloc(elastic->scratch, capacity * LIMIT_HELD_ASSIGNMENTS * sizeof *scratch);
    if (scratch == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    elastic->scratch = scratch;
    elastic->capacity = capacity;
    return CODE_OK;
}

/* A client that has connected again may have left its old connection open. */
void worker_join(struct core *core, struct update *update, struct elastic_job *elastic,
                 struct peer *peer)
{
    struct worker *worker = &peer->worker;
    if (worker->elastic != NULL)
        worker_leave(core, worker);
    for (size_t i = elastic->n_workers; i-- > 0 && peer->client_id != 0;) {
        struct worker *older = worker_at(elastic, i);
        if (peer_of_worker(older)->client_id == peer->client_id) {
            worker_dismiss(core, update, older);
            presence_end(&older->presence);
        }
    }
    worker->elastic = elastic;
    worker->joined_ms = core->now_ms;
    worker->number = 0;
    worker->reports_from = worker->reports_until = 0;
    worker->times = (struct step_times){0};
    worker->state.is_known = worker->gives_witness = false;
    worker->assigned = worker->assigned_before = 0;
    worker->save_ms = 0;
    worker->n_paths = 0;
    worker->exchange_ms = 0;
    elastic->workers[elastic->n_workers++] = &worker->status;
}
