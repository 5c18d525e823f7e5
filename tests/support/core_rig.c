#include "core_rig.h"

#include <stdio.h>
#include <string.h>

#include "base/must.h"
#include "core/rounds/part.h"
#include "store/disk_store.h"

struct core_config rig_config_of(uint64_t memory_bytes)
{
    return (struct core_config){.memory_bytes = memory_bytes, .fold_tasks = 2};
}

struct core_config rig_config(void)
{
    return rig_config_of(64 << 20);
}

struct part_rules rig_rules(uint32_t world_size)
{
    return (struct part_rules){.world_size = world_size,
                               .reduction = REDUCTION_SUM,
                               .accumulation = ACCUMULATION_EXACT,
                               .non_finite = NON_FINITE_REJECT,
                               .retain_rounds = 2,
                               .durability = DURABILITY_SERVER};
}

bool rig_init(struct rig *rig, const struct core_config *config)
{
    *rig = (struct rig){.wake_at_ms = NO_WAKE};
    list_init(&rig->folds);
    list_init(&rig->copies);
    record_store_init(&rig->records);
    for (int i = 0; i < RIG_PEERS; i++)
        peer_init(&rig->peers[i]);
    rig->core = core_new(config);
    return rig->core != NULL;
}

void rig_init_stored(struct rig *rig, struct core_config config, struct store *store)
{
    must(store != NULL);
    config.records = true;
    must(rig_init(rig, &config));
    rig->store = store;
    rig->has_room = disk_store_has_room;
}

static void copy_sums(struct rig_reply *r, struct pull *pull)
{
    size_t at = 0;
    r->round = pull->number;
    r->state = pull->state;
    r->n_gradients = pull->n_nodes;
    for (size_t i = 0; i < pull->n_nodes && i < 8; i++) {
        struct gradient g;
        pull_gradient(pull, i, &g);
        r->contributions[i] = g.contributions;
        r->weights[i] = g.weight;
        if (at + g.node->bytes > sizeof r->sums)
            return;
        if (g.data != NULL)
            memcpy(r->sums + at, g.data, g.node->bytes);
        at += g.node->bytes;
    }
}

/* Keeps the reply; an answered pull is to be given back. */
static struct pull *keep_reply(struct rig *rig, const struct reply *reply)
{
    if (rig->killed)
        return reply->error.code == CODE_OK ? reply->pull : NULL;
    must(rig->n_replies < RIG_REPLIES);
    struct rig_reply *r = &rig->replies[rig->n_replies++];
    *r = (struct rig_reply){.peer = reply->peer,
                            .request_id = reply->request_id,
                            .request = reply->request,
                            .error = reply->error,
                            .created = reply->created,
                            .verdict = reply->verdict,
                            .received = reply->received,
                            .round = reply->round,
                            .ignored = reply->ignored};
    snprintf(r->job, sizeof r->job, "%.31s", reply->job_name);
    if (reply->pull != NULL && reply->error.code == CODE_OK)
        copy_sums(r, reply->pull);
    else
        return NULL;
    if (!rig->hold_bodies && (!rig->hold_views || pull_segment(reply->pull) == NULL))
        return reply->pull;
    must(rig->n_viewed < RIG_VIEWS);
    rig->viewed[rig->n_viewed++] = reply->pull;
    return NULL;
}

enum {
    FOLLOW_UPS = 128
};

/* What carrying out the actions leads to. */
struct follow_ups {
    struct event events[FOLLOW_UPS];
    size_t n;
};

static void follow_up(struct follow_ups *f, struct event event)
{
    must(f->n < FOLLOW_UPS);
    f->events[f->n++] = event;
}

static void drop_refused(struct rig *rig, struct follow_ups *f, struct peer *peer)
{
    if (peer >= rig->peers && peer < rig->peers + RIG_PEERS && peer->intake.state == INTAKE_REFUSED)
        follow_up(f, (struct event){.kind = EVENT_BODY_DROPPED, .peer = peer});
}

/* Returns false if the store needs more time. */
static bool keep_sums(struct rig *rig, struct sums_copy *copy)
{
    if (rig->killed)
        return true;
    if (rig->store != NULL)
        return disk_store_keep_sums(rig->store, copy);
    if (rig->hold_pins && copy->pin != nullptr)
        return false;
    record_store_keep_sums(&rig->records, copy);
    return true;
}

static void carry_out(struct rig *rig, struct update *update, struct follow_ups *f)
{
    list_each (link, &update->actions) {
        struct action *action = list_entry(link, struct action, link);
        list_remove(link);
        if (rig->watch != NULL && !rig->killed)
            rig->watch(rig, action);
        if (action->kind == ACTION_REPLY) {
            struct pull *pull = keep_reply(rig, action->reply);
            if (pull != NULL)
                follow_up(f, (struct event){.kind = EVENT_SENT, .pull = pull});
            drop_refused(rig, f, action->reply->peer);
        } else if (action->kind == ACTION_GRANT) {
            rig->n_granted++;
        } else if (action->kind == ACTION_FOLD) {
            list_append(&rig->folds, link);
        } else if (action->kind == ACTION_STORE_AHEAD && rig->store != NULL && !rig->killed) {
            disk_store_begin_sums(rig->store, action->copy);
        } else if (action->kind == ACTION_STORE) {
            if (keep_sums(rig, action->copy))
                follow_up(f, (struct event){.kind = EVENT_STORED, .copy = action->copy});
            else
                list_append(&rig->copies, link);
        } else if (action->kind == ACTION_ROUND_CLOSED) {
            rig->rounds_closed++;
        }
    }
}

/* sums: the copies that the event has reported as stored. */
static void write_records(struct rig *rig, const struct event *event, const struct list *records,
                          struct stored_sums sums)
{
    if (rig->store == NULL) {
        if (!rig->ignores_records)
            record_store_write(&rig->records, records);
        record_store_forget_sums(sums);
        return;
    }
    rig->store_failed |= !disk_store_write(rig->store, records);
    if (event->kind == EVENT_STORED)
        disk_store_forget_sums(rig->store, sums);
    const bool ends_body = event->kind == EVENT_BODY_COMPLETE ||
                           event->kind == EVENT_BODY_DROPPED || event->kind == EVENT_PEER_LOST;
    if (ends_body)
        disk_store_forget_body(rig->store, event->peer);
}

void rig_decide(struct rig *rig, struct event event, struct update *update)
{
    struct draft draft = {.part = NULL};
    const struct stored_sums sums =
        event.kind == EVENT_STORED ? event.copy->stored : (struct stored_sums){0};
    if (event.kind == EVENT_CREATE_JOB) {
        core_draft(event.spec, &draft);
        if (draft.part != NULL)
            draft.part->needs.values += rig->extra_bytes;
        rig->extra_bytes = 0;
        event.draft = &draft;
    }
    event.now_ms = rig->now_ms;
    const bool asks = rig->has_room != NULL && !rig->killed;
    const uint64_t room = asks ? core_room_needed(rig->core, &event) : 0;
    event.store_is_full = room > 0 && !rig->has_room(rig->store, room);
    core_step(rig->core, &event, update);
    draft_free(&draft);
    rig->stepped = true;
    rig->wake_at_ms = update->wake_at_ms;
    if (!rig->killed)
        write_records(rig, &event, &update->records, sums);
    else if (rig->store == nullptr) /* the kill may have interrupted the copy of a snapshot */
        record_store_forget_sums(sums);
}

void rig_step_once(struct rig *rig, struct event event)
{
    struct update update;
    struct follow_ups f;
    f.n = 0;
    rig_decide(rig, event, &update);
    carry_out(rig, &update, &f);
    for (size_t i = 0; i < f.n; i++)
        rig_step_once(rig, f.events[i]);
}

void rig_step(struct rig *rig, struct event event)
{
    rig_step_once(rig, event);
    if (!rig->hold_folds)
        rig_run_folds(rig);
    while (rig->wake_at_ms <= rig->now_ms)
        rig_step_once(rig, (struct event){.kind = EVENT_TICK});
}

void rig_run_fold(struct rig *rig)
{
    struct list *link = list_first(&rig->folds);
    if (link == NULL)
        return;
    struct fold_task *task = list_entry(link, struct action, link)->task;
    list_remove(link);
    if (!rig->killed)
        fold_task_run(task);
    if (rig->watch != NULL && !rig->killed)
        rig->watch(rig, NULL);
    rig_step_once(rig, (struct event){.kind = EVENT_FOLDED, .task = task});
}

void rig_run_folds(struct rig *rig)
{
    while (!list_empty(&rig->folds))
        rig_run_fold(rig);
}

void rig_stored(struct rig *rig, struct sums_copy *copy)
{
    list_remove(&copy->action.link);
    rig_step_once(rig, (struct event){.kind = EVENT_STORED, .copy = copy});
}

void rig_advance(struct rig *rig, uint64_t ms)
{
    rig->now_ms += ms;
    rig_step(rig, (struct event){.kind = EVENT_TICK});
}

struct rig_reply *rig_last(struct rig *rig)
{
    must(rig->n_replies > 0);
    return &rig->replies[rig->n_replies - 1];
}

void rig_forget(struct rig *rig)
{
    rig->n_replies = 0;
}

static struct event request(struct rig *rig, int p, enum event_kind kind)
{
    return (struct event){.kind = kind, .peer = &rig->peers[p], .request_id = ++rig->next_id};
}

void rig_create(struct rig *rig, int p, const struct part_spec *spec)
{
    struct event event = request(rig, p, EVENT_CREATE_JOB);
    event.spec = spec;
    rig_step(rig, event);
}

void rig_delete(struct rig *rig, int p, const char *job)
{
    struct event event = request(rig, p, EVENT_DELETE_JOB);
    event.job = job;
    rig_step(rig, event);
}

void rig_end(struct rig *rig, int p, const char *job)
{
    struct event event = request(rig, p, EVENT_DELETE_JOB);
    event.job = job;
    event.when_needed = true;
    rig_step(rig, event);
}

void rig_close(struct rig *rig, int p, const char *job, uint64_t round)
{
    struct close_offer close = {.job = job, .has_round = true, .round = round};
    struct event event = request(rig, p, EVENT_CLOSE_ROUND);
    event.close = &close;
    rig_step(rig, event);
}

void rig_offer(struct rig *rig, int p, const struct push_offer *offer)
{
    struct event event = request(rig, p, EVENT_PUSH);
    event.offer = offer;
    rig_step(rig, event);
}

void rig_body(struct rig *rig, int p, const void *bytes)
{
    struct intake *intake = &rig->peers[p].intake;
    uint64_t room;
    unsigned char *to;
    must(intake->state == INTAKE_GRANTED);
    for (const char *from = bytes; (to = body_room(intake, &room)) != NULL; from += room) {
        memcpy(to, from, room);
        body_received(intake, room / 3); /* in two pieces, wherever they end */
        body_received(intake, room - room / 3);
    }
    rig_step(rig, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = &rig->peers[p]});
}

void rig_copy(struct rig *rig, int p)
{
    must(rig->peers[p].intake.state == INTAKE_GRANTED);
    while (body_copy(&rig->peers[p].intake))
        ;
    rig_step(rig, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = &rig->peers[p]});
}

void rig_end_view(struct rig *rig, size_t i, enum event_kind how)
{
    must(i < rig->n_viewed);
    rig_step(rig, (struct event){.kind = how, .pull = rig->viewed[i]});
    rig->viewed[i] = rig->viewed[--rig->n_viewed];
}

void rig_push(struct rig *rig, int p, const struct push_offer *offer, const void *bytes)
{
    rig_offer(rig, p, offer);
    if (rig->peers[p].intake.state == INTAKE_GRANTED)
        rig_body(rig, p, bytes);
}

void rig_pull(struct rig *rig, int p, const struct pull_offer *ask)
{
    struct event event = request(rig, p, EVENT_PULL);
    event.ask = ask;
    rig_step(rig, event);
}

void rig_lose(struct rig *rig, int p)
{
    struct peer *peer = &rig->peers[p];
    rig_step(rig, (struct event){.kind = EVENT_PEER_LOST, .peer = peer});
    peer_init(peer);
}

/* A core without events can be one that has refused its records, and must not be stepped. */
static void free_core(struct rig *rig)
{
    struct list *link;
    rig->hold_folds = false;
    while ((link = list_first(&rig->copies)) != NULL)
        rig_stored(rig, list_entry(link, struct action, link)->copy);
    for (int p = 0; p < RIG_PEERS && rig->stepped; p++) {
        rig_forget(rig);
        rig_lose(rig, p);
    }
    while (rig->n_viewed > 0)
        rig_end_view(rig, 0, EVENT_SENT);
    core_free(rig->core);
}

void rig_free(struct rig *rig)
{
    free_core(rig);
    record_store_free(&rig->records);
    store_free(rig->store);
}

/* Without jobs, the core does not look at the results of its folds. */
void rig_kill(struct rig *rig)
{
    struct core_stats stats;
    rig->killed = true;
    core_stats(rig->core, &stats);
    for (uint64_t i = 0; i < stats.jobs && rig->stepped; i++) {
        const struct job *job = core_next_job(rig->core, NULL);
        struct peer peer;
        peer_init(&peer);
        if (job != NULL)
            rig_step_once(
                rig, (struct event){.kind = EVENT_DELETE_JOB, .peer = &peer, .job = job->name});
    }
}

enum code rig_revive(struct rig *rig, const struct core_config *config, struct error *error)
{
    free_core(rig);
    rig->killed = rig->stepped = rig->ignores_records = false;
    rig->rounds_closed = 0;
    rig->core = core_new(config);
    must(rig->core != NULL);
    return record_store_restore(&rig->records, rig->core, rig->now_ms, error);
}

void rig_restart(struct rig *rig, const struct core_config *config)
{
    struct error error;
    rig_kill(rig);
    must(rig_revive(rig, config, &error) == CODE_OK);
    rig_forget(rig);
    rig_step(rig, (struct event){.kind = EVENT_TICK});
}
