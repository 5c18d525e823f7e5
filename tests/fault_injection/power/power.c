/* Does everything that clients were told survive a loss of power?
 *
 * The real core and the real store run on a simulated disk (sim_disk.h), in one thread:
 *
 *   1. Workers push their tensors in pieces, and pull the sums of each round. They pull those of
 *      the round before once more. A worker that was told ACCEPTED never pushes that tensor again.
 *      The final pushes of some jobs lie in shared memory, and are folded there. Some jobs
 *      push several micro-batches, so that sums replace their pushes on the disk. Some hold
 *      weights with a table, so that each pull shows whether all earlier rounds have survived.
 *      A table with raw ids gets new rows in each round.
 *   2. All that threads do in gradfoldd happens here in random order: writing bodies and batches,
 *      folds, and steps of the core. Some of it happens in the middle of a sync.
 *   3. The disk loses power at a random operation, also while a new server reads it. Sometimes the
 *      server stops normally, and sometimes the disk is full for a while.
 *   4. A new core continues from what the disk has. Workers repeat what has no answer.
 *   5. Each pulled sum must have each worker's tensor once. No round may wait for a push that the
 *      disk has lost.
 *
 * Each server has another amount of memory, often less than the jobs have reserved. So rounds fold
 * early. A job must keep the room that it had when a client was answered. */
#include <errno.h>
#include <getopt.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "core/rounds/part.h"
#include "core/rounds/pins.h"
#include "core/rounds/round.h"
#include "core_rig.h"
#include "gradfoldd.h"
#include "memory/segment.h"
#include "sim_disk.h"
#include "store/disk_store.h"

enum {
    JOBS = 2,
    WORKERS = 3,
    NODES = 3,
    PULL = NODES, /* the lane for pulls, and for requests about the job */
    LANES = NODES + 1,
    TASKS = 3,
    MICRO_BATCHES = 4,
    PLENTY_BYTES = 8 << 20, /* enough memory for all jobs. One with raw ids can take 1.4 MB */
    ELEMENTS_MAX = 1152,
    TABLE_ROWS = 64, /* their ids fill a block of the disk */
    INITIAL_SENDER = 99,
    CALM_STEPS_MAX = 200000
};

/* A connection with at most one request. */
struct lane {
    struct peer peer;
    bool asked;
    bool answered; /* the client hears of it when batch `needed` is safe */
    uint64_t needed;
    struct error error;
    bool wrong;                    /* the pulled sums */
    uint64_t reserved_bytes;       /* of the job, at the answer */
    bool has_created, has_weights; /* of the answer */
    struct mapping mapping;
    float memory[ELEMENTS_MAX]; /* that the worker shares */
};

struct power_worker {
    struct lane lanes[LANES];
    uint64_t round;
    unsigned told[NODES]; /* pushes that were ACCEPTED in this round */
    bool pulled_before;
};

/* What a job says of the size of its rounds. */
enum plan {
    PLAN_NONE,
    PLAN_TOO_SMALL, /* the job must grow */
    PLAN_LARGE,     /* the job has room for one push, and folds early */
    PLANS
};

struct power_job {
    char name[8];
    unsigned generation; /* counts the deletions that clients were told of */
    bool created;
    uint64_t rounds; /* until the job is deleted */
    uint32_t retain_rounds;
    unsigned n_workers;
    unsigned batches; /* pushes of a worker for each node and round */
    bool shares;
    bool carries;       /* so the store needs the sums of all rounds */
    bool holds_weights; /* node 0 is a table, and node 1 has initial weights */
    bool has_raw_ids;
    bool must_load;
    enum plan plan;
    uint64_t reserved_bytes; /* the most of all answers that clients have heard */
    uint64_t elements[NODES];
    struct power_worker workers[WORKERS];
};

static struct power {
    uint64_t random;
    struct rig rig;
    struct disk_store_sizes sizes;
    struct power_job jobs[JOBS];
    struct disk_task tasks[TASKS];
    enum {
        TASK_NONE,
        TASK_TAKEN,
        TASK_RAN
    } states[TASKS];
    bool calm, full;
    uint64_t seed, losses, in_recovery, told, rounds, stops, in_place, early, grown;
    uint64_t piles;     /* early folds with plenty of memory */
    uint64_t replaced;  /* rounds whose sums replaced larger pushes */
    uint64_t kept;      /* rounds that kept such pushes, because the disk was full */
    uint64_t logged;    /* versions of weights without a snapshot */
    uint64_t overtaken; /* pieces of snapshots that were written after a later round had closed */
    bool has_plenty;    /* the server has PLENTY_BYTES */
    const char *failure;
    char text[400];
} p;

static uint64_t below(uint64_t n)
{
    return random_below(&p.random, n);
}

static void fail(const char *what, const struct error *error)
{
    if (p.failure != NULL)
        return;
    snprintf(p.text, sizeof p.text, "%s%s%s", what, error ? ": " : "", error ? error->message : "");
    p.failure = p.text;
}

/* -- Values -- */

/* Sums of such numbers are exact. `sender` stands for a worker and a micro-batch. */
static float value_of(const struct power_job *job, unsigned sender, uint64_t round, unsigned node,
                      uint64_t element)
{
    return (
        float)((job->generation * 977 + sender * 7919 + round * 104729 + node * 31 + element * 17) %
               10007);
}

static float pushed_value(const struct power_job *job, unsigned worker, unsigned node,
                          uint64_t element)
{
    const struct power_worker *w = &job->workers[worker];
    return value_of(job, worker + WORKERS * w->told[node], w->round, node, element);
}

static float sum_of(const struct power_job *job, uint64_t round, unsigned node, uint64_t element)
{
    float sum = 0;
    if (job->holds_weights && round == 0)
        return node == 1 ? value_of(job, INITIAL_SENDER, 0, node, element) : 0;
    for (unsigned w = 0; w < job->n_workers; w++)
        for (unsigned batch = 0; batch < job->batches; batch++)
            sum += value_of(job, w + WORKERS * batch, round, node, element);
    return job->holds_weights ? sum_of(job, round - 1, node, element) + sum : sum;
}

/* Each round has added its own rows. */
static bool rows_are_right(const struct power_job *job, const struct pull *pull)
{
    struct gradient g;
    pull_gradient(pull, 0, &g);
    for (uint64_t i = 0; i < g.node->elements; i++) {
        const uint64_t round = 1 + i / job->elements[0], element = i % job->elements[0];
        float is;
        memcpy(&is, g.data + i * sizeof is, sizeof is);
        if (is != sum_of(job, round, 0, element) - sum_of(job, round - 1, 0, element))
            return false;
    }
    return g.node->shape[0] == pull->number * TABLE_ROWS;
}

static bool sums_are_right(const struct power_job *job, const struct pull *pull)
{
    if (job->has_raw_ids && !rows_are_right(job, pull))
        return false;
    for (unsigned node = job->has_raw_ids; node < NODES; node++) {
        struct gradient g;
        pull_gradient(pull, node, &g);
        if (g.contributions != (job->holds_weights ? 1 : job->n_workers * job->batches) ||
            g.data == NULL)
            return false;
        for (uint64_t i = 0; i < job->elements[node]; i++) {
            float is;
            memcpy(&is, g.data + i * sizeof is, sizeof is);
            if (is != sum_of(job, pull->number, node, i))
                return false;
        }
    }
    return true;
}

/* -- Replies -- */

static struct power_job *job_of(const struct lane *lane)
{
    size_t at = (size_t)((const char *)lane - (const char *)p.jobs);
    return &p.jobs[at / sizeof *p.jobs];
}

/* 0: the server has no such job. */
static uint64_t reserved_by(const struct power_job *job)
{
    const struct job *found = core_find_job(p.rig.core, job->name);
    return found == NULL ? 0 : found->reserved_bytes;
}

static void take_reply(struct rig *rig, const struct action *action)
{
    if (action != NULL && action->kind == ACTION_ROUND_CLOSED) {
        const struct record *record = &action->round->sums;
        p.replaced += record->sums.replace_pushes && !record->sums.needed;
        p.kept += action->round->keeps_pushes;
        p.logged += action->round->part->rules.holds_weights && !record->sums.replace_pushes;
    }
    if (action == NULL || action->kind != ACTION_REPLY)
        return;
    rig_forget(rig);
    const struct reply *reply = action->reply;
    struct lane *lane = list_entry(reply->peer, struct lane, peer);
    lane->answered = true;
    lane->needed = p.rig.store->progress->needed;
    lane->error = reply->error;
    lane->has_created = reply->created;
    lane->has_weights = reply->part != NULL && reply->part->weights != NULL;
    lane->reserved_bytes = reserved_by(job_of(lane));
    memset(lane->memory, 0xff, sizeof lane->memory); /* nobody may read it any more */
    lane->wrong = reply->pull != NULL && reply->error.code == CODE_OK &&
                  !sums_are_right(job_of(lane), reply->pull);
}

/* -- Workers -- */

static void ask(struct lane *lane, struct event event)
{
    lane->asked = true;
    event.peer = &lane->peer;
    event.request_id = 1;
    rig_step_once(&p.rig, event);
}

static void create_job(struct power_job *job, struct lane *lane)
{
    const uint64_t bytes =
        (job->elements[0] + job->elements[1] + job->elements[2]) * sizeof(float) +
        (job->holds_weights ? TABLE_ROWS * sizeof(int64_t) : 0);
    const uint64_t round_bytes[PLANS] = {
        [PLAN_TOO_SMALL] = 1, [PLAN_LARGE] = WORKERS * MICRO_BATCHES * bytes};
    struct node_spec nodes[NODES];
    for (unsigned n = 0; n < NODES; n++)
        nodes[n] = (struct node_spec){.name = "",
                                      .dtype = DTYPE_F32,
                                      .shape = &job->elements[n],
                                      .ndim = 1,
                                      .requires_grad = true,
                                      .expected = job->carries ? job->n_workers * job->batches : 0};
    const uint64_t table_shape[] = {job->has_raw_ids ? 0 : TABLE_ROWS,
                                    job->elements[0] / TABLE_ROWS};
    if (job->holds_weights) {
        nodes[0].capacity = job->has_raw_ids ? 1 << 20 : 0;
        nodes[0].shape = table_shape;
        nodes[0].ndim = 2;
        nodes[0].rows = TABLE_ROWS;
    }
    const struct part_spec spec = {.job = job->name,
                                   .name = "",
                                   .nodes = nodes,
                                   .n_nodes = NODES,
                                   .round_bytes = round_bytes[job->plan],
                                   .rules.world_size = job->n_workers,
                                   .rules.reduction = 1,
                                   .rules.holds_weights = job->holds_weights,
                                   .rules.accumulation = job->carries || job->holds_weights
                                                             ? ACCUMULATION_EXACT
                                                             : 1 + (int)(job->rounds % 2),
                                   .rules.error_feedback = job->carries,
                                   .rules.non_finite = NON_FINITE_REJECT,
                                   .rules.retain_rounds = job->retain_rounds,
                                   .rules.durability = DURABILITY_SERVER};
    ask(lane, (struct event){.kind = EVENT_CREATE_JOB, .spec = &spec});
}

static void push_node(struct power_job *job, unsigned worker, unsigned node)
{
    struct power_worker *w = &job->workers[worker];
    struct lane *lane = &w->lanes[node];
    const struct source source = {.mapping = &lane->mapping, .buffer = 1};
    bool final = node == NODES - 1 && w->told[node] == job->batches - 1;
    bool shares = job->shares && final;
    for (uint64_t i = 0; shares && i < job->elements[node]; i++)
        lane->memory[i] = pushed_value(job, worker, node, i);
    const struct contribution contribution = {
        .node = node, .dtype = DTYPE_F32, .shape = &job->elements[node], .ndim = 1};
    const uint64_t table_shape[] = {TABLE_ROWS, job->elements[0] / TABLE_ROWS};
    const struct contribution rows[] = {{0, DTYPE_I64, table_shape, 1},
                                        {0, DTYPE_F32, table_shape, 2}};
    struct push_offer offer = {.job = job->name,
                               .has_round = true,
                               .round = w->round,
                               .worker = worker,
                               .sequence = node + NODES * w->told[node],
                               .weight = 1,
                               .final = final,
                               .contributions = &contribution,
                               .n_contributions = 1,
                               .sources = shares ? &source : NULL,
                               .body_bytes = shares ? 0 : job->elements[node] * sizeof(float)};
    if (job->holds_weights && node == 0) {
        offer.contributions = rows;
        offer.n_contributions = 2;
        offer.body_bytes += TABLE_ROWS * sizeof(int64_t);
    }
    ask(lane, (struct event){.kind = EVENT_PUSH, .offer = &offer});
}

static void load_weights(struct power_job *job, struct lane *lane)
{
    const struct contribution vector = {1, DTYPE_F32, &job->elements[1], 1};
    const struct push_offer offer = {.job = job->name,
                                     .is_initial = true,
                                     .weight = 1,
                                     .final = true,
                                     .contributions = &vector,
                                     .n_contributions = 1,
                                     .body_bytes = job->elements[1] * sizeof(float)};
    ask(lane, (struct event){.kind = EVENT_PUSH, .offer = &offer});
}

/* Writes word i of a body. That of a table begins with its ids, which ascend. */
static void write_word(const struct power_job *job, unsigned worker, unsigned node, uint64_t i,
                       unsigned char *to)
{
    const uint64_t id_words = job->holds_weights && node == 0 ? 2 * TABLE_ROWS : 0;
    const uint32_t half_id = i % 2 == 0         ? (uint32_t)i / 2
                             : job->has_raw_ids ? (uint32_t)job->workers[worker].round
                                                : 0;
    if (i < id_words) {
        memcpy(to, &half_id, sizeof half_id);
        return;
    }
    const float value =
        node == PULL ? sum_of(job, 0, 1, i) : pushed_value(job, worker, node, i - id_words);
    memcpy(to, &value, sizeof value);
}

static void pull_round(const struct power_job *job, struct lane *lane, uint64_t round)
{
    static const uint64_t all[NODES] = {0, 1, 2};
    const struct pull_offer offer = {.job = job->name,
                                     .nodes = all,
                                     .n_nodes = job->has_raw_ids ? NODES : 0,
                                     .has_round = true,
                                     .round = round,
                                     .wait_ms = 1000000};
    ask(lane, (struct event){.kind = EVENT_PULL, .ask = &offer});
}

/* The next part of the body arrives. */
static void send_body(const struct power_job *job, unsigned worker, unsigned node,
                      struct lane *lane)
{
    struct intake *intake = &lane->peer.intake;
    uint64_t room;
    unsigned char *to = body_room(intake, &room);
    if (to == NULL) {
        if (disk_store_keep_body(p.rig.store, &lane->peer, false))
            rig_step_once(&p.rig, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = &lane->peer});
        return;
    }
    if (intake->push->sources != NULL) {
        body_copy(intake);
        return;
    }
    uint64_t n = below(3) == 0 ? room : 4 * (1 + below(room / 4));
    uint64_t first = intake->check.received / 4;
    for (uint64_t i = 0; i < n / 4; i++)
        write_word(job, worker, node, first + i, to + 4 * i);
    body_received(intake, n);
    if (below(2) == 0)
        disk_store_keep_body(p.rig.store, &lane->peer, false);
}

static bool all_told(const struct power_job *job, const struct power_worker *w, unsigned n)
{
    for (unsigned i = 0; i < n; i++)
        if (w->told[i] < job->batches)
            return false;
    return true;
}

static bool all_home(const struct power_job *job)
{
    for (unsigned w = 0; w < job->n_workers; w++)
        if (job->workers[w].round < job->rounds)
            return false;
    return true;
}

/* The round before is retained until this one is closed, and not always longer. */
static bool may_be_final(const struct power_job *job, const struct power_worker *w)
{
    return all_told(job, w, NODES - 1) && (w->round == 0 || w->pulled_before);
}

static void begin_request(struct power_job *job, unsigned worker, unsigned l)
{
    struct power_worker *w = &job->workers[worker];
    struct lane *lane = &w->lanes[l];
    if (l == PULL && worker == 0 && job->must_load)
        load_weights(job, lane);
    else if (l == PULL && worker == 0 && !job->created)
        create_job(job, lane);
    else if (l == PULL && worker == 0 && all_home(job) && !p.calm)
        ask(lane, (struct event){.kind = EVENT_DELETE_JOB, .job = job->name});
    else if (!job->created || w->round == job->rounds)
        return;
    else if (l == PULL && w->round > 0 && !w->pulled_before)
        pull_round(job, lane, w->round - 1);
    else if (l == PULL && all_told(job, w, NODES))
        pull_round(job, lane, w->round);
    else if (l < PULL && w->told[l] < job->batches && (l < NODES - 1 || may_be_final(job, w)))
        push_node(job, worker, l);
}

static void begin_job(struct power_job *job)
{
    static const uint64_t lengths[] = {1, 40, 300, 128, 384, ELEMENTS_MAX};
    job->created = false;
    job->rounds = 1 + below(6);
    job->retain_rounds = 1 + (uint32_t)below(3);
    job->n_workers = 1 + (unsigned)below(WORKERS);
    job->holds_weights = below(3) == 0;
    job->has_raw_ids = job->holds_weights && below(2) == 0;
    job->rounds += job->holds_weights;
    job->shares = below(2) == 0;
    job->carries = !job->holds_weights && below(3) == 0;
    job->plan = (enum plan)below(PLANS);
    job->batches = job->plan != PLAN_NONE && below(2) == 0 ? MICRO_BATCHES : 1;
    const bool stores_sums = job->shares || job->carries || job->batches > 1 || job->holds_weights;
    const bool is_tiny =
        !job->holds_weights && job->batches > 1 && below(4) == 0; /* the sums lie in the log */
    job->reserved_bytes = 0;
    for (unsigned n = 0; n < NODES; n++) /* sums on the disk end with a block */
        job->elements[n] = lengths[is_tiny ? below(2) : stores_sums ? 3 + below(3) : below(6)];
    if (job->has_raw_ids) /* a snapshot begins with 64 bytes for the number of rows */
        job->elements[2] = 112;
    for (unsigned w = 0; w < WORKERS; w++) {
        job->workers[w].round = job->holds_weights;
        job->workers[w].pulled_before = false;
        memset(job->workers[w].told, 0, sizeof job->workers[w].told);
    }
}

/* The worker has pulled. */
static void hear_sums(struct power_worker *w)
{
    if (!w->pulled_before && w->round > 0) {
        w->pulled_before = true;
        return;
    }
    w->round++;
    w->pulled_before = false;
    memset(w->told, 0, sizeof w->told);
    p.rounds++;
}

static void hear(struct power_job *job, struct power_worker *w, unsigned l)
{
    struct lane *lane = &w->lanes[l];
    enum code code = lane->error.code;
    lane->asked = lane->answered = false;
    p.told++;
    if (code == CODE_OK && lane->reserved_bytes > job->reserved_bytes) {
        p.grown += job->reserved_bytes > 0;
        job->reserved_bytes = lane->reserved_bytes;
    }
    if (code == CODE_RESOURCE_EXHAUSTED && job->created && job->plan != PLAN_TOO_SMALL &&
        !job->has_raw_ids)
        fail("a job that was admitted lacks memory", &lane->error);
    if (code == CODE_UNAVAILABLE || code == CODE_RESOURCE_EXHAUSTED)
        return;           /* try again */
    if (job->must_load) { /* the next CreateJob tells whether the weights have counted */
        job->must_load = false;
        return;
    }
    bool deletes = l == PULL && job->created && w == job->workers && all_home(job);
    if (lane->wrong)
        fail("a pulled sum is wrong", NULL);
    else if (deletes && (code == CODE_OK || code == CODE_NOT_FOUND)) {
        job->generation++;
        begin_job(job);
    } else if (code != CODE_OK)
        fail("a request was refused", &lane->error);
    else if (l < PULL)
        w->told[l]++;
    else if (!job->created && job->holds_weights && !lane->has_weights)
        job->must_load = lane->has_created;
    else if (!job->created)
        job->created = true;
    else
        hear_sums(w);
}

static void lane_turn(void)
{
    struct power_job *job = &p.jobs[below(JOBS)];
    unsigned worker = (unsigned)below(job->n_workers), l = (unsigned)below(LANES);
    struct power_worker *w = &job->workers[worker];
    struct lane *lane = &w->lanes[l];
    if (!lane->asked)
        begin_request(job, worker, l);
    else if (lane->peer.intake.state == INTAKE_GRANTED)
        send_body(job, worker, l, lane);
    else if (lane->peer.intake.state == INTAKE_REFUSED) {
        if (disk_store_keep_body(p.rig.store, &lane->peer, true))
            rig_step_once(&p.rig, (struct event){.kind = EVENT_BODY_DROPPED, .peer = &lane->peer});
    } else if (lane->answered && lane->needed <= p.rig.store->progress->safe)
        hear(job, w, l);
}

/* -- The writers -- */

static bool has_overtaken_pin(void)
{
    list_each (link, &p.rig.copies) {
        const struct pin *pin = list_entry(link, struct action, link)->copy->pin;
        if (pin != nullptr && pin->version + 1 < round_open(pin->weights->part)->number)
            return true;
    }
    return false;
}

static void disk_turn(void)
{
    size_t i = (size_t)below(TASKS);
    uint64_t safe = p.rig.store->progress->safe;
    if (p.states[i] == TASK_NONE && disk_store_take_task(p.rig.store, &p.tasks[i])) {
        p.states[i] = TASK_TAKEN;
    } else if (p.states[i] == TASK_TAKEN) {
        p.states[i] = TASK_NONE; /* nobody else may run the task meanwhile */
        struct disk_task task = p.tasks[i];
        disk_task_run(&task);
        p.overtaken += task.kind == TASK_PIECE && has_overtaken_pin();
        while (p.states[i] != TASK_NONE)
            i = (i + 1) % TASKS;
        p.tasks[i] = task;
        p.states[i] = TASK_RAN;
    } else if (p.states[i] == TASK_RAN) {
        p.states[i] = TASK_NONE;
        enum disk_news news = disk_store_end_task(p.rig.store, &p.tasks[i]);
        if (p.tasks[i].error == EIO && news != DISK_BROKEN)
            fail("an I/O error was ignored", NULL);
        if (news == DISK_BROKEN && p.rig.store->progress->safe != safe)
            fail("records that were not written count as safe", NULL);
        if (news == DISK_SUMS_READY)
            rig_stored(&p.rig, p.tasks[i].copy);
    }
}

static void tick(void)
{
    p.rig.now_ms++;
    rig_step_once(&p.rig, (struct event){.kind = EVENT_TICK});
}

static void any_turn(void)
{
    uint64_t kind = below(16);
    if (kind == 0)
        tick();
    else if (kind < 3)
        rig_run_fold(&p.rig);
    else if (kind < 7)
        disk_turn();
    else
        lane_turn();
}

/* What other threads do during a sync. One place for a task must stay free. */
static void others(void *ctx)
{
    (void)ctx;
    for (uint64_t n = below(12); n > 0 && !sim_disk_is_lost(); n--) {
        unsigned busy = 0;
        for (size_t i = 0; i < TASKS; i++)
            busy += p.states[i] != TASK_NONE;
        if (busy + 1 < TASKS && below(3) == 0)
            disk_turn();
        else
            lane_turn();
    }
}

/* -- The end of a server, and the next one -- */

static struct lane *lane_at(unsigned i)
{
    return &p.jobs[i / LANES / WORKERS].workers[i / LANES % WORKERS].lanes[i % LANES];
}

static void reset_lane(struct lane *lane)
{
    memset(lane, 0, sizeof *lane);
    peer_init(&lane->peer);
    lane->mapping.data = (unsigned char *)lane->memory;
    lane->mapping.bytes = sizeof lane->memory;
    atomic_init(&lane->mapping.refs, 1 << 20); /* a core that ends may still drop its references */
}

static void end_server(void)
{
    if (p.rig.store_failed)
        fail("the records do not fit", NULL);
    rig_kill(&p.rig);
    for (unsigned i = 0; i < JOBS * WORKERS * LANES; i++) {
        rig_step_once(&p.rig, (struct event){.kind = EVENT_PEER_LOST, .peer = &lane_at(i)->peer});
        reset_lane(lane_at(i));
    }
    rig_free(&p.rig);
    memset(p.states, 0, sizeof p.states);
}

/* Returns false if power was lost again. */
static bool start_server(void)
{
    const uint64_t time_ms = p.rig.now_ms;
    p.has_plenty = p.calm || below(3) == 0;
    uint64_t memory_bytes = p.has_plenty ? PLENTY_BYTES : 20000 + below(150000);
    for (unsigned i = 0; i < JOBS; i++)
        if (p.jobs[i].holds_weights)
            memory_bytes += LIMIT_DISPLACED_PUSHES * sizeof(struct last_push);
    struct core_config config = rig_config_of(memory_bytes);
    config.backlog_bytes_min = 1;
    config.share_bytes_min = 1;
    config.logged_bytes_min = 1 + below(2 << 20);
    config.uses_segments = below(4) == 0;
    rig_init_stored(&p.rig, config, disk_store_new(&p.sizes));
    p.rig.now_ms = time_ms;
    p.rig.watch = take_reply;
    struct store_summary summary = {.jobs = 0};
    struct error error;
    must(disk_store_open(p.rig.store, &error) == CODE_OK);
    if (store_restore(p.rig.store, p.rig.core, time_ms, &summary, &error) == CODE_OK) {
        for (const struct power_job *job = p.jobs; job < p.jobs + JOBS; job++)
            if (!job->has_raw_ids && reserved_by(job) > 0 && reserved_by(job) < job->reserved_bytes)
                fail("a job has lost some of its room", NULL);
        rig_step_once(&p.rig, (struct event){.kind = EVENT_TICK});
        return true;
    }
    if (!sim_disk_is_lost())
        fail("cannot start", &error);
    rig_free(&p.rig);
    return false;
}

static void plan_loss(void)
{
    static const uint64_t soon[] = {12, 300, 300, 1000};
    sim_disk_lose_at(p.calm ? 0 : 1 + below(soon[below(4)]));
}

/* The connections are closed, and then the writers end. */
static void stop_writers(void)
{
    for (unsigned i = 0; i < JOBS * WORKERS * LANES; i++)
        disk_store_keep_body(p.rig.store, &lane_at(i)->peer, true);
    for (size_t i = 0; i < TASKS; i++)
        while (p.states[i] != TASK_NONE)
            disk_turn();
    for (unsigned i = 0; i < JOBS * WORKERS * LANES && !sim_disk_is_lost(); i++)
        disk_store_forget_body(p.rig.store, &lane_at(i)->peer);
}

static void restart(bool stop)
{
    struct core_stats stats;
    core_stats(p.rig.core, &stats);
    p.in_place += stats.rounds_in_place;
    p.early += stats.folds_early;
    p.piles += p.has_plenty ? stats.folds_early : 0;
    sim_disk_on_sync(NULL, NULL);
    sim_disk_set_full(p.full = false);
    if (stop)
        stop_writers();
    end_server();
    do {
        if (sim_disk_is_lost()) {
            p.losses++;
            sim_disk_restart();
        }
        plan_loss();
        sim_disk_set_full(p.full = !p.calm && below(4) == 0); /* the old log must then continue */
    } while (!start_server() && p.failure == NULL && ++p.in_recovery);
    sim_disk_set_full(p.full = p.full && below(4) == 0);
    sim_disk_on_sync(others, NULL);
}

static void play(uint64_t seed, uint64_t losses)
{
    uint64_t until = p.losses + losses;
    p.seed = p.random = seed;
    p.calm = p.full = false;
    p.sizes = (struct disk_store_sizes){.body_min = 1536, /* more than PUSH_INLINE_BYTES */
                                        .log_room = STATE_LOG_BYTES_MAX,
                                        .piece = 512 * (1 + below(3)),
                                        .block = 512, /* longer bodies are multiples of it */
                                        .ahead = below(2) * 8192,
                                        .compact = DISK_BLOCK * (4 + below(60)),
                                        .log_bodies_max = below(2) << 30,
                                        .log_max = 1 << 30};
    sim_disk_reset(seed);
    for (unsigned i = 0; i < JOBS; i++) {
        memset(&p.jobs[i], 0, sizeof p.jobs[i]);
        snprintf(p.jobs[i].name, sizeof p.jobs[i].name, "job%u", i);
        begin_job(&p.jobs[i]);
        for (unsigned l = 0; l < WORKERS * LANES; l++)
            reset_lane(&p.jobs[i].workers[l / LANES].lanes[l % LANES]);
    }
    must(start_server());
    plan_loss();
    sim_disk_on_sync(others, NULL);
    while (p.losses < until && p.failure == NULL) {
        if (below(1000) == 0)
            sim_disk_set_full(p.full = !p.full);
        bool stop = below(3000) == 0;
        p.stops += stop;
        if (stop || sim_disk_is_lost())
            restart(stop);
        else
            any_turn();
    }
    if (p.failure != NULL)
        return;
    /* Without more faults, all workers must reach the last round. */
    p.calm = true;
    sim_disk_set_full(false);
    restart(true);
    for (unsigned n = 0; p.failure == NULL && !(all_home(&p.jobs[0]) && all_home(&p.jobs[1]));
         n++) {
        any_turn();
        if (n > CALM_STEPS_MAX)
            fail("a round waits for a push that was accepted", NULL);
    }
    sim_disk_on_sync(NULL, NULL); /* a server ends its writers before it frees the core */
    if (p.failure == NULL)
        end_server();
}

int main(int argc, char **argv)
{
    static const struct option options[] = {{"losses", required_argument, NULL, 'n'},
                                            {"seed", required_argument, NULL, 's'},
                                            {NULL, 0, NULL, 0}};
    enum {
        LOSSES_PER_HISTORY = 20
    };
    uint64_t losses = 20000, seed = 1;
    for (int option; (option = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        if (option == '?')
            return 2;
        *(option == 'n' ? &losses : &seed) = strtoull(optarg, NULL, 10);
    }
    int64_t start = now_ms();
    for (; p.losses < losses && p.failure == NULL; seed++)
        play(seed, LOSSES_PER_HISTORY);
    if (p.losses >= 1000 && (p.in_place == 0 || p.early == 0 || p.grown == 0))
        fail("the test has missed folds in place, early folds, or jobs that grow", NULL);
    if (p.losses >= 10000 && (p.piles == 0 || p.replaced == 0 || p.kept == 0))
        fail("the test has missed piles, sums that replace pushes, or a disk too full for them",
             NULL);
    if (p.losses >= 1000 && p.logged == 0)
        fail("the test has missed weights that a restart must fold again", NULL);
    if (p.losses >= 1000 && p.overtaken == 0)
        fail("the test has missed rounds that close during a snapshot", NULL);
    double seconds = (double)(now_ms() - start + 1) / 1000;
    if (p.failure != NULL)
        printf("seed %lu: %s\nreplay: test_power --seed %lu --losses 1\n", (unsigned long)p.seed,
               p.failure, (unsigned long)p.seed);
    printf("result: %lu losses of power, %lu of them during a start; %lu stops, %lu answers, %lu "
           "rounds pulled, %lu folded in place, %lu early folds, %lu larger rooms, %.0f losses a "
           "second\n",
           (unsigned long)p.losses, (unsigned long)p.in_recovery, (unsigned long)p.stops,
           (unsigned long)p.told, (unsigned long)p.rounds, (unsigned long)p.in_place,
           (unsigned long)p.early, (unsigned long)p.grown, (double)p.losses / seconds);
    printf("result: %lu piles folded; sums replaced the pushes of %lu rounds, and did not fit the "
           "disk in %lu\n",
           (unsigned long)p.piles, (unsigned long)p.replaced, (unsigned long)p.kept);
    printf("result: %lu pieces written while rounds overtook a snapshot\n",
           (unsigned long)p.overtaken);
    printf("%d passed, %d failed\n", p.failure == NULL, p.failure != NULL);
    return p.failure == NULL ? EXIT_SUCCESS : EXIT_FAILURE;
}
