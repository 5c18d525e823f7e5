#include "model.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/round.h"

struct model_job *model_find(const struct model *model, const char *name)
{
    for (struct model_job *job = model->jobs; job != NULL; job = job->next)
        if (!job->deleted && strcmp(job->plan->name, name) == 0)
            return job;
    return NULL;
}

static void open_round(struct model_job *job)
{
    must(job->n_rounds < MODEL_ROUNDS);
    job->rounds[job->n_rounds] =
        (struct model_round){.state = MODEL_OPEN, .number = job->n_rounds, .grace_at_ms = NO_WAKE};
    job->n_rounds++;
}

struct model_job *model_create(struct model *model, const struct plan_job *plan)
{
    struct model_job *job = calloc(1, sizeof *job);
    must(job != NULL);
    job->plan = plan;
    job->next = model->jobs;
    model->jobs = job;
    open_round(job);
    return job;
}

struct model_round *model_open(struct model_job *job)
{
    return &job->rounds[job->n_rounds - 1];
}

struct model_round *model_newest_closed(struct model_job *job)
{
    for (uint64_t i = job->n_rounds; i > 0; i--)
        if (job->rounds[i - 1].state == MODEL_CLOSED)
            return &job->rounds[i - 1];
    return NULL;
}

struct model_round *model_round(struct model_job *job, uint64_t number)
{
    const struct model_round *newest = model_newest_closed(job);
    if (number >= job->n_rounds)
        return NULL;
    if (newest != NULL && number + job->plan->spec.rules.retain_rounds <= newest->number)
        return NULL;
    return &job->rounds[number];
}

void model_start_closing(struct model_job *job, struct model_round *round)
{
    round->state = MODEL_CLOSING;
    open_round(job);
}

bool model_is_loading(const struct model_job *job)
{
    return job->plan->spec.rules.holds_weights && job->rounds[0].state != MODEL_CLOSED;
}

void model_advance(struct model *model, uint64_t now_ms)
{
    for (struct model_job *job = model->jobs; job != NULL; job = job->next)
        if (!job->deleted && model_open(job)->grace_at_ms <= now_ms)
            model_start_closing(job, model_open(job));
}

/* -- Pushes -- */

static const struct counted *find_key(const struct model_round *round, const struct message *m)
{
    for (const struct counted *c = round->pushes; c != NULL; c = c->next)
        if (c->message->offer.worker == m->offer.worker &&
            c->message->offer.sequence == m->offer.sequence)
            return c;
    return NULL;
}

/* The last retired round for which the worker has sent a final push, or NULL. */
static const struct model_round *last_retired(struct model_job *job, const struct message *m)
{
    for (uint64_t n = job->n_rounds; n-- > job->first_known;)
        if (model_round(job, n) == NULL && (job->rounds[n].finals >> m->offer.worker & 1) != 0)
            return &job->rounds[n];
    return NULL;
}

uint64_t model_push_round(struct model_job *job, const struct message *m)
{
    for (uint64_t n = 0; m->offer.any_round && n < job->n_rounds; n++)
        if (model_round(job, n) != NULL && find_key(&job->rounds[n], m) != NULL)
            return n;
    const struct model_round *last = m->offer.any_round ? last_retired(job, m) : NULL;
    const struct counted *c = last == NULL ? NULL : find_key(last, m);
    return c != NULL && c->message->offer.final ? last->number : model_open(job)->number;
}

static bool same_contributions(const struct message *a, const struct message *b)
{
    if (a->offer.n_contributions != b->offer.n_contributions)
        return false;
    for (size_t i = 0; i < a->offer.n_contributions; i++) {
        const struct contribution *x = &a->contributions[i];
        const struct contribution *y = &b->contributions[i];
        if (x->node != y->node || x->dtype != y->dtype || x->ndim != y->ndim ||
            memcmp(x->shape, y->shape, x->ndim * sizeof *x->shape) != 0)
            return false;
    }
    return true;
}

static struct verdict_model says(enum code code)
{
    return (struct verdict_model){.code = code};
}

static struct verdict_model repeated(const struct counted *c, const struct message *m)
{
    const struct push_offer *a = &c->message->offer;
    const struct push_offer *b = &m->offer;
    bool same = same_contributions(c->message, m) && a->body_bytes == b->body_bytes &&
                a->final == b->final && a->weight == b->weight &&
                a->has_checksum == b->has_checksum &&
                (!a->has_checksum || a->checksum == b->checksum);
    if (!same)
        return says(CODE_CONFLICT);
    return (struct verdict_model){.repeated = true, .same = c, .ignored = c->ignored};
}

struct verdict_model model_compare(const struct counted *c, const struct message *m)
{
    if (memcmp(c->message->body, m->body, m->offer.body_bytes) != 0)
        return says(CODE_CONFLICT);
    return (struct verdict_model){.repeated = true, .same = c, .ignored = c->ignored};
}

static bool widens(int from, int to)
{
    bool half = from == DTYPE_F16 || from == DTYPE_BF16;
    return from == to ||
           ((half || from == DTYPE_I8_BLOCK || from == DTYPE_I4_BLOCK) &&
            (to == DTYPE_F32 || to == DTYPE_F64)) ||
           (from == DTYPE_F32 && to == DTYPE_F64) || (from == DTYPE_I32 && to == DTYPE_I64);
}

static enum code check_one(const struct plan_job *job, const struct contribution *c)
{
    if (c->node >= job->spec.n_nodes)
        return CODE_UNKNOWN_NODE;
    const struct node_spec *node = &job->nodes[c->node];
    if (!node->requires_grad)
        return CODE_OK;
    if (c->ndim != node->ndim || memcmp(c->shape, node->shape, c->ndim * sizeof *c->shape) != 0)
        return CODE_SHAPE_MISMATCH;
    return widens(c->dtype, node->dtype) ? CODE_OK : CODE_DTYPE_MISMATCH;
}

static enum code check_contributions(const struct plan_job *job, const struct model_round *round,
                                     const struct message *m)
{
    uint32_t more[PLAN_NODES] = {0};
    uint64_t bytes = 0;
    for (size_t i = 0; i < m->offer.n_contributions; i++) {
        const struct contribution *c = &m->contributions[i];
        enum code code = check_one(job, c);
        if (code != CODE_OK)
            return code;
        uint32_t expected = job->nodes[c->node].requires_grad ? job->nodes[c->node].expected : 0;
        if (expected > 0 && round->accepted[c->node] + ++more[c->node] > expected)
            return CODE_INVALID_ARGUMENT;
        uint64_t n = 1;
        for (size_t d = 0; d < c->ndim; d++)
            n *= c->shape[d];
        bytes += dtype_array_bytes((enum dtype)c->dtype, n);
    }
    return bytes == m->offer.body_bytes ? CODE_OK : CODE_MALFORMED;
}

static enum code check_weights(struct model_job *job, uint64_t number)
{
    if (!job->plan->spec.rules.holds_weights)
        return CODE_OK;
    if (model_is_loading(job))
        return CODE_UNAVAILABLE;
    if (number == 0)
        return CODE_INVALID_ARGUMENT;
    for (size_t node = 0; node < job->plan->spec.n_nodes; node++)
        if (!model_sum(job, model_newest_closed(job), node)->in_range)
            return CODE_OUT_OF_RANGE;
    return CODE_OK;
}

struct verdict_model model_offer(struct model_job *job, const struct message *m, uint64_t number)
{
    if (job == NULL || job->deleted)
        return says(CODE_NOT_FOUND);
    if (m->offer.is_initial)
        return says(CODE_OK);
    if (m->offer.worker >= job->plan->spec.rules.world_size || m->offer.weight == 0)
        return says(CODE_INVALID_ARGUMENT);
    if (m->offer.any_round && !m->offer.final)
        return says(CODE_INVALID_ARGUMENT);
    struct model_round *round = model_round(job, number);
    const struct counted *c = NULL;
    if (round != NULL || m->offer.any_round)
        c = find_key(&job->rounds[number], m);
    if (c != NULL)
        return repeated(c, m);
    if (check_weights(job, number) != CODE_OK)
        return says(check_weights(job, number));
    if (number >= job->n_rounds)
        return says(CODE_FUTURE_ROUND);
    if (round == NULL || round->state != MODEL_OPEN)
        return says(CODE_STALE_ROUND);
    if (round->finals >> m->offer.worker & 1)
        return says(CODE_INVALID_ARGUMENT);
    return says(check_contributions(job->plan, round, m));
}

struct verdict_model model_commit(struct model_job *job, const struct message *m, uint64_t number)
{
    struct verdict_model v = model_offer(job, m, number);
    if (v.repeated && !m->offer.has_checksum)
        return model_compare(v.same, m);
    if (v.code != CODE_OK || v.repeated)
        return v;
    if (m->checksum_wrong)
        v.code = CODE_CHECKSUM_MISMATCH;
    else if (m->non_finite && job->plan->spec.rules.non_finite == NON_FINITE_REJECT)
        v.code = CODE_NON_FINITE;
    return v;
}

/* The quorum is reached. */
static void start_grace(const struct model_job *job, struct model_round *round, uint64_t now_ms)
{
    if (round->grace_at_ms == NO_WAKE)
        round->grace_at_ms = now_ms + job->plan->spec.rules.grace_ms;
}

const struct counted *model_count(struct model_job *job, const struct message *m, uint64_t number,
                                  uint64_t now_ms)
{
    struct model_round *round = &job->rounds[number];
    struct counted *c = calloc(1, sizeof *c);
    must(c != NULL);
    c->message = m;
    c->next = round->pushes;
    round->pushes = c;
    round->n_pushes++;
    for (size_t i = 0; i < m->offer.n_contributions; i++) {
        uint64_t node = m->contributions[i].node;
        c->ignored += !job->plan->nodes[node].requires_grad;
        round->accepted[node]++;
    }
    if (!m->offer.final)
        return c;
    round->finals |= 1U << m->offer.worker;
    round->n_final++;
    const struct part_spec *spec = &job->plan->spec;
    if (round->n_final >= spec->rules.quorum && spec->rules.quorum < spec->rules.world_size)
        start_grace(job, round, now_ms);
    const bool closes_at_once = spec->rules.holds_weights && spec->rules.grace_ms == 0;
    if (round->n_final == (closes_at_once ? spec->rules.quorum : spec->rules.world_size))
        model_start_closing(job, round);
    return c;
}

void model_restart(struct model *model, uint64_t now_ms)
{
    for (struct model_job *job = model->jobs; job != NULL; job = job->next) {
        struct model_round *open = model_open(job);
        while (model_round(job, job->first_known) == NULL)
            job->first_known++;
        bool waits = open->grace_at_ms != NO_WAKE;
        open->grace_at_ms = NO_WAKE;
        if (waits)
            start_grace(job, open, now_ms);
    }
}
