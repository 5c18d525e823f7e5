/* Connections. Packets arrive late but in their order. A wire can be cut in the middle of a body,
 * and the server notices that later than the worker. */
#include <stdlib.h>
#include <string.h>

#include "shared.h"

struct request *request_new(struct sim *sim, struct sim_worker *worker, enum event_kind kind,
                            const struct plan_job *job)
{
    struct request *r = calloc(1, sizeof *r);
    must(r != NULL);
    r->worker = worker;
    r->kind = kind;
    r->job = job;
    if (sim->n_requests == sim->requests_capacity) {
        sim->requests_capacity = sim->requests_capacity == 0 ? 256 : 2 * sim->requests_capacity;
        sim->requests = realloc(sim->requests, sim->requests_capacity * sizeof(void *));
        must(sim->requests != NULL);
    }
    sim->requests[sim->n_requests++] = r;
    r->id = sim->n_requests;
    return r;
}

struct wire *wire_open(struct sim *sim, struct sim_worker *worker)
{
    struct wire *w = calloc(1, sizeof *w);
    must(w != NULL);
    w->peer = calloc(1, sizeof *w->peer);
    must(w->peer != NULL);
    peer_init(w->peer);
    w->peer->client_id = worker != NULL ? worker->client_id : 0;
    w->worker = worker;
    w->number = ++sim->n_wires;
    w->next = sim->wires;
    sim->wires = w;
    return w;
}

bool wire_has_room(const struct wire *w)
{
    return w->n + 8 < WIRE_SEGMENTS;
}

static void add_segment(struct sim *sim, struct wire *w, struct request *r, uint64_t bytes)
{
    if (w->stuck)
        return;
    w->sent[(w->first + w->n++) % WIRE_SEGMENTS] = (struct packet){r, bytes};
    uint64_t at = sim->now_ms + sim_below(sim, sim->plan.delay_ms + 1);
    w->last_arrival_ms = at > w->last_arrival_ms ? at : w->last_arrival_ms;
    agenda_add(&sim->agenda, w->last_arrival_ms, ITEM_SEGMENT, w);
}

void wire_send(struct sim *sim, struct wire *w, struct request *r)
{
    must(wire_has_room(w));
    r->wire = w;
    sim_say(sim, "%s: sends %s %lu on wire %u", r->worker != NULL ? "worker" : "mischief",
            request_name(r->kind), (unsigned long)r->id, w->number);
    add_segment(sim, w, r, 0);
    if (r->message != NULL && !r->message->offer.is_initial && sim_percent(sim, sim->plan.shares))
        shared_make(sim, r);
    uint64_t left = 0;
    if (r->message != NULL && r->sharing == NULL) {
        r->offer = r->message->offer;
        r->offer.skip = sim->plan.config.continue_bytes_min == 1 ? r->message->skip : 0;
        r->offer.has_skip_hash = !sim_percent(sim, 10); /* a client may send none */
        r->offer.skip_hash = body_hash(r->message->body, 0, r->offer.skip);
        left = r->offer.body_bytes - r->offer.skip;
    }
    if (r->message != NULL && (r->sharing == NULL || r->sharing->moods == 0) &&
        sim_percent(sim, 50)) {
        struct push_offer *offer = r->sharing != NULL ? &r->sharing->offer : &r->offer;
        offer->has_hold = true;
        offer->hold_ms = (uint32_t)sim_below(sim, IN_PLACE_WAIT_MS + 1);
    }
    for (int pieces = 3; left > 0; pieces--) {
        uint64_t n = pieces == 1 ? left : 1 + sim_below(sim, left);
        add_segment(sim, w, r, n);
        left -= n;
        w->stuck |= !sim->calm && sim_percent(sim, 4);
    }
    uint64_t patience = sim->plan.patience_ms + (r->kind == EVENT_PULL ? r->ask.wait_ms : 0);
    if (w->stuck)
        patience = sim->plan.delay_ms;
    agenda_add(&sim->agenda, sim->now_ms + patience, ITEM_PATIENCE, r);
}

void wire_cut(struct sim *sim, struct wire *w)
{
    if (w->given_up)
        return;
    w->given_up = true;
    sim->cuts++;
    sim_say(sim, "wire %u is cut", w->number);
    sim_later(sim, sim->plan.delay_ms * 4, ITEM_LOST, w);
    for (size_t i = 0; i < sim->n_requests; i++) {
        struct request *r = sim->requests[i];
        if (r->wire != w || r->done)
            continue;
        r->done = true;
        if (r->message != NULL) /* how much has arrived is not known */
            r->message->skip = r->message->offer.body_bytes;
        if (r->worker != NULL && !r->echo)
            r->worker->outstanding--;
    }
    if (w == sim->mischief_wire)
        sim->mischief_wire = NULL;
    if (w->worker != NULL)
        worker_wire_lost(sim, w);
}

/* -- The server's end -- */

static struct event event_of(struct wire *w, struct request *r)
{
    struct event event = {.kind = r->kind, .peer = w->peer, .request_id = r->id};
    switch (r->kind) {
    case EVENT_CREATE_JOB:
        event.spec = &r->job->spec;
        break;
    case EVENT_PUSH:
        event.offer = r->sharing != NULL ? &r->sharing->offer : &r->offer;
        break;
    case EVENT_PULL:
        event.ask = &r->ask;
        break;
    case EVENT_CLOSE_ROUND:
        event.close = &r->close;
        break;
    default:
        event.job = r->job->name;
    }
    return event;
}

static bool is_body(const struct wire *w)
{
    const enum intake_state state = w->peer->intake.state;
    return w->intake != NULL && state != INTAKE_WAITING && state != INTAKE_HELD;
}

/* Reads a part of the body into the staging. Drops the bytes if the push was refused. */
static void read_body(struct wire *w, uint64_t n)
{
    uint64_t room = 0;
    unsigned char *to = NULL;
    if (w->peer->intake.state == INTAKE_GRANTED)
        to = body_room(&w->peer->intake, &room);
    for (uint64_t at = 0; room > 0 && at < n;) {
        uint64_t piece = n - at < room ? n - at : room;
        memcpy(to, w->intake->message->body + w->body_at + at, piece);
        body_received(&w->peer->intake, piece);
        at += piece;
        to = body_room(&w->peer->intake, &room);
    }
    w->body_at += n;
}

/* The body is read completely. Tells the core. */
static bool settle_body(struct sim *sim, struct wire *w)
{
    struct request *r = w->intake;
    enum intake_state state = w->peer->intake.state;
    uint64_t room = 1;
    if (state == INTAKE_GRANTED)
        body_room(&w->peer->intake, &room);
    bool whole = state == INTAKE_GRANTED && room == 0;
    if (!whole && state != INTAKE_REFUSED)
        return false;
    if (!whole || w->peer->intake.push->hold != HOLD_UNSTORED) /* or else it is granted again */
        w->intake = NULL;
    server_submit(sim, &(struct event){.kind = whole ? EVENT_BODY_COMPLETE : EVENT_BODY_DROPPED,
                                       .peer = w->peer,
                                       .request_id = r->id});
    return true;
}

enum {
    COPY_PART = 32 /* a piece is less work than a fold; workers must have the patience for all */
};

/* Copies tensors in shared memory, as a thread would do. Returns true while the copy runs. */
static bool copies(struct sim *sim, struct wire *w)
{
    uint64_t room;
    if (w->copying)
        return true;
    if (w->intake->sharing == NULL || w->peer->intake.state != INTAKE_GRANTED ||
        body_room(&w->peer->intake, &room) == NULL)
        return false;
    w->copying = true;
    sim_later(sim, sim->plan.fold_ms / COPY_PART, ITEM_COPY, w);
    return true;
}

static void copy(struct sim *sim, struct wire *w)
{
    if (body_copy(&w->peer->intake) && w->peer->intake.state == INTAKE_GRANTED) {
        sim_later(sim, sim->plan.fold_ms / COPY_PART, ITEM_COPY, w);
        return;
    }
    w->copying = false;
    wire_pump(sim, w);
}

/* Does one thing. Returns false if the wire must wait for an event. */
static bool advance(struct sim *sim, struct wire *w)
{
    if (w->peer->intake.state == INTAKE_DISPUTED)
        return false;
    if (w->intake != NULL && w->peer->intake.state == INTAKE_NONE)
        w->intake = NULL; /* refused before it was granted */
    if (w->intake != NULL && w->peer->intake.state == INTAKE_WAITING)
        return false;
    if (is_body(w) && copies(sim, w))
        return false;
    if (is_body(w) && settle_body(sim, w))
        return true;
    if (w->arrived == 0)
        return false;
    struct packet segment = w->sent[w->first];
    if (w->peer->intake.state == INTAKE_HELD && segment.request->kind != EVENT_PULL) {
        server_submit(sim, &(struct event){.kind = EVENT_FLUSH, .peer = w->peer});
        return true;
    }
    w->first = (w->first + 1) % WIRE_SEGMENTS;
    w->n--;
    w->arrived--;
    if (segment.bytes > 0) {
        if (w->intake == segment.request)
            read_body(w, segment.bytes);
        return true;
    }
    struct event event = event_of(w, segment.request);
    if (event.kind == EVENT_PUSH) {
        w->intake = segment.request;
        w->body_at = segment.request->offer.skip;
    }
    server_submit(sim, &event);
    return true;
}

/* Raises at most one event. The server calls this function again after the step. */
void wire_pump(struct sim *sim, struct wire *w)
{
    if (w->pumping || w->peer == NULL)
        return;
    w->pumping = true;
    while (w->peer != NULL && !sim->failed && !sim->crashing && sim->queue_at == sim->queue_n)
        if (!advance(sim, w))
            break;
    w->pumping = false;
}

static void lost(struct sim *sim, struct wire *w)
{
    if (w->peer == NULL)
        return;
    if (w->copying) { /* the server keeps a connection while it copies */
        agenda_add(&sim->agenda, sim->now_ms + 1, ITEM_LOST, w);
        return;
    }
    sim_say(sim, "server: wire %u is lost", w->number);
    w->pumping = true; /* nothing more is read */
    enum intake_state state = w->peer->intake.state;
    if (state == INTAKE_GRANTED || state == INTAKE_REFUSED)
        server_submit(sim, &(struct event){.kind = EVENT_BODY_DROPPED, .peer = w->peer});
    if (sim->crashing)
        return;
    struct peer *peer = w->peer;
    w->peer = NULL; /* the core must not answer this peer any more */
    expect_wire_lost(sim, w);
    server_submit(sim, &(struct event){.kind = EVENT_PEER_LOST, .peer = peer});
    free(peer);
    for (size_t i = 0; i < sim->n_requests; i++)
        if (sim->requests[i]->wire == w)
            shared_answered(sim->requests[i]);
    struct wire **from = &sim->wires;
    while (*from != w)
        from = &(*from)->next;
    *from = w->next;
    w->next = sim->old_wires;
    sim->old_wires = w;
}

void wire_item(struct sim *sim, const struct item *item)
{
    struct wire *w = item->what;
    if (item->kind == ITEM_LOST) {
        lost(sim, w);
        return;
    }
    if (item->kind == ITEM_COPY) {
        copy(sim, w);
        return;
    }
    if (w->peer == NULL)
        return;
    w->arrived++;
    wire_pump(sim, w);
}
