#include "claims_simulation.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "loop/claims.h"

#define NEVER UINT64_MAX
enum {
    START_MS = 1000000,
    DAY_MS = 86400000,
    WATCH_MS = 1000,
    RETAINED_STEPS = 4
};

struct server_view {
    struct microbatch keys[SIMULATED_MICROBATCHES_MAX]; /* `claim`, `version` and `is_pushed` */
    uint64_t version;
};

struct simulated_worker {
    enum {
        SENDING,
        RECEIVING,
        WATCHING,
        COMPUTING
    } phase;
    enum {
        ASK_BEGIN, /* the pull and the first read of a step */
        ASK_READ,
        ASK_CLAIM,
        ASK_CHECK
    } request;
    uint64_t due_ms; /* when the phase ends */
    uint64_t thaw_ms;
    uint32_t compute_ms, skew_ms;
    struct claims claims;
    struct microbatch known[SIMULATED_MICROBATCHES_MAX];
    struct recent_times computing, travel;
    struct server_view answer;
    struct claim claim;
    uint64_t keys_version, began_ms;
    uint32_t index, unsent_index;
    bool is_ours, has_claim, has_unsent, follows;
};

struct simulation {
    const struct scenario *scenario;
    struct simulated_step *steps;
    uint64_t seed, now_ms;
    struct server_view server;
    uint64_t step;
    uint64_t opened_ms[SIMULATED_STEPS + 1];
    uint64_t arrives_ms[SIMULATED_MICROBATCHES_MAX]; /* the first push of the open step */
    uint64_t closes_ms;
    uint64_t fault_ms[SIMULATED_FAULTS_MAX];
    struct simulated_worker workers[SIMULATED_WORKERS_MAX];
};

uint32_t simulation_draw(uint64_t *seed, uint32_t most)
{
    uint64_t z = *seed += 0x9e3779b97f4a7c15;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
    z = (z ^ z >> 27) * 0x94d049bb133111eb;
    return (uint32_t)((z ^ z >> 31) % ((uint64_t)most + 1));
}

/* -- The server -- */

static void open_step(struct simulation *s, uint64_t step)
{
    s->step = step;
    s->opened_ms[step] = s->now_ms;
    s->closes_ms = NEVER;
    for (uint32_t i = 0; i < s->scenario->microbatches; i++)
        s->arrives_ms[i] = NEVER;
    for (uint32_t i = 0; i < s->scenario->n_faults; i++)
        if (s->scenario->faults[i].step == step)
            s->fault_ms[i] = s->now_ms + s->scenario->faults[i].after_ms;
    for (struct simulated_worker *w = s->workers; w < s->workers + s->scenario->workers; w++)
        if (w->phase == WATCHING && w->due_ms != NEVER)
            w->due_ms = MIN(w->due_ms, s->now_ms + s->scenario->latency_ms);
}

static void answer_request(struct simulation *s, struct simulated_worker *w)
{
    for (uint32_t i = 0; i < w->claims.n; i++) {
        w->answer.keys[i] = s->server.keys[i];
        w->answer.keys[i].is_pushed = w->claims.step < s->step || s->arrives_ms[i] <= s->now_ms;
    }
    w->answer.version = s->server.version;
    w->phase = RECEIVING;
    w->due_ms = s->now_ms + s->scenario->latency_ms;
}

static void put_claim(struct simulation *s, struct simulated_worker *writer)
{
    struct microbatch *key = &s->server.keys[writer->index];
    writer->is_ours = key->version == writer->known[writer->index].version;
    writer->known[writer->index].version = 0;
    if (!writer->is_ours)
        return;
    *key = (struct microbatch){.claim = writer->claim, .version = ++s->server.version};
    for (struct simulated_worker *w = s->workers; w < s->workers + s->scenario->workers; w++)
        if (w->phase == WATCHING && w->due_ms != NEVER && w->keys_version < s->server.version)
            answer_request(s, w);
}

/* -- A worker -- */

static void send_request(struct simulation *s, struct simulated_worker *w)
{
    w->phase = SENDING;
    w->due_ms = s->now_ms + s->scenario->latency_ms;
}

static void send_unsent(struct simulation *s, struct simulated_worker *w)
{
    const uint64_t way_ms = s->scenario->latency_ms + s->scenario->travel_ms;
    if (!w->has_unsent)
        return;
    w->has_unsent = false;
    recent_times_add(&w->travel, way_ms + s->scenario->latency_ms);
    if (w->claims.step < s->step)
        return;
    s->arrives_ms[w->unsent_index] = MIN(s->arrives_ms[w->unsent_index], s->now_ms + way_ms);
    s->closes_ms = 0;
    for (uint32_t i = 0; i < w->claims.n; i++)
        s->closes_ms = MAX(s->closes_ms, s->arrives_ms[i]);
}

/* A worker that is too far behind loads a checkpoint. */
static void enter_step(struct simulation *s, struct simulated_worker *w, uint64_t step)
{
    w->follows = step > 0 && step + RETAINED_STEPS >= s->step;
    claims_begin_step(&w->claims, step + RETAINED_STEPS >= s->step ? step : s->step);
    w->has_claim = false;
    w->request = ASK_BEGIN;
    send_request(s, w);
}

static void start_worker(struct simulation *s, struct simulated_worker *w)
{
    const struct scenario *scenario = s->scenario;
    const uint64_t id = (uint64_t)simulation_draw(&s->seed, UINT32_MAX) + 1;
    const uint32_t percent = 100 + simulation_draw(&s->seed, scenario->slower_percent);
    *w = (struct simulated_worker){
        .compute_ms = scenario->compute_ms * percent / 100,
        .skew_ms = simulation_draw(&s->seed, scenario->skew_ms),
        .claims = {.microbatches = w->known,
                   .n = scenario->microbatches,
                   .worker = id,
                   .first_choice = (uint32_t)(id % scenario->microbatches)}};
    enter_step(s, w, s->step);
    w->follows = false;
    w->due_ms += simulation_draw(&s->seed, 10);
}

static void follow_decision(struct simulation *s, struct simulated_worker *w)
{
    if (w->claims.step < s->step &&
        s->opened_ms[w->claims.step + 1] + s->scenario->latency_ms <= s->now_ms) {
        send_unsent(s, w);
        enter_step(s, w, w->claims.step + 1);
        return;
    }
    const uint32_t computing_ms = recent_times_longest(&w->computing);
    const uint32_t own_ms = computing_ms == 0 ? 0 : computing_ms + recent_times_longest(&w->travel);
    const struct claims_decision next = claims_decide(&w->claims, own_ms, s->now_ms);
    send_request(s, w);
    if (next.kind == CLAIMS_CLAIM) {
        w->request = ASK_CLAIM;
        w->index = next.index;
        w->claim = (struct claim){.step = w->claims.step,
                                  .worker = w->claims.worker,
                                  .began_ms = s->now_ms + w->skew_ms,
                                  .expected_ms = own_ms,
                                  .takeovers = next.takeovers};
    } else if (next.kind == CLAIMS_CHECK) {
        w->request = ASK_CHECK;
        w->claims.checked_ms = s->now_ms;
    } else {
        send_unsent(s, w);
        w->request = ASK_READ;
        if (w->keys_version >= s->server.version && w->claims.step == s->step) {
            w->phase = WATCHING;
            w->began_ms = s->now_ms;
            w->due_ms = MIN(next.until_ms, s->now_ms + WATCH_MS);
        }
    }
}

static void start_computing(struct simulation *s, struct simulated_worker *w)
{
    if (!w->has_claim)
        w->claims.first_choice = w->index;
    w->has_claim = true;
    send_unsent(s, w);
    s->steps[w->claims.step].computed++;
    w->phase = COMPUTING;
    w->began_ms = s->now_ms;
    w->due_ms = s->now_ms + w->compute_ms + simulation_draw(&s->seed, w->compute_ms / 50);
    if (w->computing.count == 0)
        w->due_ms += s->scenario->first_ms;
    if (w->index == 0 && w->claims.step == SIMULATED_STEPS - 1)
        w->due_ms += s->scenario->heavy_ms;
}

static void take_answer(struct simulation *s, struct simulated_worker *w)
{
    for (uint32_t i = 0; i < w->claims.n; i++) {
        const struct microbatch *key = &w->answer.keys[i];
        if (w->request == ASK_CHECK)
            w->known[i].is_pushed = key->is_pushed;
        else if (key->version != 0)
            claims_note(&w->claims, i, &key->claim, key->version, s->now_ms,
                        s->now_ms + w->skew_ms);
    }
    if (w->request != ASK_CHECK) {
        w->claims.read_ms = s->now_ms;
        w->keys_version = w->answer.version;
    }
    if (w->request == ASK_CLAIM && w->is_ours) {
        start_computing(s, w);
    } else if (w->request == ASK_BEGIN && !w->follows) {
        w->request = ASK_CHECK;
        w->claims.checked_ms = s->now_ms;
        send_request(s, w);
    } else {
        follow_decision(s, w);
    }
}

static void end_phase(struct simulation *s, struct simulated_worker *w)
{
    if (w->phase != SENDING && w->thaw_ms > s->now_ms) {
        w->due_ms = w->thaw_ms;
    } else if (w->phase == SENDING) {
        if (w->request == ASK_CLAIM)
            put_claim(s, w);
        answer_request(s, w);
    } else if (w->phase == RECEIVING) {
        take_answer(s, w);
    } else if (w->phase == WATCHING && s->now_ms >= w->began_ms + WATCH_MS) {
        answer_request(s, w);
    } else {
        if (w->phase == COMPUTING) {
            recent_times_add(&w->computing, s->now_ms - w->began_ms);
            w->has_unsent = true;
            w->unsent_index = w->index;
        }
        follow_decision(s, w);
    }
}

/* -- Time -- */

static void inject_fault(struct simulation *s, const struct simulated_fault *fault)
{
    struct simulated_worker *w = &s->workers[fault->worker];
    if (fault->kind == FAULT_KILL)
        w->due_ms = NEVER;
    if (fault->kind == FAULT_FREEZE)
        w->thaw_ms = s->now_ms + fault->freeze_ms;
    for (uint32_t i = 0; fault->kind == FAULT_FREEZE_ALL && i < s->scenario->workers; i++)
        s->workers[i].thaw_ms = s->now_ms + fault->freeze_ms;
    if (fault->kind == FAULT_REPLACE)
        start_worker(s, w);
    if (fault->kind == FAULT_LOSE_CLAIMS) /* as if another worker had created the part at once */
        memset(&s->server, 0, sizeof s->server);
}

/* Does all that is due now, and moves the clock to the next event. */
static void simulation_turn(struct simulation *s)
{
    const uint32_t n = s->scenario->workers, first = simulation_draw(&s->seed, n - 1);
    for (uint32_t i = 0; i < s->scenario->n_faults; i++) {
        if (s->fault_ms[i] > s->now_ms)
            continue;
        s->fault_ms[i] = NEVER;
        inject_fault(s, &s->scenario->faults[i]);
    }
    for (uint32_t i = 0; i < n; i++)
        if (s->workers[(first + i) % n].due_ms <= s->now_ms)
            end_phase(s, &s->workers[(first + i) % n]);
    if (s->closes_ms <= s->now_ms) {
        s->steps[s->step].ms = s->now_ms - s->opened_ms[s->step];
        open_step(s, s->step + 1);
    }
    s->now_ms = s->closes_ms;
    for (uint32_t i = 0; i < s->scenario->n_faults; i++)
        s->now_ms = MIN(s->now_ms, s->fault_ms[i]);
    for (uint32_t i = 0; i < n; i++)
        s->now_ms = MIN(s->now_ms, s->workers[i].due_ms);
}

void simulate_claims(const struct scenario *scenario,
                     struct simulated_step steps[static SIMULATED_STEPS])
{
    struct simulation *s = calloc(1, sizeof *s);
    if (s == NULL)
        abort();
    s->scenario = scenario;
    s->steps = steps;
    s->seed = scenario->seed;
    s->now_ms = START_MS;
    for (size_t i = 0; i < SIMULATED_STEPS; i++)
        steps[i] = (struct simulated_step){.ms = NEVER};
    for (size_t i = 0; i < SIMULATED_FAULTS_MAX; i++)
        s->fault_ms[i] = NEVER;
    open_step(s, 0);
    for (uint32_t i = 0; i < scenario->workers; i++)
        start_worker(s, &s->workers[i]);
    while (s->step < SIMULATED_STEPS && s->now_ms < START_MS + DAY_MS)
        simulation_turn(s);
    free(s);
}
