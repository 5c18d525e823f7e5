/* One history: the real core, and around it simulated workers, wires, threads and a store, in one
 * thread under one clock that only moves when something happens.
 *
 *      worker.c ──► wire.c ──► server.c ──► rig_decide()     model.c: what must be true
 *         ▲           │            │                          expect.c: each answer against it
 *         └── reply ──┘ ◄── actions┘                          check.c: all of it after each step
 *                                                             audit.c: what the workers saw
 *
 * All random decisions come from one generator. So a seed always gives the same history.
 *
 * 1. plan.c draws the jobs: workers, quorum, nodes, dtypes, rules, held weights and memory.
 * 2. Workers push and pull as the client library does, with and without shared memory. They die,
 *    return without memory, and repeat what has no answer, often with other gradients.
 * 3. Connections delay, cut and repeat requests. mischief.c sends invalid requests, closes rounds,
 *    deletes jobs and stops the server.
 * 4. The server is killed after any step. A new core is made from the records of the old one, and
 *    workers repeat what has no answer.
 * 5. After each step, each answer and each pulled sum is compared with the model, bit by bit.
 *    The memory must hold, no honest job may lack any, and nothing may wait without a reason.
 * 6. At the end the faults stop. All workers must finish, and all memory must be free again. */
#pragma once

#include <stdio.h>

#include "agenda.h"
#include "core_rig.h"
#include "memory/pool.h"
#include "model.h"

enum {
    SIM_STEPS_MAX = 200000, /* a longer history counts as endless */
    SIM_PULLS = 1024,
    REQUEST_NODES = 6,
};

/* One request, as both the worker and the server see it. Freed at the end of the history. */
struct request {
    struct wire *wire;
    struct sim_worker *worker; /* NULL: a request of mischief.c */
    bool echo; /* no worker waits for the reply: a repeated request, or an early pull */
    uint64_t id;
    enum event_kind kind;
    const struct plan_job *job;
    /* -- What it asks -- */
    struct message *message; /* PUSH */
    struct sharing *sharing; /* its sources; NULL: they are the body */
    struct push_offer offer; /* PUSH with a body: may leave out what the server has */
    struct pull_offer ask;
    uint64_t nodes[REQUEST_NODES];
    struct close_offer close;
    /* -- At the server -- */
    struct model_job *admitted; /* the job that the push was offered to */
    uint64_t round;             /* of a push or a pull */
    const struct counted *same; /* the push counted already when this one was offered; or NULL */
    bool offered;
    uint64_t deadline_ms;
    struct pull *pull; /* lent by the core until EVENT_SENT */
    bool is_disputed;  /* a conflict that the server answers later */
    bool replied;
    /* -- The answer -- */
    enum code code;
    enum verdict verdict;
    bool has_created;
    uint64_t received; /* without a verdict */
    uint64_t reply_round;
    enum round_state state;
    unsigned char audit[AUDIT_ELEMENTS * 8]; /* the sum of the audit node, if the pull has it */
    bool has_audit;
    /* -- At the worker -- */
    bool done; /* answered, or its wire is cut */
};

/* A header, or a part of a body, on its way to the server. */
struct packet {
    struct request *request;
    uint64_t bytes; /* of the body; 0: the header */
};

enum {
    WIRE_SEGMENTS = 64
};

/* A connection. Its packets arrive late but in their order, until the wire is cut. */
struct wire {
    struct wire *next;
    unsigned number;
    struct sim_worker *worker;
    struct peer *peer; /* NULL: the server has noticed that the wire is cut */
    bool given_up;     /* the worker has closed its end */
    bool stuck;        /* nothing more arrives: the wire is cut soon, in the middle of a body */
    uint64_t last_arrival_ms;
    uint64_t last_reply_ms;
    struct packet sent[WIRE_SEGMENTS]; /* a ring: packets that the server has not read */
    unsigned first;
    unsigned arrived; /* packets of the ring that have arrived */
    unsigned n;
    struct request *intake; /* the push whose body is being read */
    uint64_t body_at;       /* bytes of this body that were read or dropped */
    bool copying;           /* a thread copies the intake's tensors */
    bool pumping;
};

enum worker_phase {
    WORKER_JOINS, /* creates the job and asks for its open round */
    WORKER_PUSHES,
    WORKER_PULLS,
    WORKER_HOME,
};

struct sim_worker {
    const struct plan_job *job;
    uint32_t rank;
    bool dead;
    uint64_t client_id; /* a restarted worker has another one */
    unsigned variant;   /* of the messages that it computes */
    enum worker_phase phase;
    uint64_t round;
    struct wire *wire;
    struct wire *echo; /* a second connection, for repeated requests */
    unsigned cursor;   /* planned pushes that were sent */
    struct message *messages[PLAN_PUSHES];
    bool settled[PLAN_PUSHES];
    unsigned tries;        /* attempts that were refused for lack of memory */
    uint64_t extra_finals; /* unplanned ones */
    bool final_settled;
    bool again; /* the job was deleted, so the worker starts again */
    bool pipelines;
    bool turn_due;        /* an ITEM_WORKER is on the agenda */
    unsigned outstanding; /* requests without an answer */
};

struct sim {
    uint64_t seed;
    struct random random;
    uint64_t now_ms;
    struct agenda agenda;
    struct plan plan;
    struct model model;
    struct rig rig;
    struct update update;
    struct event *queue; /* events that wait for the end of the step */
    size_t queue_n, queue_at, queue_capacity;
    bool stepping;
    const struct event *current;
    struct request *current_request; /* that the event is about, or NULL */
    struct verdict_model verdict;    /* the expected verdict */
    bool verdict_due;
    struct core_stats stats; /* before the step */
    bool crashing;           /* the server does nothing more until crash_restart() */
    bool killed_in_debt; /* the core had promised memory, and not yet taken it from a gone job */
    uint64_t wake_at_ms;
    unsigned folds;         /* tasks that run */
    unsigned sending;       /* answered pulls whose sums are still read */
    struct wire *wires;     /* wires that the server has not closed */
    struct wire *old_wires; /* closed wires */
    unsigned n_wires;
    struct request **requests; /* by id, from 1 on */
    size_t n_requests, requests_capacity;
    struct request *pulls[SIM_PULLS]; /* pulls that wait at the server */
    unsigned n_pulls;
    struct sim_worker workers[PLAN_JOBS * PLAN_WORKERS];
    unsigned n_workers;
    struct message *messages;
    struct lost_view *lost_views;
    struct wire *mischief_wire;
    bool deleted[PLAN_JOBS]; /* the job was deleted once, so audit.c does not check it */
    uint64_t n_flawed;       /* for their sequences */
    bool calm;
    bool stopping;
    bool trace;
    bool failed;
    char failure[640];
    uint64_t events;
    uint64_t accepted, duplicates, refused, rounds, pulls_answered, cuts, deaths, repeats, crashes;
    uint64_t early_folds, early_pulls, discarded, continued;
    uint64_t piles, replaced;
    uint64_t versions, logged_versions; /* of held weights; and those without a snapshot */
    uint64_t overtaken_pins;            /* pieces that a snapshot has read behind a later round */
    uint64_t tight, recalls, jobs_refused;
    uint64_t shared, folds_in_place, in_place, views, views_lost;
};

/* -- sim.c -- */

/* Plays the history of the seed until it ends or a check fails. */
void sim_run(struct sim *sim, uint64_t seed, bool trace);
void sim_free(struct sim *sim);

/* A check has failed. Only the first failure is kept. */
void sim_fail(struct sim *sim, const char *format, ...) __attribute__((format(printf, 2, 3)));
void sim_say(const struct sim *sim, const char *format, ...) __attribute__((format(printf, 2, 3)));

uint64_t sim_below(struct sim *sim, uint64_t n);
bool sim_percent(struct sim *sim, unsigned percent);
void sim_later(struct sim *sim, uint64_t within_ms, enum item_kind kind, void *what);

/* -- server.c: steps the core and carries its actions out -- */

void server_submit(struct sim *sim, const struct event *event);
void server_item(struct sim *sim, const struct item *item);

/* -- crash.c -- */

/* Ends the killed core, and starts a new one from the records of the store. */
void crash_restart(struct sim *sim);

/* -- wire.c -- */

struct wire *wire_open(struct sim *sim, struct sim_worker *worker);
/* Cuts the wire. The worker notices that first, the server later. */
void wire_cut(struct sim *sim, struct wire *wire);
void wire_send(struct sim *sim, struct wire *wire, struct request *request);
bool wire_has_room(const struct wire *wire);
/* The server reads what has arrived. */
void wire_pump(struct sim *sim, struct wire *wire);
void wire_item(struct sim *sim, const struct item *item);
struct request *request_new(struct sim *sim, struct sim_worker *worker, enum event_kind kind,
                            const struct plan_job *job);

/* -- expect.c: a request against the model, before the step; its answer, after it -- */

void expect_before(struct sim *sim, struct request *request, const struct event *event);
void expect_reply(struct sim *sim, struct request *request, const struct reply *reply);
void expect_after(struct sim *sim);
/* Jobs are deleted whose initial weights this peer has not sent. NULL: the server has restarted. */
void expect_loader_lost(struct sim *sim, const struct peer *peer);
/* The requests of the wire need no answer any more. */
void expect_wire_lost(struct sim *sim, const struct wire *wire);
/* Compares the sums with the model. Reports the first difference. */
bool expect_sums(struct sim *sim, struct request *request, const struct pull *pull);

/* -- expect_pull.c: pulls -- */

void expect_pull(struct sim *sim, struct request *request);
bool expect_pulled(struct sim *sim, struct request *request, const struct reply *reply);
void expect_no_overdue_pull(struct sim *sim);
bool expect_quiet_pulls(struct sim *sim);

/* -- check.c -- */

void check_step(struct sim *sim);
void check_end(struct sim *sim);

/* -- worker.c, mischief.c, audit.c -- */

void worker_start(struct sim *sim, struct sim_worker *worker);
void worker_turn(struct sim *sim, struct sim_worker *worker);
void worker_heard(struct sim *sim, struct request *request);
void worker_wire_lost(struct sim *sim, struct wire *wire);
/* The job was deleted. Workers that had finished start again. */
void worker_job_deleted(struct sim *sim, const struct plan_job *job);
void worker_die(struct sim *sim, struct sim_worker *worker);
void mischief(struct sim *sim);
void audit_pull(struct sim *sim, const struct request *request);

/* The name of a request, for traces. */
const char *request_name(enum event_kind kind);
