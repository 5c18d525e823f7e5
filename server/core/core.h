/* The core: the rules of gradfold as one state machine. An event comes in, a list of actions comes
 * out. The core has no clock, socket, thread or file; time and shared memory come from outside.
 *
 * Carry out the actions of a step in their order, before the next step. What an action points to is
 * valid until the next step. These are borrowed for longer:
 *   - granted staging, until EVENT_BODY_COMPLETE, EVENT_BODY_DROPPED or EVENT_PEER_LOST;
 *   - a fold task, until EVENT_FOLDED;
 *   - sums for a store, until EVENT_STORED;
 *   - a blob that a store reads, until EVENT_FETCHED;
 *   - the pull of a successful reply, until EVENT_SENT or EVENT_VIEW_LOST. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/error.h"
#include "base/list.h"
#include "core/elastic/scheduler.h"
#include "core/limits.h"
#include "core/record.h"
#include "core/requests.h"
#include "core/rounds/body.h"
#include "core/watch.h"

struct core_config {
    uint64_t
        memory_bytes; /* bytes that all jobs can reserve: see core/rounds/memory.h; 0: no limit */
    /* Time after which a job without workers is gone; 0: DEFAULT_JOB_TIMEOUT_MS. */
    uint64_t job_timeout_ms;
    uint64_t max_body_bytes; /* the largest push that the server takes; 0: no limit */
    uint64_t idle_ms;        /* a loader of weights may be silent for so long; 0: no limit */
    uint64_t hash_seed;      /* random seed of hash tables, which is secret from clients */
    uint64_t uid_seed;       /* random: the uids of new parts begin above it */
    unsigned fold_tasks;     /* one fold is cut into at most this many tasks (1 …) */
    /* Smaller sums are not put in shared memory; 0: DEFAULT_SHARE_BYTES_MIN. */
    uint64_t share_bytes_min;
    uint64_t segments_max; /* limit of segments, which need descriptors; 0: LIMIT_SEGMENTS */
    /* Smaller pushes do not continue after a lost connection. 0: DEFAULT_CONTINUE_BYTES_MIN */
    uint64_t continue_bytes_min;
    uint64_t backlog_bytes_min; /* less staging needs no early fold; 0: DEFAULT_BACKLOG_BYTES_MIN */
    uint64_t logged_bytes_min;  /* of pushes between two snapshots; 0: DEFAULT_LOGGED_BYTES_MIN */
    bool records;               /* fill update.records for a store, and send it ACTION_STORE */
    bool uses_segments;         /* large sums are in segments, which clients can map */
    /* The server begins in STAGE_WAITING, because a worker can come before its member's command. */
    bool is_of_member;
};

enum event_kind {
    /* Requests: peer and request_id are set. A peer must not send PUSH during an intake. */
    EVENT_CREATE_JOB,
    EVENT_DESCRIBE_JOB,
    EVENT_LIST_JOBS,
    EVENT_DELETE_JOB,
    EVENT_PUSH,
    EVENT_PULL,
    EVENT_CLOSE_ROUND,
    EVENT_PUT,
    EVENT_READ,
    EVENT_CLAIM,
    EVENT_SAVE,
    EVENT_LOAD,
    EVENT_HEALTH_CHECK,
    /* Results of actions. */
    EVENT_BODY_COMPLETE, /* peer: the staging is full, and body_received() has seen all of it */
    EVENT_BODY_DROPPED,  /* peer: nobody writes to the staging any more */
    EVENT_FOLDED,        /* a fold task has ended: see event.task */
    /* The store has written event.copy, and can drop it if no record of the step names it. */
    EVENT_STORED,
    EVENT_FETCHED,   /* the store has carried out event.fetch, or has failed to */
    EVENT_SENT,      /* the reply to event.pull is sent: nobody reads its results any more */
    EVENT_VIEW_LOST, /* pull: its client may read the segment forever; never write it again */
    /* Everything else. */
    EVENT_PEER_LOST,    /* peer: its connection is closed, and nobody writes to its staging */
    EVENT_GOODBYE,      /* peer: its client ends in an orderly way */
    EVENT_FLUSH,        /* peer: its push must not be held any longer */
    EVENT_PEER_ANSWERS, /* peer: its machine has answered since ACTION_PROBE */
    EVENT_TICK,         /* time has passed */
    EVENT_STOP,         /* answer all requests with UNAVAILABLE from now on */
};

/* -- Actions -- */

enum lack {
    LACK_NONE,
    LACK_OF_MEMORY, /* other jobs hold too much of --memory */
    LACK_OF_QUOTA,  /* the jobs of the token hold too much of its quota */
    LACK_OF_JOBS,   /* the server has LIMIT_JOBS */
};

struct claim_answer {
    bool is_reporter;
    enum order order;
    struct assignment assignment; /* ORDER_COMPUTE */
    struct assignment part;       /* see the message ClaimResult */
    uint32_t deaths; /* workers that were lost in micro-batch `fatal` of the assignment */
    uint32_t fatal;
    uint32_t successor; /* ORDER_MOVE */
    uint64_t hardware;  /* see the message ClaimResult */
    uint64_t libraries;
};

/* The fields that name a kind of request are valid for this kind, and only without an error. */
struct reply {
    struct peer *peer; /* the peer that gets the reply; it is still connected */
    uint64_t request_id;
    enum event_kind request;
    uint64_t uid;    /* event.uid of the request */
    uint64_t now_ms; /* time of the event, from which the ages of rounds are computed */
    bool unrecorded; /* the part has no records, so the reply waits for no store */
    /* Which resource is exhausted; net/ then adds who holds the memory. */
    enum lack lack;
    struct part *part;          /* the part that the request names; NULL: there is none */
    bool created;               /* CREATE_JOB: the part is new */
    const struct round *closed; /* CLOSE_ROUND: the round, which is closing or closed */
    enum verdict verdict;       /* PUSH; 0: the client must offer the push again */
    uint64_t received;          /* PUSH without a verdict: bytes of the body that the server has */
    bool is_undecided;          /* PUSH without a verdict: see push_is_undecidable() */
    uint64_t round;             /* PUSH: the round of the push, or if undecided the open round */
    uint32_t ignored;           /* PUSH: contributions to frozen nodes */
    struct pull *pull;          /* PULL: read it through core/requests/pull.h */
    const char *prefix;         /* READ: the answer has the keys that begin with this text */
    bool without_blobs;         /* LOAD, SAVE: the answer lists no blobs */
    bool is_witness_due;        /* LOAD: see core/elastic/witnesses.h */
    struct claim_answer claim;  /* CLAIM. The answers to SAVE and LOAD are in part.elastic */
    char job_name[LIMIT_NAME + 1]; /* a copy, because the job can be gone; "": all jobs */
    struct error error;
};

enum action_kind {
    ACTION_REPLY,        /* answer a request; drop the rest of a refused push's body */
    ACTION_GRANT,        /* read the body of the peer's push into its staging */
    ACTION_ABANDON,      /* the peer's client uses another connection: read what has arrived, and
                           close this one */
    ACTION_PROBE,        /* send EVENT_PEER_ANSWERS if the peer's machine answers */
    ACTION_FOLD,         /* call fold_task_run() on any thread, then send EVENT_FOLDED */
    ACTION_STORE,        /* copy sums to the store, then send EVENT_STORED */
    ACTION_STORE_AHEAD,  /* the store may begin with copy.ready bytes; ACTION_STORE will follow */
    ACTION_FETCH,        /* read a blob from the store, then send EVENT_FETCHED */
    ACTION_ROUND_CLOSED, /* log that a round is closed */
    ACTION_LACKS_MEMORY, /* log that a round of the part waits for memory */
    ACTION_PART_TAKEN    /* log that a part was deleted, because other jobs need its memory */
};

struct action {
    struct list link;
    enum action_kind kind;
    union {
        const struct reply *reply;
        struct peer *peer; /* the peer of ACTION_GRANT, ACTION_ABANDON and ACTION_PROBE */
        struct fold_task *task;
        struct sums_copy *copy;
        struct blob_fetch *fetch;
        const struct round *round;
        const struct part *part; /* the part of ACTION_PART_TAKEN and ACTION_LACKS_MEMORY */
    };
};

/* The sums of a round that is closed when the store has a copy, or a pinned version of weights. */
struct sums_copy {
    struct action action; /* ACTION_STORE or ACTION_STORE_AHEAD */
    struct round *round;  /* NULL: the copy is a snapshot of an earlier round */
    struct pin *pin; /* not NULL: the store gets the bytes from pin_read(), and not from `data` */
    uint64_t snapshot_of; /* the id of the part whose weights these are; 0: they are sums */
    const unsigned char *data;
    uint64_t bytes;
    uint64_t ready;                 /* the fold has ended for so many bytes of `data` */
    const unsigned char *residuals; /* the quantization error of the sums */
    uint64_t residuals_bytes;       /* 0: the part has no error feedback */

    /* Set by the store. */
    struct stored_sums stored;
    unsigned unwritten; /* copies that are still being written, and 1 until ACTION_STORE */
    bool failed;        /* the store had no memory or space for a copy */
};

/* A read of a blob whose bytes are only in the store. */
struct blob_fetch {
    struct action action; /* ACTION_FETCH */
    struct stored_body stored;
    unsigned char *data; /* a block of the pool, which the store fills */
    uint64_t bytes;
    int error; /* set by the store: 0 or an errno. EBADMSG: the bytes have the wrong hash */
};

/* -- A connection, as the core sees it -- */

enum intake_state {
    INTAKE_NONE,     /* the peer may offer a push */
    INTAKE_WAITING,  /* read nothing from the peer until ACTION_GRANT or ACTION_REPLY */
    INTAKE_HELD,     /* the push waits for others. The peer may pull; send EVENT_FLUSH for more */
    INTAKE_GRANTED,  /* the body is arriving, or is being copied from the client's memory */
    INTAKE_REFUSED,  /* refused after the grant: drop the body, then send EVENT_BODY_DROPPED */
    INTAKE_DISPUTED, /* there is no push; read nothing from the peer until ACTION_REPLY */
};

/* A conflict whose refusal waits: see core/requests/reused_names.c. */
struct dispute {
    uint64_t since_ms;
    uint64_t round;
    uint32_t worker;
    bool may_be_awaited; /* as in struct seat */
};

/* The push that a connection is sending, from its checked header (the offer) to its verdict. */
struct intake {
    enum intake_state state;
    struct push *push;
    struct body_check check;
    struct list link; /* entry in part.intakes, or in core.disputes */
    struct list wait; /* entry in part.waiting or in_place.pushes, while the push waits */
    struct action action;
    struct action abandon; /* ACTION_ABANDON */
    struct reply reply;
    struct dispute dispute;     /* valid with INTAKE_DISPUTED */
    struct record record;       /* RECORD_PUSH */
    struct stored_body *stored; /* for the store; the core only passes it on. NULL: none */
};

/* What some jobs may reserve together: those whose names begin with the same n bytes as `job`. The
 * bytes can include the final NUL. */
struct quota {
    uint64_t bytes; /* 0: there is no limit */
    const char *job;
    size_t n;
};

/* A connection whose worker can use this server for a job, whichever server coordinates it. */
struct presence {
    struct elastic_job *elastic; /* NULL: the connection is no user of an elastic job */
    struct list link;            /* elastic_job.users */
    uint64_t seen_ms;            /* of the last health check, claim, or answer to a claim */
    uint32_t valid_ms;           /* the worker is responsive so long after seen_ms */
    uint64_t step;
    uint64_t placement; /* that the worker uses; 0: none */
};

/* A connection of `gradfold worker`: see core/elastic/members.h. */
struct announcement {
    struct list link;         /* members.announcements */
    struct job_member member; /* id 0: the machine has only a token, and no server */
    bool is_own_server;
    uint64_t heard_ms;
};

/* A connection that has claimed work of an elastic job. */
struct worker {
    struct worker_status status;
    struct elastic_job *elastic; /* NULL: the connection is not an elastic worker */
    char name[LIMIT_HOST + 1];

    struct presence presence;

    /* From the last claim. */
    enum want want;
    struct state_position position;
    struct state_report state; /* at `position`; stays known during that step */
    bool is_in_step;           /* the state may have changed, so it cannot be hashed or saved */
    bool can_write_file;
    bool is_leaving;
    bool gives_witness;
    uint32_t checkpoint_every;
    unsigned loads;   /* checkpoints that the worker has loaded without catching up */
    uint32_t save_ms; /* duration of this worker's last save; 0: unknown */
    uint64_t placement;
    uint32_t chunks;
    uint32_t servers[LIMIT_SERVERS];
    size_t n_servers;
    struct server_path paths[LIMIT_SERVERS]; /* from the last claim that had some */
    size_t n_paths;
    uint32_t exchange_ms;
    uint64_t planned_steps;
    bool is_plan_estimate;
    uint64_t reports_from, reports_until; /* the steps that it logs for the job, without the last */
    uint32_t computing; /* the micro-batch that the worker computes, if status.is_computing */
    uint32_t busy_ms;
    uint32_t quiet_ms;

    /* The claim that waits. */
    uint64_t request_id;
    uint64_t deadline_ms;
    uint64_t looked_step; /* core.steps when work was last sought for it */
    struct action action;
    struct reply reply;

    uint32_t assigned;        /* micro-batches assigned to the worker in its current step */
    uint32_t assigned_before; /* micro-batches assigned to the worker in the previous step */
    uint64_t joined_ms;
    uint64_t number; /* in the order of joining, from 1; 0: the worker does not train yet */
    struct step_times times;
};

/* Keeps the blobs of a checkpoint while a connection loads them. */
struct blob_pin {
    struct checkpoints *from; /* NULL: nothing is pinned */
    struct list link;
    struct blob **blobs;
    size_t n_blobs;
};

/* Part of the connection's own structure. Call peer_init() first. */
struct peer {
    struct intake intake;
    struct worker worker;
    struct announcement announcement;
    struct blob_pin blob_pin;
    /* The jobs of which this peer is a worker, the newest first. Holds a reference to each. */
    struct job *jobs[LIMIT_USED_JOBS];
    struct name_scope scope; /* the jobs that the client's token covers */
    struct quota quota;      /* the memory quota of the client's token */
    bool lacks_optimizers;   /* the client has not sent Hello.knows_optimizers */
    bool reads_only;         /* the client's token does not allow pushes */
    bool is_no_admin;        /* the client's token does not allow the deletion of jobs */
    bool lacks_workers;      /* the client's token is for only some workers */
    bool has_loaded_weights; /* the peer is or was part.loader */
    bool has_exported;       /* the peer is or was part.exporter */
    struct list pieces;      /* struct pulled_copy.of_peer: at most one, until it is sent */
    uint64_t advanced_ms;    /* when the export for which this peer's waits has last advanced */
    struct list pulls;       /* struct pull.peer_link: the pulls that wait */
    unsigned n_pulls;
    struct list
        blob_pulls; /* struct pull.link: pulls of blobs from the store, until they are sent */
    uint64_t n_pull_nodes;     /* number of nodes in all waiting pulls */
    uint64_t client_id;        /* id that all connections of a client share; 0: unknown */
    char host[LIMIT_HOST + 1]; /* the name that the client gives for its host */
    struct list seats;         /* struct seat.link: the workers as which the client has acted */
    uint64_t answered_ms;      /* time of the last EVENT_PEER_ANSWERS; 0: there was none */
    bool owes_goodbye;         /* so the end of its stream means that the client has vanished */
};

/* A short nonzero name of the peer's client, which other clients rarely share. */
static inline uint16_t peer_mark(const struct peer *peer)
{
    return (uint16_t)(peer->client_id % UINT16_MAX + 1);
}

/* The name under which keys, seats and records remember the peer's client. 0: it has no id. */
static inline uint32_t peer_client(const struct peer *peer)
{
    return peer->client_id == 0 ? 0 : (uint32_t)(peer->client_id % UINT32_MAX + 1);
}

void peer_init(struct peer *peer);

/* When a reader of weights for which the peer may wait has last advanced. 0: never. */
uint64_t peer_advanced_ms(const struct peer *peer);

/* -- Events -- */

struct event {
    enum event_kind kind;
    uint64_t now_ms;               /* time of the event, on a monotonic clock */
    bool store_is_full;            /* the store has less free space than core_room_needed() */
    bool store_is_deleted;         /* the reason for store_is_full is that the directory is gone */
    bool store_has_unknown_damage; /* CREATE_JOB: see damage_admit() */
    uint64_t store_room;           /* bytes that the store has free for tensors; 0: unknown */
    /* The store is taking or freeing space, so its room may prove larger, or this much smaller. */
    uint64_t store_room_in_doubt;
    struct peer *peer;
    uint64_t request_id;
    uint64_t uid; /* the request's job must have the part with this uid; 0: any job of its name */
    bool knows_spread; /* PUSH, PULL, CLOSE_ROUND: the client treats the part as a share */
    union {            /* borrowed until the actions of the step are carried out */
        struct {
            const struct part_spec *spec;
            struct draft *draft; /* made by core_draft() from the spec */
        };
        struct {
            /* DESCRIBE_JOB, DELETE_JOB, LOAD, HEALTH_CHECK; LIST_JOBS: "" asks for all jobs */
            const char *job;
            const char *part;   /* NULL: DESCRIBE_JOB the main part, DELETE_JOB all parts */
            const char *prefix; /* READ: the beginning of the keys */
            uint32_t n_servers; /* DELETE_JOB: the servers that get the request; 0 means 1 */
            bool when_needed;   /* DELETE_JOB: delete only when other jobs need the job's memory */
            bool abandons;      /* DELETE_JOB: only an elastic job in its first steps */
            bool without_blobs; /* LOAD */
            const struct health_check *health_check; /* HEALTH_CHECK */
        };
        const struct push_offer *offer;
        const struct pull_offer *ask;
        const struct close_offer *close;
        const struct put_offer *put;
        const struct claim_offer *claim;
        const struct save_offer *save;
        struct fold_task *task;
        struct sums_copy *copy;
        struct blob_fetch *fetch;
        struct pull *pull;
    };
};

#define NO_WAKE UINT64_MAX

/* The result of a step. The caller owns it and may reuse it. */
struct update {
    struct list records;  /* struct record.link: to be written before the actions are carried out */
    struct list actions;  /* struct action.link */
    uint64_t wake_at_ms;  /* send EVENT_TICK then; NO_WAKE: no tick is needed */
    struct action action; /* memory for the reply to the event itself */
    struct reply reply;
};

/* -- The machine -- */

/* Returns NULL if memory is exhausted. */
struct core *core_new(const struct core_config *config);

/* All folds, bodies and borrowed pulls must have ended. NULL is allowed. */
void core_free(struct core *core);

/* The part that a CREATE_JOB asks for. Making it takes up to 0.2 s, but changes nothing in the
 * core: any thread can do it while others step the core. */
struct draft {
    struct part *part;  /* NULL: see the error, or the core has taken the part */
    struct error error; /* the spec is not valid, or memory is exhausted */
};

void core_draft(const struct part_spec *spec, struct draft *draft);

/* Call it after the step. */
void draft_free(struct draft *draft);

/* A step cannot be taken back, so its records must fit the store. Returns the bytes for which the
 * store needs room before a step with this event. 0: the event asks for none. */
uint64_t core_room_needed(const struct core *core, const struct event *event);

void core_step(struct core *core, const struct event *event, struct update *update);

/* Does the work of ACTION_FOLD, on any thread. */
void fold_task_run(struct fold_task *task);

/* True if a stopping server may end: no fold and no round that closes. */
bool core_idle(const struct core *core);

/* The bytes that a new job cannot get. After a restart with less memory, they can exceed it. */
uint64_t core_memory_used(const struct core *core);

/* The bytes that a new job can reserve. */
uint64_t core_memory_left(const struct core *core);

/* The bytes of the job's reservation that cannot be reclaimed for a new job. */
uint64_t core_memory_held(const struct core *core, const struct job *job);

/* False: no later pull is answered with the segment of that number. */
bool core_segment_exists(const struct core *core, uint64_t id);

/* A client that has left can still read the segment of that number. So it gets no new sums. */
void core_expose_segment(const struct core *core, uint64_t id);
