#include "plan.h"

#include <stdio.h>

#include "core/rounds/memory.h"
#include "core_rig.h"

uint64_t plan_sum_bytes(const struct plan_job *job, uint64_t node)
{
    return dtype_array_bytes((enum dtype)job->nodes[node].dtype, job->elements[node]);
}

bool plan_has_residuals(const struct plan_job *job, size_t node)
{
    int dtype = job->nodes[node].dtype;
    return job->spec.rules.error_feedback && job->nodes[node].requires_grad &&
           (dtype == DTYPE_F16 || dtype == DTYPE_BF16 || dtype == DTYPE_I8_BLOCK ||
            dtype == DTYPE_I4_BLOCK);
}

static enum dtype any_dtype(const struct plan_job *job, size_t node, struct random *r)
{
    bool blocks = node != AUDIT_NODE && job->spec.rules.accumulation == ACCUMULATION_EXACT;
    return (enum dtype)random_from(r, DTYPE_F32, blocks ? DTYPE_I4_BLOCK : DTYPE_I64);
}

/* Mostly a few elements, sometimes more than a block or a task of the fold. */
static void make_shape(struct plan_job *job, size_t node, struct random *r)
{
    uint64_t *shape = job->shapes[node];
    job->nodes[node].shape = shape;
    job->nodes[node].ndim = 1;
    shape[0] = random_below(r, 9);
    if (random_one_in(r, 4)) {
        job->nodes[node].ndim = 2;
        shape[1] = 1 + random_below(r, 4);
    } else if (random_one_in(r, 30)) {
        shape[0] = 1000 + random_below(r, 1100);
    } else if (random_one_in(r, 3000)) {
        shape[0] = 40000;
    }
    job->elements[node] = shape[0] * (job->nodes[node].ndim == 2 ? shape[1] : 1);
}

static void make_node(struct plan_job *job, size_t node, struct random *r)
{
    struct node_spec *n = &job->nodes[node];
    bool everybody = job->spec.rules.quorum == job->spec.rules.world_size;
    *n = (struct node_spec){
        .name = "", .dtype = (int)any_dtype(job, node, r), .requires_grad = true};
    make_shape(job, node, r);
    if (node == AUDIT_NODE) {
        job->shapes[node][0] = AUDIT_ELEMENTS;
        job->elements[node] = AUDIT_ELEMENTS;
        n->ndim = 1;
    } else if (random_one_in(r, 5)) {
        n->requires_grad = false;
    } else if (everybody && random_one_in(r, 3)) {
        n->expected = job->spec.rules.world_size;
    }
}

/* A job that says much more than it pushes gets room for one push, and accumulators. */
static void make_promise(struct plan_job *job, struct random *r)
{
    uint64_t model = 0;
    for (size_t i = 0; i < job->spec.n_nodes; i++)
        model += plan_sum_bytes(job, i);
    job->is_honest = !random_one_in(r, 3);
    if (random_one_in(r, 2) && job->spec.rules.quorum == job->spec.rules.world_size)
        job->spec.round_bytes = 1000 * model;
    else if (job->is_honest && job->pushes > 1)
        job->spec.round_bytes = model * job->pushes * job->spec.rules.world_size;
    if (job->is_honest && random_one_in(r, 2) && job->values != VALUES_SPECIAL)
        job->values = random_one_in(r, 2) ? VALUES_SAME_SCALE : VALUES_SPREAD_24;
}

/* With so few workers, only a large node of 64 bits lets a quorum reserve less than all pushes. The
 * job then needs a new admission for its first push that is not final. */
static void make_quorum_fold_early(struct plan_job *job, struct random *r)
{
    const size_t last = job->spec.n_nodes - 1;
    job->nodes[last].dtype = random_one_in(r, 2) ? DTYPE_F64 : DTYPE_I64;
    job->nodes[last].requires_grad = true;
    job->nodes[last].ndim = 1;
    job->shapes[last][0] = 1500 + random_below(r, 600);
    job->elements[last] = job->shapes[last][0];
    job->pushes = random_one_in(r, 2) ? 1 : job->pushes;
    job->is_honest &= job->pushes == 1;
    job->spec.round_bytes = 0;
    /* After a restart, the accumulators of so many extreme values could exceed a small memory. */
    job->values = random_one_in(r, 2) ? VALUES_SAME_SCALE : VALUES_SPREAD_24;
    job->weighted = false;
}

/* Round 0 loads the initial weights. */
static void make_weights(struct plan_job *job, struct random *r)
{
    struct part_rules *rules = &job->spec.rules;
    rules->holds_weights = true;
    rules->accumulation = ACCUMULATION_EXACT;
    rules->non_finite = NON_FINITE_REJECT;
    rules->error_feedback = false;
    rules->grace_ms *= random_below(r, 2);
    job->values = job->values == VALUES_SPECIAL ? VALUES_SAME_SCALE : job->values;
    job->rounds += 2;
    for (size_t i = 0; i < job->spec.n_nodes; i++) {
        job->nodes[i].dtype = random_one_in(r, 3) ? DTYPE_F64 : DTYPE_F32;
        job->nodes[i].requires_grad = true;
        job->nodes[i].expected = 0;
        if (job->elements[i] >= FOLD_BLOCK) /* as in make_quorum_fold_early() */
            job->values = VALUES_SPREAD_24;
    }
}

static void make_job(struct plan_job *job, unsigned number, struct random *r)
{
    *job = (struct plan_job){.pushes = 1 + (unsigned)random_below(r, PLAN_PUSHES),
                             .rounds = 1 + (unsigned)random_below(r, 4),
                             .checksums = random_one_in(r, 2),
                             .values = (enum values)random_below(r, VALUES_SPECIAL)};
    snprintf(job->name, sizeof job->name, "job-%u", number);
    uint32_t world = 1 + (uint32_t)random_below(r, PLAN_WORKERS);
    job->spec = (struct part_spec){.job = job->name,
                                   .name = "",
                                   .nodes = job->nodes,
                                   .n_nodes = 1 + random_below(r, PLAN_NODES),
                                   .rules.world_size = world,
                                   .rules.quorum = world,
                                   .rules.grace_ms = random_below(r, 300),
                                   .rules.reduction = REDUCTION_SUM,
                                   .rules.accumulation = ACCUMULATION_EXACT,
                                   .rules.non_finite = NON_FINITE_REJECT,
                                   .rules.retain_rounds = 1 + (uint32_t)random_below(r, 3),
                                   .rules.durability = DURABILITY_SERVER};
    if (random_one_in(r, 2))
        job->spec.rules.quorum = 1 + (uint32_t)random_below(r, world);
    if (random_one_in(r, 4))
        job->spec.rules.reduction = REDUCTION_MEAN;
    if (random_one_in(r, 4)) {
        job->spec.rules.accumulation = ACCUMULATION_IN_ORDER;
        job->small_integers = true;
    } else if (random_one_in(r, 5)) {
        job->spec.rules.non_finite = NON_FINITE_PROPAGATE;
        job->values = random_one_in(r, 2) ? VALUES_SPECIAL : job->values;
    }
    job->spec.rules.error_feedback =
        job->spec.rules.accumulation == ACCUMULATION_EXACT && random_one_in(r, 3);
    job->weighted = !job->small_integers && random_one_in(r, 3);
    for (size_t i = 0; i < job->spec.n_nodes; i++)
        make_node(job, i, r);
    if (random_one_in(r, 4))
        make_weights(job, r);
    make_promise(job, r);
    const bool can_fold_early = !job->spec.rules.holds_weights && world == PLAN_WORKERS &&
                                job->spec.rules.quorum < world && job->spec.n_nodes > 1;
    if (can_fold_early && !random_one_in(r, 3))
        make_quorum_fold_early(job, r);
    job->is_greedy = number > 0 && random_one_in(r, 2);
    job->start_ms = number > 0 && random_one_in(r, 2) ? 300 : 10;
}

uint64_t plan_needed_bytes(const struct plan_job *job)
{
    struct draft draft;
    core_draft(&job->spec, &draft);
    const uint64_t bytes = reservation_bytes(draft.part, &draft.part->needs);
    draft_free(&draft);
    return bytes;
}

bool plan_has_plain_values(const struct plan_job *job)
{
    return job->small_integers || (!job->weighted && job->values <= VALUES_SPREAD_24);
}

bool plan_has_extreme_values(const struct plan *plan)
{
    for (unsigned i = 0; i < plan->n_jobs; i++)
        if (!plan_has_plain_values(&plan->jobs[i]))
            return true;
    return false;
}

/* Plenty, or what some of the jobs reserve, with nothing or little to lend. */
static void make_memory(struct plan *plan, struct random *r)
{
    uint64_t bytes = 0;
    for (unsigned i = 0; i < plan->n_jobs; i++)
        bytes += i == 0 || !random_one_in(r, 4) ? plan_needed_bytes(&plan->jobs[i]) : 0;
    if (random_one_in(r, 2))
        bytes += random_below(r, random_one_in(r, 2) ? 4 * SMALL_PUSH_BYTES : bytes);
    plan->config = rig_config_of(random_one_in(r, 3) ? UINT64_C(64) << 20 : bytes);
    plan->config.fold_tasks = 1 + (unsigned)random_below(r, 4);
    if (random_one_in(r, 4)) /* a worker that dies can be away for longer */
        plan->config.job_timeout_ms = 1 + random_below(r, 200);
}

void plan_make(struct plan *plan, struct random *r)
{
    static const unsigned delays[] = {0, 1, 5, 40};
    static const unsigned crashes[] = {0, 10, 50, 250};
    *plan = (struct plan){.n_jobs = 1, .delay_ms = delays[random_below(r, 4)]};
    while (plan->n_jobs < PLAN_JOBS && random_one_in(r, 2))
        plan->n_jobs++;
    for (unsigned i = 0; i < plan->n_jobs; i++)
        make_job(&plan->jobs[i], i, r);
    make_memory(plan, r);
    plan->fold_ms = delays[random_below(r, 4)] * 4;
    plan->repeat = (unsigned)random_below(r, 3) * 25;
    plan->shares = (unsigned)random_below(r, 3) * 50;
    plan->views = (unsigned)random_below(r, 3) * 50;
    plan->config.uses_segments = plan->views > 0;
    plan->config.share_bytes_min = random_one_in(r, 4) ? 200 : 1;
    plan->mischief_ms = 4 + (unsigned)random_below(r, 100);
    for (size_t i = 0; i < sizeof plan->weights / sizeof *plan->weights; i++)
        plan->weights[i] = (unsigned)random_below(r, 4);
    plan->weights[0]++;
    plan->patience_ms = 100 + (unsigned)random_below(r, 2000);
    plan->calm_ms = 200 + random_below(r, 2000);
    plan->config.records = random_one_in(r, 2);
    if (plan->config.records)
        plan->crash = crashes[random_below(r, 4)];
    plan->stops = random_one_in(r, 12);
    plan->deletes = random_one_in(r, 2);
    plan->config.continue_bytes_min = random_one_in(r, 2); /* 0: no push is so large */
    plan->config.logged_bytes_min = 1 + random_below(r, 2) * random_below(r, 2 << 20);
    plan->config.backlog_bytes_min = random_one_in(r, 2); /* 0: hardly a round is so large */
}
