/* The server is killed. Its connections break, and nothing that its core still did matters. */
#include <stdlib.h>

#include "core/rounds/memory.h"
#include "core/state.h"
#include "shared.h"

static void lose_peer(struct sim *sim, struct wire *w)
{
    struct peer *peer = w->peer;
    w->peer = NULL;
    if (peer->intake.state == INTAKE_GRANTED || peer->intake.state == INTAKE_REFUSED)
        rig_step_once(&sim->rig, (struct event){.kind = EVENT_BODY_DROPPED, .peer = peer});
    rig_step_once(&sim->rig, (struct event){.kind = EVENT_PEER_LOST, .peer = peer});
    free(peer);
}

/* Takes back what the server would still have done. */
static void cancel_items(struct sim *sim)
{
    for (size_t i = 0; i < sim->agenda.n; i++) {
        struct item *item = &sim->agenda.items[i];
        if (item->kind == ITEM_FOLD || item->kind == ITEM_FOLDED)
            list_append(&sim->rig.folds, &((struct fold_task *)item->what)->action.link);
        else if (item->kind == ITEM_STORED)
            list_append(&sim->rig.copies, &((struct sums_copy *)item->what)->action.link);
        else if (item->kind != ITEM_SENT && item->kind != ITEM_COPY && item->kind != ITEM_WAKE)
            continue;
        item->kind = ITEM_NOTHING;
    }
}

static void kill_core(struct sim *sim)
{
    sim->rig.now_ms = sim->now_ms; /* the last step can be earlier */
    cancel_items(sim);
    rig_kill(&sim->rig);
    for (struct wire *w = sim->wires; w != NULL; w = w->next)
        lose_peer(sim, w);
    for (size_t i = 0; i < sim->n_requests; i++) {
        struct request *r = sim->requests[i];
        if (r->pull != NULL)
            rig_step_once(&sim->rig,
                          (struct event){.kind = shared_end_view(sim, r), .pull = r->pull});
        r->pull = NULL;
    }
}

static void lose_wires(struct sim *sim)
{
    while (sim->wires != NULL) {
        struct wire *w = sim->wires;
        sim->wires = w->next;
        w->next = sim->old_wires;
        sim->old_wires = w;
        expect_wire_lost(sim, w);
    }
    for (size_t i = 0; i < sim->n_requests; i++)
        if (sim->requests[i]->wire != NULL && sim->requests[i]->wire->peer == NULL)
            shared_answered(sim->requests[i]);
}

void crash_restart(struct sim *sim)
{
    struct error error;
    sim_say(sim, "the server is killed");
    sim->crashes++;
    sim->killed_in_debt = memory_is_overcommitted(&sim->rig.core->memory);
    for (struct wire *w = sim->wires; w != NULL; w = w->next)
        wire_cut(sim, w);
    kill_core(sim);
    if (rig_revive(&sim->rig, &sim->plan.config, &error) != CODE_OK)
        sim_fail(sim, "%s", error.message);
    lose_wires(sim);
    sim->folds = sim->sending = 0;
    sim->crashing = false;
    sim->wake_at_ms = NO_WAKE;
    core_stats(sim->rig.core, &sim->stats);
    expect_loader_lost(sim, NULL);
    model_restart(&sim->model, sim->now_ms);
    server_submit(sim, &(struct event){.kind = EVENT_TICK});
}
