/* The core of all tests. The rig does what server/step.c does, without sockets, threads or a clock.
 *
 * rig_step() carries out all actions at once, and keeps the replies for the test. A test that
 * decides the order of events uses rig_step_once(). A test that carries out the actions itself uses
 * rig_decide(). */
#pragma once

#include "core/core.h"
#include "core/requests/pull.h"
#include "core/rounds/batch.h"
#include "core/rounds/pushes.h"
#include "record_store.h"
#include "store/store.h"

enum {
    RIG_PEERS = 16,
    RIG_REPLIES = 64,
    RIG_VIEWS = 32,
};

/* A reply, with copies of the sums. */
struct rig_reply {
    struct peer *peer;
    uint64_t request_id;
    char job[32]; /* the start of the job's name; "": none */
    enum event_kind request;
    struct error error;
    bool created;
    enum verdict verdict;
    uint64_t received;
    uint64_t round;
    uint32_t ignored;
    enum round_state state;
    size_t n_gradients;
    uint32_t contributions[8];
    uint32_t weights[8];
    unsigned char sums[512]; /* of the gradients, back to back */
};

struct rig {
    bool (*has_room)(struct store *store, uint64_t bytes); /* NULL: the store is never full */
    struct core *core;
    struct peer peers[RIG_PEERS];
    uint64_t now_ms;
    uint64_t wake_at_ms;
    uint64_t extra_bytes;        /* that the next new part reserves beyond its needs */
    bool hold_folds;             /* keep fold tasks until rig_run_folds() */
    bool hold_bodies;            /* keep all answered pulls in rig->viewed */
    bool hold_pins;              /* keep snapshots that read a pin in rig->copies */
    bool hold_views;             /* keep views in rig->viewed */
    struct list folds;           /* struct action.link: fold tasks that have not run */
    struct list copies;          /* struct action.link: sums that a disk is writing */
    struct store *store;         /* a real store; NULL: rig->records gets the records */
    struct record_store records; /* is empty unless the config asks for records */
    bool ignores_records;        /* no store gets the records */
    bool store_failed;           /* the records of a step did not fit the real store */
    bool stepped;                /* the core has had an event */
    bool killed;                 /* see rig_kill() */
    struct rig_reply replies[RIG_REPLIES];
    size_t n_replies;
    size_t n_granted;
    struct pull *viewed[RIG_VIEWS];
    size_t n_viewed;
    uint64_t rounds_closed;
    uint64_t next_id;
    /* Is called before each action, and with NULL after each fold task. NULL: nobody watches. */
    void (*watch)(struct rig *rig, const struct action *action);
};

/* A core with 64 MiB, or with so many bytes. */
struct core_config rig_config(void);
struct core_config rig_config_of(uint64_t memory_bytes);

/* Exact sums, which the server keeps for two rounds. */
struct part_rules rig_rules(uint32_t world_size);

/* Returns false without memory. */
bool rig_init(struct rig *rig, const struct core_config *config);

/* A core for a real store, which the rig takes over. The test opens the store and restores the
 * core. */
void rig_init_stored(struct rig *rig, struct core_config config, struct store *store);

/* From now on, no store and no test hears of the core, and no fold runs. The core must still free
 * its memory: end the test's own peers and pulls, then call rig_revive() or rig_free(). */
void rig_kill(struct rig *rig);

/* Replaces a killed core by one that is restored from rig->records. It needs EVENT_TICK next. */
MUST_USE enum code rig_revive(struct rig *rig, const struct core_config *config,
                              struct error *error);

/* Kills and revives the core. All peers are lost. */
void rig_restart(struct rig *rig, const struct core_config *config);

/* Closes all peers, finishes all work, and frees the core and the store. The core checks that all
 * memory is free. */
void rig_free(struct rig *rig);

/* Steps the core and writes its records. The actions are left in the update. */
void rig_decide(struct rig *rig, struct event event, struct update *update);

/* Also carries out the actions, except folds. */
void rig_step_once(struct rig *rig, struct event event);

/* Also runs the folds, and sends the ticks that are due. */
void rig_step(struct rig *rig, struct event event);

/* Runs the oldest fold task, if there is one; or all tasks. */
void rig_run_fold(struct rig *rig);
void rig_run_folds(struct rig *rig);

/* The disk has written one of rig->copies. */
void rig_stored(struct rig *rig, struct sums_copy *copy);

void rig_advance(struct rig *rig, uint64_t ms);

/* rig_last() returns the last reply, which must exist. The other function forgets all replies. */
struct rig_reply *rig_last(struct rig *rig);
void rig_forget(struct rig *rig);

/* Sends a request from peer p. If the reply comes at once, rig_last() returns it. */
void rig_create(struct rig *rig, int p, const struct part_spec *spec);
void rig_delete(struct rig *rig, int p, const char *job);
/* The job has ended. */
void rig_end(struct rig *rig, int p, const char *job);
void rig_close(struct rig *rig, int p, const char *job, uint64_t round);
void rig_offer(struct rig *rig, int p, const struct push_offer *offer);
/* Fills the granted staging memory of peer p and completes the body. */
void rig_body(struct rig *rig, int p, const void *bytes);
/* Like rig_body(), for a push whose tensors lie in shared memory. */
void rig_copy(struct rig *rig, int p);
/* Calls rig_offer(), and rig_body() if staging memory was granted. */
void rig_push(struct rig *rig, int p, const struct push_offer *offer, const void *bytes);
void rig_pull(struct rig *rig, int p, const struct pull_offer *ask);
void rig_lose(struct rig *rig, int p);

/* Ends view i, or loses its connection. */
void rig_end_view(struct rig *rig, size_t i, enum event_kind how);
