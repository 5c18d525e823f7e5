#include "core/requests/workers.h"

#include <stdlib.h>
#include <string.h>

#include "core/elastic/elastic_job.h"
#include "core/requests/reply.h"
#include "core/rounds/memory.h"
#include "core/rounds/partial_sums.h"
#include "core/state.h"

static struct peer *peer_of_worker(struct worker *worker)
{
    return list_entry(worker, struct peer, worker);
}

static void end_wait(struct worker *worker)
{
    if (worker->facts.is_waiting)
        worker->training->part->job->n_waiting_claims--;
    worker->facts.is_waiting = false;
}

struct reply *reply_to_claim(struct core *core, struct worker *worker, struct reply *reply)
{
    const struct event event = {
        .kind = EVENT_CLAIM,
        .now_ms = core->now_ms,
        .peer = peer_of_worker(worker),
        .request_id = worker->request_id,
        .claim = &(struct claim_offer){.job = worker->training->part->job->name}};
    end_wait(worker);
    reply_begin(reply, &event);
    reply->part = worker->training->part;
    reply->claim.order = ORDER_CONTINUE;
    reply->unrecorded = true; /* only ORDER_DONE rests on records */
    return reply;
}

/* Notes what the worker will do after the order, until it reports again. */
static void follow_order(struct core *core, struct worker *worker, struct deal deal,
                         const struct dealing *dealing)
{
    struct worker_facts *facts = &worker->facts;
    if (deal.order == ORDER_CONTINUE)
        return;
    facts->heard_ms = core->now_ms;
    if (deal.order == ORDER_DONE) {
        facts->step += !facts->is_leaving;
        facts->state = (struct state_report){.is_known = false};
        facts->n_shares = 0;
        facts->is_computing = false;
        facts->quiet_ms = worker->quiet_ms;
        facts->ready_ms = core->now_ms + worker->busy_ms;
        worker->dealt_before = worker->dealt;
        worker->dealt = 0;
        return;
    }
    facts->quiet_ms = worker->microbatch_max_ms;
    facts->ready_ms = core->now_ms;
    if (deal.order == ORDER_COMPUTE) {
        facts->shares[facts->n_shares++] = deal.share;
        facts->is_computing = true;
        facts->ready_ms += deal.share.microbatches * facts->microbatch_us / 1000;
        worker->computing = deal.share.first;
        worker->dealt += deal.share.microbatches;
    } else if (deal.order == ORDER_SAVE) {
        worker->training->save_takeovers += worker->training->saver != NULL;
        worker->training->saver = worker;
        facts->link_free_ms = most(facts->link_free_ms, core->now_ms) +
                              (uint64_t)facts->push_ms * dealing->save_pushes;
    }
}

/* A reporter that falls behind, as by a freeze, loses that role to one that keeps up. */
static bool is_reporter(struct training *training, struct worker *worker)
{
    const uint64_t done = training_steps_done(training);
    const struct worker *reporter = training->reporter;
    if (worker->facts.step + 1 >= done &&
        (reporter == NULL || reporter->facts.step + training->spec.checkpoint_every + 1 < done))
        training->reporter = worker;
    return training->reporter == worker;
}

/* dealing: NULL is allowed unless the order is ORDER_SAVE. */
void answer_claim(struct core *core, struct update *update, struct worker *worker, struct deal deal,
                  const struct dealing *dealing)
{
    const struct death *death = training_worst_death(worker->training);
    struct reply *reply = reply_to_claim(core, worker, &worker->reply);
    reply->claim = (struct claim_answer){.order = deal.order,
                                         .share = deal.share,
                                         .is_reporter = is_reporter(worker->training, worker)};
    reply->unrecorded = deal.order != ORDER_DONE;
    if (deal.order == ORDER_COMPUTE && death != NULL &&
        shares_overlap(deal.share, (struct share){death->microbatch, 1})) {
        reply->claim.deaths = death->count;
        reply->claim.fatal = death->microbatch;
    }
    follow_order(core, worker, deal, dealing);
    reply_send(core, update, &worker->action, reply);
}

void refuse_claim(struct core *core, struct update *update, struct worker *worker, enum code code,
                  const char *why)
{
    struct reply *reply = reply_to_claim(core, worker, &worker->reply);
    error_set(&reply->error, code, "cannot claim work: %s", why);
    reply_send(core, update, &worker->action, reply);
}

void claims_refuse(struct core *core, struct update *update, struct training *training,
                   enum code code, const char *why)
{
    for (size_t i = 0; i < training->n_workers; i++)
        if (training->workers[i]->is_waiting)
            refuse_claim(core, update, worker_at(training, i), code, why);
}

void worker_leave(struct core *core, struct worker *worker)
{
    struct training *training = worker->training;
    size_t i = 0;
    while (training->workers[i] != &worker->facts)
        i++;
    memmove(&training->workers[i], &training->workers[i + 1],
            (--training->n_workers - i) * sizeof *training->workers);
    if (training->saver == worker)
        training->saver = NULL;
    if (training->reporter == worker)
        training->reporter = NULL;
    training->left_ms = core->now_ms;
    training_wake(core, training);
    end_wait(worker);
    worker->training = NULL;
}

void claims_dismiss(struct core *core, struct update *update, struct worker *worker)
{
    if (worker->facts.is_waiting)
        answer_claim(core, update, worker, (struct deal){.order = ORDER_CONTINUE}, NULL);
    worker_leave(core, worker);
}

/* Takes the entry of this micro-batch, or else the one that says least. */
static void note_death(struct training *training, uint64_t step, uint32_t microbatch)
{
    struct death *entry = training->deaths;
    for (struct death *d = training->deaths; d < training->deaths + REMEMBERED_DEATHS; d++) {
        if (d->step == step && d->microbatch == microbatch) {
            d->count++;
            return;
        }
        if (d->step != entry->step ? d->step < entry->step : d->count < entry->count)
            entry = d;
    }
    *entry = (struct death){step, microbatch, 1};
}

void claims_forget_worker(struct core *core, struct worker *worker)
{
    if (worker->training == NULL)
        return;
    if (worker->facts.is_computing && worker->facts.step >= training_steps_done(worker->training))
        note_death(worker->training, worker->facts.step, worker->computing);
    worker_leave(core, worker);
}

enum code reserve_worker(struct training *training, struct error *error)
{
    if (training->n_workers == LIMIT_WORKERS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "the job has %d workers already",
                         LIMIT_WORKERS);
    if (training->n_workers < training->capacity)
        return CODE_OK;
    const size_t capacity = 2 * training->capacity + 4;
    struct worker_facts **workers = realloc(training->workers, capacity * sizeof *workers);
    training->workers = workers != NULL ? workers : training->workers;
    struct held_share *scratch =
        realloc(training->scratch, capacity * LIMIT_HELD_SHARES * sizeof *scratch);
    training->scratch = scratch != NULL ? scratch : training->scratch;
    if (workers == NULL || scratch == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    training->capacity = capacity;
    return CODE_OK;
}

/* A client that has connected again may have left its old connection open. */
void worker_join(struct core *core, struct update *update, struct training *training,
                 struct peer *peer)
{
    struct worker *worker = &peer->worker;
    if (worker->training != NULL)
        worker_leave(core, worker);
    for (size_t i = training->n_workers; i-- > 0 && peer->client_id != 0;) {
        struct worker *older = worker_at(training, i);
        if (peer_of_worker(older)->client_id == peer->client_id)
            claims_dismiss(core, update, older);
    }
    training->is_outdated = false;
    worker->training = training;
    worker->planned_steps = 0;
    worker->dealt = worker->dealt_before = 0;
    training->workers[training->n_workers++] = &worker->facts;
}
