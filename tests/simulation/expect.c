/* Compares each reply with the model. The model decides before the core does. */
#include <inttypes.h>
#include <string.h>

#include "shared.h"

const char *request_name(enum event_kind kind)
{
    static const char *const names[] = {"create job", "describe job", "list jobs",  "delete job",
                                        "push",       "pull",         "close round"};
    return kind <= EVENT_CLOSE_ROUND ? names[kind] : "?";
}

static struct verdict_model says(enum code code)
{
    return (struct verdict_model){.code = code};
}

static void delete_job(struct sim *sim, struct model_job *job)
{
    job->deleted = job->just_deleted = true;
    sim->deleted[job->plan - sim->plan.jobs] = true;
    worker_job_deleted(sim, job->plan);
}

static bool is_silent(const struct sim *sim, const struct model_job *job)
{
    const uint64_t timeout_ms = sim->plan.config.job_timeout_ms;
    return sim->now_ms - job->used_ms >= (timeout_ms == 0 ? DEFAULT_JOB_TIMEOUT_MS : timeout_ms);
}

/* -- Before the step -- */

static void before_push(struct sim *sim, struct request *r, struct model_job *job)
{
    const struct push_offer *offer = &r->message->offer;
    r->round = offer->has_round || job == NULL ? offer->round : model_push_round(job, r->message);
    sim->verdict = model_offer(job, r->message, r->round);
    const bool needs_bytes = sim->verdict.repeated && !offer->has_checksum && offer->body_bytes > 0;
    const bool has_whole_hash = r->offer.has_skip_hash && r->offer.skip == offer->body_bytes;
    const bool compares = needs_bytes && !has_whole_hash;
    if (needs_bytes && has_whole_hash)
        sim->verdict = model_compare(sim->verdict.same, r->message);
    if (r->sharing != NULL && r->sharing->misplaced && sim->verdict.code == CODE_OK &&
        (compares || !sim->verdict.repeated))
        sim->verdict = says(CODE_INVALID_ARGUMENT);
    r->same = compares ? sim->verdict.same : NULL;
    sim->verdict_due = sim->verdict.code != CODE_OK || (sim->verdict.repeated && !compares);
}

/* A client that sends initial weights on another connection has given up that of the loader. */
static void before_foreign_weights(struct sim *sim, struct request *r, struct model_job *job)
{
    const uint64_t client = r->wire->peer->client_id;
    if (job->loader != NULL && client != 0 && job->loader->client_id == client)
        delete_job(sim, job);
    sim->verdict = says(CODE_STALE_ROUND);
    sim->verdict_due = true;
}

void expect_loader_lost(struct sim *sim, const struct peer *peer)
{
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next)
        if (!job->deleted && (peer != NULL ? job->loader == peer : model_is_loading(job)))
            delete_job(sim, job);
}

static void before_close(struct sim *sim, struct request *r, struct model_job *job)
{
    struct model_round *round = job == NULL ? NULL : model_round(job, r->close.round);
    sim->verdict = says(CODE_OK);
    if (job == NULL)
        sim->verdict.code = CODE_NOT_FOUND;
    else if (!r->close.has_round || model_is_loading(job))
        sim->verdict.code = CODE_INVALID_ARGUMENT;
    else if (round == NULL)
        sim->verdict.code = r->close.round < job->n_rounds ? CODE_NOT_FOUND : CODE_FUTURE_ROUND;
    sim->verdict_due = true;
}

static void before_other(struct sim *sim, struct request *r, struct model_job *job)
{
    bool found = job != NULL || r->kind == EVENT_LIST_JOBS || r->kind == EVENT_CREATE_JOB;
    sim->verdict = says(found ? CODE_OK : CODE_NOT_FOUND);
    sim->verdict_due = true;
    if (r->kind == EVENT_CREATE_JOB && job == NULL) {
        r->admitted = model_create(&sim->model, r->job);
        r->admitted->used_ms = sim->now_ms;
        r->admitted->loader = r->job->spec.rules.holds_weights ? r->wire->peer : NULL;
        sim->verdict.repeated = true; /* the job will be created */
    } else if (r->kind == EVENT_DELETE_JOB && job != NULL) {
        delete_job(sim, job);
    }
}

static void before_request(struct sim *sim, struct request *r)
{
    struct model_job *job = model_find(&sim->model, r->job->name);
    r->offered = true;
    r->admitted = job;
    if (job != NULL)
        job->was_gone |= is_silent(sim, job);
    if (job != NULL && r->kind == EVENT_PUSH && r->message->planned)
        job->used_ms = sim->now_ms;
    if (sim->stopping) {
        sim->verdict = says(CODE_UNAVAILABLE);
        sim->verdict_due = true;
    } else if (r->kind == EVENT_PUSH && r->message->offer.is_initial && job != NULL &&
               job->loader != r->wire->peer) {
        before_foreign_weights(sim, r, job);
    } else if (r->kind == EVENT_PUSH) {
        before_push(sim, r, job);
    } else if (r->kind == EVENT_PULL) {
        expect_pull(sim, r);
    } else if (r->kind == EVENT_CLOSE_ROUND) {
        before_close(sim, r, job);
    } else {
        before_other(sim, r, job);
    }
}

void expect_before(struct sim *sim, struct request *r, const struct event *event)
{
    if (event->kind == EVENT_STOP)
        sim->stopping = true;
    if (event->kind == EVENT_PEER_LOST)
        expect_loader_lost(sim, event->peer);
    if (event->kind <= EVENT_CLOSE_ROUND)
        before_request(sim, r);
    if (event->kind == EVENT_BODY_COMPLETE && !r->replied &&
        event->peer->intake.push->hold != HOLD_UNSTORED) {
        if (r->message->offer.any_round && r->same == NULL)
            r->round = model_push_round(r->admitted, r->message);
        struct verdict_model v = r->same != NULL ? model_compare(r->same, r->message)
                                                 : model_commit(r->admitted, r->message, r->round);
        sim->verdict = shared_verdict(r, v, r->wire->peer->intake.push);
        sim->verdict_due = true;
    }
}

/* -- The answer -- */

/* True if the job has said what it needs, and the push and its round keep to that. */
static bool is_honest(const struct request *r)
{
    struct model_job *job = r->admitted;
    for (const struct counted *c = model_open(job)->pushes; c != NULL; c = c->next)
        if (!c->message->planned && c->message->offer.n_contributions > 0)
            return false;
    return (r->message->planned || r->message->offer.n_contributions == 0) &&
           job->plan->is_honest && plan_has_plain_values(job->plan) && !job->was_gone;
}

/* The push was offered, but has no verdict yet. */
static bool push_may_be_refused(struct sim *sim, const struct request *r, const struct reply *reply)
{
    switch (reply->error.code) {
    case CODE_RESOURCE_EXHAUSTED:
        return reply->lack != LACK_NONE ? !is_honest(r) : plan_has_extreme_values(&sim->plan);
    case CODE_NOT_FOUND:
        return r->admitted != NULL && r->admitted->just_deleted;
    case CODE_UNAVAILABLE:
        return sim->current->kind == EVENT_STOP;
    default:
        return false;
    }
}

/* Counts the push that the server has accepted. */
static bool accepted_is_right(struct sim *sim, const struct request *r, const struct reply *reply)
{
    if (r->message->offer.is_initial) {
        r->admitted->initial = r->message;
        r->admitted->loader = NULL;
        model_start_closing(r->admitted, model_open(r->admitted));
        return reply->verdict == VERDICT_ACCEPTED;
    }
    const struct counted *counted = model_count(r->admitted, r->message, r->round, sim->now_ms);
    sim->accepted++;
    sim->tight += is_honest(r) && sim->stats.memory_used >= sim->stats.memory_max;
    return reply->verdict == VERDICT_ACCEPTED && reply->round == r->round &&
           reply->ignored == counted->ignored;
}

/* The worker has left out other bytes than the server has. */
static bool is_to_be_offered_again(struct sim *sim, const struct request *r)
{
    return r == sim->current_request && !sim->verdict_due && r->offer.skip > 0 &&
           r->received <= r->offer.body_bytes;
}

/* A push that was held counts before that of another client of its worker. */
static bool must_push_later(const struct sim *sim, const struct request *r,
                            const struct reply *reply)
{
    if (r != sim->current_request || reply->error.code != CODE_UNAVAILABLE || reply->part == NULL)
        return false;
    const struct in_place *in_place = round_open(reply->part)->in_place;
    return in_place != NULL && in_place->has_rivals;
}

static bool push_is_right(struct sim *sim, struct request *r, const struct reply *reply)
{
    enum code code = reply->error.code;
    if (r->is_disputed) /* no probe is answered */
        return code == (sim->stopping          ? CODE_UNAVAILABLE
                        : r->admitted->deleted ? CODE_NOT_FOUND
                                               : CODE_CONFLICT);
    if (must_push_later(sim, r, reply)) {
        sim->verdict_due = false;
        return true;
    }
    if (code == CODE_OK && reply->verdict == 0)
        return is_to_be_offered_again(sim, r);
    if ((r != sim->current_request || !sim->verdict_due) && code == CODE_OK)
        return shared_in_place(sim, r) && accepted_is_right(sim, r, reply);
    if (r != sim->current_request || !sim->verdict_due)
        return push_may_be_refused(sim, r, reply);
    if (code == CODE_RESOURCE_EXHAUSTED && sim->verdict.code == CODE_OK) {
        sim->verdict_due = false; /* the push is in a later round than at its offer */
        return r->message->offer.any_round && push_may_be_refused(sim, r, reply);
    }
    /* The server has hashed the bytes that it has read, which may have been rubbish. */
    const bool may_differ = sim->verdict.repeated && sim->verdict.same->message->was_changed;
    if (code != sim->verdict.code && !(code == CODE_CONFLICT && may_differ))
        return false;
    sim->verdict_due = false;
    if (code != CODE_OK)
        return true;
    if (!sim->verdict.repeated)
        return accepted_is_right(sim, r, reply);
    sim->duplicates++;
    return reply->verdict == VERDICT_DUPLICATE && reply->round == r->round &&
           reply->ignored == sim->verdict.ignored;
}

/* A new job may be refused only if it does not fit. One that exists, or its next round, only if the
 * job was gone or has needed more than it said. */
static bool job_may_be_refused(struct sim *sim, const struct request *r)
{
    if (r->kind != EVENT_CREATE_JOB || !sim->verdict.repeated)
        return r->admitted->was_gone || !r->admitted->plan->is_honest;
    r->admitted->deleted = true;
    sim->jobs_refused++;
    return plan_needed_bytes(r->job) > core_memory_left(sim->rig.core);
}

/* A push that was held counts before a request closes its round. */
static bool must_close_later(const struct request *r, const struct reply *reply)
{
    return r->kind == EVENT_CLOSE_ROUND && reply->error.code == CODE_UNAVAILABLE &&
           reply->part != NULL && round_open(reply->part)->is_asked_to_close;
}

static bool other_is_right(struct sim *sim, struct request *r, const struct reply *reply)
{
    if (must_close_later(r, reply)) {
        sim->verdict_due = false;
        return true;
    }
    if (reply->error.code == CODE_RESOURCE_EXHAUSTED && r == sim->current_request &&
        sim->verdict_due && job_may_be_refused(sim, r)) {
        sim->verdict_due = false;
        return true;
    }
    if (r != sim->current_request || !sim->verdict_due || reply->error.code != sim->verdict.code)
        return false;
    sim->verdict_due = false;
    if (reply->error.code != CODE_OK)
        return true;
    if (r->kind == EVENT_CREATE_JOB)
        return reply->created == sim->verdict.repeated;
    if (r->kind == EVENT_CLOSE_ROUND) {
        if (model_open(r->admitted) == model_round(r->admitted, r->close.round))
            model_start_closing(r->admitted, model_open(r->admitted));
        return reply->closed->number == r->close.round;
    }
    if (r->kind == EVENT_DESCRIBE_JOB)
        r->reply_round = round_open(reply->part)->number;
    return true;
}

void expect_reply(struct sim *sim, struct request *r, const struct reply *reply)
{
    if (r->replied || !r->offered) {
        sim_fail(sim, "request %" PRIu64 " is answered twice", r->id);
        return;
    }
    r->replied = true;
    r->code = reply->error.code;
    r->verdict = reply->verdict;
    r->has_created = reply->created;
    r->received = reply->received;
    r->reply_round = reply->round;
    sim->refused += r->code != CODE_OK;
    bool right;
    if (r->kind == EVENT_PUSH)
        right = push_is_right(sim, r, reply);
    else if (r->kind == EVENT_PULL)
        right = expect_pulled(sim, r, reply);
    else
        right = other_is_right(sim, r, reply);
    sim_say(sim, "server: answers %s %" PRIu64 ": %s%s", request_name(r->kind), r->id,
            code_name((int)r->code),
            r->kind == EVENT_PUSH && r->code == CODE_OK
                ? (r->verdict == VERDICT_DUPLICATE  ? ", DUPLICATE"
                   : r->verdict == VERDICT_ACCEPTED ? ", ACCEPTED"
                                                    : ", offer it again")
                : "");
    if (!right)
        sim_fail(sim, "%s %" PRIu64 " of %s, round %" PRIu64 ": the answer is %s (%s)%s%s",
                 request_name(r->kind), r->id, r->job->name, r->round, code_name((int)r->code),
                 reply->error.message, sim->verdict_due ? ", not " : "",
                 sim->verdict_due ? code_name((int)sim->verdict.code) : "");
}

void expect_after(struct sim *sim)
{
    struct request *r = sim->current_request;
    if (sim->verdict_due && r->wire->peer->intake.state == INTAKE_DISPUTED) {
        r->is_disputed = sim->verdict.code == CODE_CONFLICT ||
                         (sim->verdict.repeated && sim->verdict.same->message->was_changed);
        sim->verdict_due = !r->is_disputed;
    }
    if (sim->verdict_due)
        sim_fail(sim, "%s %" PRIu64 " of %s gets no answer; %s is due", request_name(r->kind),
                 r->id, r->job->name, code_name((int)sim->verdict.code));
    expect_no_overdue_pull(sim);
    for (struct model_job *job = sim->model.jobs; job != NULL; job = job->next)
        job->just_deleted = false;
}
