/* What the files of this folder share. */
#pragma once

#include <limits.h>

#include "admin/admin.h"
#include "admin/history.h"
#include "core/rounds/round.h"
#include "disk_waits.h"
#include "net/handshake.h"
#include "net/net.h"
#include "server.h"
#include "store/store.h"
#include "tls/identity.h"

/* One event loop with its connections. The first loop belongs to the caller of server_new() and has
 * the listeners, the admin interface and the timers. Each other loop has a thread of its own. */
struct io_loop {
    struct server *server;
    uv_loop_t *uv;
    uv_loop_t own; /* used by all loops but the first */
    uv_thread_t thread;
    bool threaded;   /* the thread was started and is not joined */
    struct net *net; /* NULL: closed */
    struct net_counters counters;
    uint64_t sweeps;         /* counters.sweeps when server_turns() last returned true */
    unsigned folds;          /* folds that the thread pool runs for this loop */
    unsigned awaits_to_skip; /* see await_batch() in writers.c */
    struct list own_folds;   /* struct action.link: folds that the loop runs after its step */
};

enum {
    PASSED_CLIENTS_MAX = 64, /* HTTP clients on their way from an I/O loop to the admin server */
    WRITERS = 4 /* threads that write to a disk; it is fastest with several writes at a time */
};

struct server {
    const struct server_options *options;
    const char *kernels;
    struct log *log;
    /* The addresses of the options, with the chosen ports. */
    struct ip_address listen[OPTIONS_LISTEN_MAX];
    struct ip_address admin_address;
    char unix_path[PATH_MAX + OPTIONS_UNIX_PATH_MAX]; /* absolute; "": none */
    char identity[IDENTITY_PATH_MAX];                 /* path of the directory of the secrets */
    /* A path that leads to the identity's folder even after a rename. */
    char held_identity[IDENTITY_PATH_MAX];
    int guards[OPTIONS_LISTEN_MAX + 2]; /* descriptors of that folder and of reserved ports */
    unsigned n_guards;

    uv_mutex_t mutex; /* protects the fields up to `threads`, and the mail between nets */
    struct core *core;
    struct history *history;       /* NULL: no admin interface */
    struct store *store;           /* NULL: no state directory */
    struct store_summary restored; /* what store_restore() has found */
    uint64_t answer_at_ms;         /* when a restart next runs the first loop */
    bool state_is_restored;        /* store_restore() was successful */
    bool state_is_broken;          /* the core must not be stepped */
    struct budget buffers;
    struct sharing_limits sharing_limits;
    struct handshakes handshakes;
    uint64_t started_us; /* microseconds since 1970 */
    uint32_t id;         /* HelloResult.server_id */
    struct dead_ranks dead_ranks;
    struct list held;             /* connections with replies that wait for the disk */
    uv_cond_t writes;             /* signals that there may be a task for the writers */
    bool writers_end;             /* the writers end as soon as there is no task */
    bool disk_is_full;            /* the last batch of records found no space */
    uint64_t loops_write_from_ms; /* until then, the loops leave all writes to the writers */
    _Atomic uint64_t store_full_until_ms; /* see writers_note_full(); is read without the mutex */
    struct disk_waits disk_waits;
    struct budget headers;
    struct list tickets; /* struct ticket.link */
    struct update update;
    struct list done_actions; /* struct action.link: their events are still to be sent */
    unsigned storing;         /* sums that the store copies, and blobs that it reads */
    uint64_t wake_at_ms;      /* when the core needs a tick */
    struct stream passed_clients[PASSED_CLIENTS_MAX]; /* HTTP clients for the admin server */
    unsigned n_passed_clients;
    bool stopping;
    unsigned threads; /* I/O threads that still run */

    uv_thread_t writers[WRITERS];
    unsigned n_writers;
    uint64_t
        write_deadlines_ms[WRITERS]; /* of the running disk tasks; 0: unused. Needs the mutex */

    struct io_loop *loops;
    unsigned n_loops;
    struct net **nets;                  /* the net of each loop */
    struct net_counters **net_counters; /* the counters of each loop */

    /* For the first loop's thread only. */
    struct admin *admin; /* NULL: none, or closed */
    uv_async_t wakeup;   /* sent by other loops: wake_at_ms has changed, or a stop can continue */
    uv_async_t client_passed; /* sent by any loop: passed_clients has grown */
    uv_timer_t tick;
    uv_timer_t stop_timer;
    /* Fires each second, for changed certificates and tokens, and for the log. */
    uv_timer_t second;
    uint64_t idle_ms;              /* for how long the server has run without being needed */
    atomic_bool tokens_are_broken; /* the last refresh could not read the files of tokens */
    bool identity_is_replaced; /* `identity` names a different folder now, and the log says so */
    uv_prepare_t stop_check;
    unsigned handles; /* libuv handles that are not closed */
    bool closing;
    void (*stopped)(void *ctx);
    void *ctx;
};

/* The time on the clock of uv_now(). */
static inline uint64_t server_now_ms(void)
{
    return uv_hrtime() / 1000000;
}

static inline struct store_config server_store_config(const struct server_options *o)
{
    return (struct store_config){.memory_bytes = o->job_bytes,
                                 .address_bytes = o->log_address_bytes,
                                 .skips_syncs = o->skips_syncs,
                                 .is_local = o->state_is_local};
}

/* -- server.c -- */

/* Clients need an absolute path, because they may run in a different folder. */
MUST_USE bool server_make_absolute(const char *path, char *absolute, size_t room);

/* Adds up the counters of all loops. server: a struct server. Any thread can call this function. */
void server_numbers(void *server, struct admin_numbers *numbers);

/* -- secrets.c -- */

/* Sets handshakes.credentials and handshakes.authenticator, unless the server needs none. */
MUST_USE enum code secrets_open(struct server *server, struct error *error);
void secrets_free(struct server *server);

/* Logs an error if the path of the secrets names a different folder now. For the first loop
 * only. */
void secrets_check_folder(struct server *server);

/* With --local token, keeps other users from listening beside the server. Call it after all
 * addresses are bound. */
void secrets_reserve_ports(struct server *server);

/* -- logging.c: lines in the log -- */

void logging_start(const struct server *server);
void logging_state(const struct server *server, const struct store_summary *summary, uint64_t ms);
void logging_repair(const struct server *server, const struct store_summary *summary,
                    const struct error *reason);
void logging_reply(struct server *server, const struct reply *reply);
void logging_part_taken(const struct server *server, const struct part *part);
void logging_lack_of_memory(const struct server *server, const struct part *part);
void logging_disk_waits(const struct server *server, const struct part *part);
void logging_round(const struct server *server, const struct round *round);
/* Call it only if the log wants LOG_LEVEL_DEBUG. */
void logging_push_event(const struct server *server, const struct event *event);
void logging_intake(const struct server *server, struct peer *peer, const char *message);
void logging_fold(const struct server *server, const struct fold_task *task);

/* -- step.c: steps of the core -- */

/* Steps the core with the event and with all events that follow from it. Called in the thread of
 * the loop, which is a struct io_loop. */
void server_submit(void *loop, const struct event *event);

/* Sets the timer of the next tick to wake_at_ms, which another loop has changed. */
void server_on_wakeup(uv_async_t *wakeup);

/* -- writers.c: threads that write the state to a disk -- */

/* Does nothing without a state directory. */
MUST_USE enum code writers_start(struct server *server, struct error *error);

/* The loop that should get the first connections, because it may write for small rounds. */
unsigned writers_preferred_loop(const struct server *server);

/* An elastic worker has sent a request. Needs the mutex. */
void writers_note_elastic_worker(struct server *server, uint64_t now_ms);

/* Lets the loop write short sums that its last step has given to the store. Returns their copy if
 * it is complete: the caller then sends EVENT_STORED. Needs the mutex, and releases it during
 * each write. */
MUST_USE struct sums_copy *writers_write_sums(struct io_loop *loop);

/* As net_config.write_records. loop: a struct io_loop. */
void writers_write_records(void *loop);

/* The store has had no room for something. The log says so once, and heartbeats for some seconds.
 * Needs the mutex. */
void writers_note_full(struct server *server, const char *reason);

/* True if the state directory is deleted or moved, which the log then says once. Any thread can
 * call this function. */
bool writers_check_directory(struct server *server);

/* True if a write or a sync has been running for several seconds. Takes the mutex. */
bool writers_hang(struct server *server);

/* Ends the threads when everything is written, or the disk is full. */
void writers_stop(struct server *server);

/* As net_config.keep_body. loop: a struct io_loop. */
bool writers_keep_body(void *loop, struct peer *peer, bool drop);

/* -- loops.c: the I/O loops and their threads -- */

/* Makes options->io_threads loops. Returns false if memory is exhausted; call loops_free() then. */
MUST_USE bool loops_new(struct server *server, uv_loop_t *first);

MUST_USE enum code loops_start(struct server *server, struct error *error);

/* Closes the connections of all loops. loops_closed() returns true when that is done. */
void loops_close(struct server *server);
bool loops_closed(struct server *server);

/* Joins the threads and frees the closed loops. */
void loops_free(struct server *server);
