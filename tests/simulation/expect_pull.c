/* Compares pulls with the model: whether they wait, and what they return. */
#include <inttypes.h>
#include <string.h>

#include "core/rounds/round.h"
#include "sim.h"

static size_t n_asked(const struct request *r)
{
    return r->ask.n_nodes == 0 ? r->job->spec.n_nodes : r->ask.n_nodes;
}

static uint64_t asked(const struct request *r, size_t i)
{
    return r->ask.n_nodes == 0 ? i : r->ask.nodes[i];
}

/* True if every requested node is frozen, or complete unless frozen_only. */
static bool all_complete(const struct request *r, const struct model_round *round, bool frozen_only)
{
    for (size_t i = 0; i < n_asked(r); i++) {
        uint64_t node = asked(r, i);
        if (frozen_only ? r->job->nodes[node].requires_grad
                        : !model_complete(r->admitted, round, node))
            return false;
    }
    return true;
}

/* Finds the requested round. If there is none, sets the expected error code. */
static enum code find_round(struct request *r, struct model_round **round)
{
    struct model_job *job = r->admitted;
    if (job == NULL)
        return CODE_NOT_FOUND;
    if (r->job->spec.rules.holds_weights && r->ask.round + 2 < job->n_rounds) {
        *round = &job->rounds[job->n_rounds - 2]; /* the newest round that has begun to close */
    } else if (r->ask.has_round) {
        *round = model_round(job, r->ask.round);
        if (*round == NULL)
            return r->ask.round < job->n_rounds ? CODE_NOT_FOUND : CODE_FUTURE_ROUND;
    } else {
        *round = model_newest_closed(job);
        if (*round == NULL)
            *round = &job->rounds[0];
    }
    r->round = (*round)->number;
    for (size_t i = 0; i < r->ask.n_nodes; i++)
        if (r->ask.nodes[i] >= r->job->spec.n_nodes)
            return CODE_UNKNOWN_NODE;
    return CODE_OK;
}

static void forget(struct sim *sim, const struct request *r)
{
    for (unsigned i = 0; i < sim->n_pulls; i++)
        if (sim->pulls[i] == r)
            sim->pulls[i--] = sim->pulls[--sim->n_pulls];
}

void expect_pull(struct sim *sim, struct request *r)
{
    struct model_round *round = NULL;
    enum code code = find_round(r, &round);
    sim->verdict = (struct verdict_model){.code = code};
    sim->verdict_due = code != CODE_OK;
    r->deadline_ms = sim->now_ms + r->ask.wait_ms;
    if (code != CODE_OK)
        return;
    if (r->job->spec.rules.holds_weights && r->ask.wait_ms == 0 && round->state == MODEL_CLOSING)
        r->deadline_ms = NO_WAKE; /* it waits for no worker */
    must(sim->n_pulls < SIM_PULLS);
    sim->pulls[sim->n_pulls++] = r;
}

/* -- The sums -- */

static bool gradient_is_right(struct sim *sim, struct request *r, const struct gradient *g,
                              uint64_t node)
{
    const struct model_sum *sum =
        model_sum(r->admitted, &r->admitted->rounds[r->round], (size_t)node);
    uint64_t bytes = plan_sum_bytes(r->job, node);
    if (g->id != node || g->node->bytes != bytes || g->contributions != sum->contributions ||
        g->weight != sum->weight) {
        sim_fail(sim,
                 "pull %" PRIu64 ": node %" PRIu64 " has %u contributions of weight %u, not %u of "
                 "weight %" PRIu64,
                 r->id, node, g->contributions, g->weight, sum->contributions, sum->weight);
        return false;
    }
    if (!sum->in_range && !r->job->spec.rules.holds_weights)
        return false;
    if (g->data == NULL ? sum->contributions > 0 : memcmp(g->data, sum->bytes, bytes) != 0) {
        sim_fail(sim, "pull %" PRIu64 ": the sum of node %" PRIu64 " (%s, %s) is wrong", r->id,
                 node, dtype_name(r->job->nodes[node].dtype), r->job->name);
        return false;
    }
    return true;
}

bool expect_sums(struct sim *sim, struct request *r, const struct pull *pull)
{
    if (pull->n_nodes != n_asked(r))
        return false;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        struct gradient g;
        pull_gradient(pull, i, &g);
        if (!gradient_is_right(sim, r, &g, asked(r, i)))
            return false;
        if (g.id != AUDIT_NODE || r->state != ROUND_CLOSED)
            continue;
        r->has_audit = true;
        memset(r->audit, 0, sizeof r->audit);
        if (g.data != NULL)
            memcpy(r->audit, g.data, g.node->bytes);
    }
    return true;
}

static bool some_out_of_range(const struct request *r, struct model_round *round)
{
    for (size_t i = 0; i < n_asked(r); i++)
        if ((round->state == MODEL_CLOSED || model_complete(r->admitted, round, asked(r, i))) &&
            !model_sum(r->admitted, round, asked(r, i))->in_range)
            return true;
    return false;
}

static bool is_mean_of_nothing(const struct request *r, struct model_round *round)
{
    if (r->job->spec.rules.reduction != REDUCTION_MEAN || round->state != MODEL_CLOSED ||
        r->job->spec.rules.holds_weights)
        return false;
    for (size_t node = 0; node < r->job->spec.n_nodes; node++)
        if (model_sum(r->admitted, round, node)->contributions > 0)
            return false;
    return true;
}

/* -- The answer -- */

bool expect_pulled(struct sim *sim, struct request *r, const struct reply *reply)
{
    enum code code = reply->error.code;
    if (r == sim->current_request && sim->verdict_due) {
        sim->verdict_due = false;
        return code == sim->verdict.code;
    }
    forget(sim, r);
    struct model_round *round = &r->admitted->rounds[r->round];
    bool closed = round->state == MODEL_CLOSED;
    bool ready = closed || all_complete(r, round, false);
    switch (code) {
    case CODE_OK:
        sim->pulls_answered++;
        sim->early_pulls += !closed;
        r->pull = reply->pull;
        r->state = reply->pull->state;
        return ready && !is_mean_of_nothing(r, round) && !r->admitted->deleted &&
               reply->pull->number == r->round &&
               r->state == (closed ? ROUND_CLOSED : ROUND_OPEN) && expect_sums(sim, r, reply->pull);
    case CODE_OUT_OF_RANGE:
        return ready && !r->job->spec.rules.holds_weights &&
               (some_out_of_range(r, round) || is_mean_of_nothing(r, round));
    case CODE_DEADLINE_EXCEEDED:
        return !closed && sim->now_ms >= r->deadline_ms && !all_complete(r, round, true);
    case CODE_NOT_FOUND:
        return r->admitted != NULL && r->admitted->just_deleted;
    case CODE_UNAVAILABLE:
        return sim->current->kind == EVENT_STOP;
    default:
        return false;
    }
}

void expect_no_overdue_pull(struct sim *sim)
{
    for (unsigned i = 0; i < sim->n_pulls; i++) {
        struct request *r = sim->pulls[i];
        struct model_round *round = &r->admitted->rounds[r->round];
        const char *why = NULL;
        if (r->admitted->deleted)
            why = "its job is deleted";
        else if (sim->stopping)
            why = "the server stops";
        else if (round->state == MODEL_CLOSED)
            why = "its round is closed";
        else if (r->deadline_ms <= sim->now_ms)
            why = "its time is over";
        else if (all_complete(r, round, true))
            why = "it asks for frozen nodes only";
        if (why != NULL)
            sim_fail(sim, "pull %" PRIu64 " still waits though %s", r->id, why);
    }
}

/* While no fold runs, no complete node may wait for one. */
bool expect_quiet_pulls(struct sim *sim)
{
    for (unsigned i = 0; i < sim->n_pulls; i++) {
        struct request *r = sim->pulls[i];
        if (all_complete(r, &r->admitted->rounds[r->round], false))
            return false;
    }
    return true;
}

void expect_wire_lost(struct sim *sim, const struct wire *wire)
{
    for (unsigned i = sim->n_pulls; i > 0; i--)
        if (sim->pulls[i - 1]->wire == wire)
            forget(sim, sim->pulls[i - 1]);
}
