/* Does what server/step.c does, in virtual time. Folds take random times, and end in any order. */
#include <stdlib.h>

#include "core/requests/pull.h"
#include "core/rounds/batch.h"
#include "core/rounds/memory.h"
#include "core/rounds/pins.h"
#include "core/state.h"
#include "shared.h"

static void enqueue(struct sim *sim, const struct event *event)
{
    if (sim->queue_n == sim->queue_capacity) {
        sim->queue_capacity = sim->queue_capacity == 0 ? 64 : 2 * sim->queue_capacity;
        sim->queue = realloc(sim->queue, sim->queue_capacity * sizeof *sim->queue);
        must(sim->queue != NULL);
    }
    sim->queue[sim->queue_n++] = *event;
}

/* -- Actions -- */

enum {
    VIEW_MS = 400 /* how long a client keeps a view */
};

static struct request *find_request(struct sim *sim, uint64_t id)
{
    return id == 0 || id > sim->n_requests ? NULL : sim->requests[id - 1];
}

static void reply(struct sim *sim, const struct reply *reply)
{
    struct request *request = find_request(sim, reply->request_id);
    if (request == NULL || request->wire->peer == NULL || request->wire->peer != reply->peer) {
        sim_fail(sim, "an unexpected reply to request %lu", (unsigned long)reply->request_id);
        return;
    }
    expect_reply(sim, request, reply);
    shared_answered(request);
    struct wire *wire = request->wire;
    uint64_t at = sim->now_ms + sim_below(sim, sim->plan.delay_ms + 1);
    wire->last_reply_ms = at > wire->last_reply_ms ? at : wire->last_reply_ms;
    agenda_add(&sim->agenda, wire->last_reply_ms, ITEM_REPLY, request);
    if (request->pull == NULL)
        return;
    bool view = pull_segment(request->pull) != NULL;
    sim->views += view;
    sim->sending++;
    sim_later(sim, view ? VIEW_MS : sim->plan.delay_ms * 4, ITEM_SENT, request);
}

static void note_closed(struct sim *sim, const struct round *round)
{
    struct model_job *job = model_find(&sim->model, round->part->job->name);
    struct model_round *m =
        job == NULL || round->number >= job->n_rounds ? NULL : &job->rounds[round->number];
    if (m == NULL || m->state != MODEL_CLOSING)
        sim_fail(sim, "round %lu of %s closed early", (unsigned long)round->number,
                 round->part->job->name);
    else if (round->number > 0 && job->rounds[round->number - 1].state != MODEL_CLOSED)
        sim_fail(sim, "round %lu of %s closed before the previous round",
                 (unsigned long)round->number, round->part->job->name);
    else
        m->state = MODEL_CLOSED;
    sim->rounds++;
    sim->versions += round->part->rules.holds_weights;
    sim->logged_versions += round->part->rules.holds_weights && !round->sums.sums.replace_pushes;
    sim->replaced += round->sums.sums.replace_pushes && !round->sums.sums.needed;
    sim_say(sim, "server: round %lu of %s is closed", (unsigned long)round->number,
            round->part->job->name);
}

/* True for the first task of an early fold that no lack of memory has caused. */
static bool begins_fold_of_pile(const struct sim *sim, const struct fold_task *task)
{
    return task == task->batch->tasks && task->batch->purpose == BATCH_EARLY &&
           memory_can_lend(&sim->rig.core->memory, 1 << 20);
}

static void carry_out(struct sim *sim, struct action *action)
{
    switch (action->kind) {
    case ACTION_REPLY:
        reply(sim, action->reply);
        break;
    case ACTION_GRANT:
        break;         /* wire_pump() sees the new state */
    case ACTION_PROBE: /* a worker has one process at a time, so the other client is dead */
        break;
    case ACTION_ABANDON:
        for (struct wire *w = sim->wires; w != NULL; w = w->next)
            if (w->peer == action->peer)
                sim_later(sim, sim->plan.delay_ms, ITEM_LOST, w);
        break;
    case ACTION_FOLD:
        sim->piles += begins_fold_of_pile(sim, action->task);
        sim->folds++;
        sim_later(sim, sim->plan.fold_ms, ITEM_FOLD, action->task);
        break;
    case ACTION_STORE:
        sim->folds++;
        sim_later(sim, sim->plan.fold_ms, ITEM_STORED, action->copy);
        break;
    case ACTION_PART_TAKEN: /* no job of a plan ends, or is only in memory */
        sim_fail(sim, "the server has deleted the unfinished job %s", action->part->job->name);
        break;
    case ACTION_STORE_AHEAD:  /* a store need not act on it */
    case ACTION_LACKS_MEMORY: /* only for the log */
        break;
    case ACTION_FETCH:
        sim_fail(sim, "the server reads a blob, but no job of a plan is elastic");
        break;
    case ACTION_ROUND_CLOSED:
        note_closed(sim, action->round);
        break;
    }
}

/* -- Steps -- */

static uint64_t greed_of(const struct sim *sim, const struct plan_job *job)
{
    if (!job->is_greedy || model_find(&sim->model, job->name) != NULL)
        return 0;
    return left_of(core_memory_left(sim->rig.core), plan_needed_bytes(job));
}

static void step(struct sim *sim, struct event event)
{
    sim->rig.now_ms = sim->now_ms;
    sim->current = &event;
    sim->events++;
    sim->folds -= event.kind == EVENT_FOLDED || event.kind == EVENT_STORED;
    model_advance(&sim->model, sim->now_ms);
    sim->verdict_due = false;
    if (event.kind == EVENT_CREATE_JOB)
        sim->rig.extra_bytes = greed_of(sim, sim->current_request->job);
    expect_before(sim, sim->current_request, &event);
    rig_decide(&sim->rig, event, &sim->update);
    list_each (link, &sim->update.actions) {
        list_remove(link);
        if (!sim->failed)
            carry_out(sim, list_entry(link, struct action, link));
    }
    if (!sim->failed)
        expect_after(sim);
    if (!sim->failed)
        check_step(sim);
    sim->current_request = NULL;
    sim->current = NULL;
    if (sim->update.wake_at_ms != NO_WAKE && sim->update.wake_at_ms < sim->wake_at_ms) {
        sim->wake_at_ms = sim->update.wake_at_ms;
        agenda_add(&sim->agenda, sim->wake_at_ms, ITEM_WAKE, NULL);
    }
}

static void pump_all(struct sim *sim)
{
    struct wire *next;
    for (struct wire *w = sim->wires; w != NULL; w = next) {
        next = w->next;
        wire_pump(sim, w);
    }
}

void server_submit(struct sim *sim, const struct event *event)
{
    enqueue(sim, event);
    if (sim->stepping)
        return;
    sim->stepping = true;
    while (sim->queue_at < sim->queue_n && !sim->failed && !sim->crashing) {
        struct event next = sim->queue[sim->queue_at++];
        sim->current_request = find_request(sim, next.request_id);
        step(sim, next);
        sim->crashing = sim->plan.crash > 0 && !sim->calm && sim_below(sim, sim->plan.crash) == 0;
        if (!sim->crashing && sim->queue_at == sim->queue_n)
            pump_all(sim);
    }
    sim->queue_n = sim->queue_at = 0;
    sim->stepping = false;
}

/* -- What others did -- */

static void sent(struct sim *sim, struct request *r)
{
    if (!expect_sums(sim, r, r->pull))
        sim_fail(sim, "the sums changed while they were being sent");
    struct event event = {.kind = shared_end_view(sim, r), .pull = r->pull};
    r->pull = NULL;
    sim->sending--;
    server_submit(sim, &event);
}

/* A snapshot takes some turns, between which rounds close. Returns true if it has read all. */
static bool read_pin(struct sim *sim, struct sums_copy *copy)
{
    if (copy->pin == nullptr)
        return true;
    sim->overtaken_pins += copy->pin->version + 1 < round_open(copy->pin->weights->part)->number;
    return record_store_read_pin(copy, 1 + sim_below(sim, (uint32_t)(copy->bytes / 3 + 1)));
}

void server_item(struct sim *sim, const struct item *item)
{
    switch (item->kind) {
    case ITEM_SENT:
        sent(sim, item->what);
        break;
    case ITEM_FOLD: /* the core may hear of it later */
        fold_task_run(item->what);
        sim_later(sim, sim->plan.fold_ms / 4, ITEM_FOLDED, item->what);
        break;
    case ITEM_FOLDED:
        server_submit(sim, &(struct event){.kind = EVENT_FOLDED, .task = item->what});
        break;
    case ITEM_STORED:
        if (!read_pin(sim, item->what)) {
            sim_later(sim, sim->plan.delay_ms, ITEM_STORED, item->what);
            break;
        }
        record_store_keep_sums(&sim->rig.records, item->what);
        server_submit(sim, &(struct event){.kind = EVENT_STORED, .copy = item->what});
        break;
    default:
        sim->wake_at_ms = NO_WAKE;
        server_submit(sim, &(struct event){.kind = EVENT_TICK});
    }
}
