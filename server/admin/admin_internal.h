/* What the files of this folder share. They call each other in one direction:
 * admin.c → tunnel.c → http.c → route.c → metrics.c, history.c → job_json.c →
 * answer.c, warnings.c, held_json.c, activity.c → worker_states.c. */
#pragma once

#include <microhttpd.h>

#include "access/authenticator.h"
#include "admin/admin.h"
#include "admin/text.h"
#include "core/rounds/round.h"
#include "unauthenticated/unauthenticated.h"

#define TOKEN_FOR_BROWSER                                                                        \
    "This server wants a token. Load the page again, and enter the token as the password, with " \
    "any user name.\nTo make a token, run this on the server's machine: gradfoldctl token new "  \
    "--role reader\n"

/* How an HTTP client has connected. That decides what it must show: see route.c. */
enum entrance {
    ENTRANCE_WORKERS_PLAIN, /* an address of --listen, without TLS */
    ENTRANCE_WORKERS_TLS,
    ENTRANCE_UNIX_SOCKET,
    ENTRANCE_EXTRA_ADDRESS /* the address of --admin */
};

struct http_peer {
    struct ip_address address;
    enum entrance entrance;
    struct local_peer local;
};

struct admin {
    struct admin_config config;
    enum admin_state state;
    unsigned restored_percent;  /* with ADMIN_RESTORING */
    double started_s;           /* seconds since 1970 */
    struct principal principal; /* the client whose request is handled now */
    unsigned open;              /* libuv handles and tunnels; the last one frees the admin */
    void (*closed)(void *context);
    void *closed_context;

    int fd; /* the listening socket of the extra address; -1: none */
    uv_poll_t listener;
    uv_timer_t timer;    /* ends a pause of accepting, or continues a stop */
    uint64_t stop_by_ms; /* time after which a stop no longer waits for answers */

    struct MHD_Daemon *daemon;
    uv_poll_t events;        /* the epoll descriptor of libmicrohttpd */
    uv_idle_t again;         /* active while libmicrohttpd has more to do at once */
    uv_timer_t wakeup;       /* the next deadline, of libmicrohttpd or of a connection */
    struct list connections; /* struct http_connection.link, by deadline */
    struct list added;       /* struct http_connection.link, which libmicrohttpd has not started */
    unsigned n_connections;
    unsigned answering; /* requests in progress */
    uint64_t requests;  /* all requests since the start */

    uint64_t descriptors; /* open descriptors of the process, for /metrics */
    uint64_t counted_ms;  /* when the descriptors were counted */

    struct list tunnels;                    /* struct tunnel.link */
    struct unauthenticated unauthenticated; /* the tunnels, by the address of their client */
    uint64_t period;     /* number of the last period in which a tunnel was ready */
    uint64_t tunnels_ns; /* time that all tunnels have had in that period */
};

/* Handlers hold the lock while they read the core. */
static inline void admin_lock(const struct admin *admin)
{
    uv_mutex_lock(admin->config.mutex);
}

static inline void admin_unlock(const struct admin *admin)
{
    uv_mutex_unlock(admin->config.mutex);
}

/* The time from since_ms to now_ms, or 0 if since_ms is later. */
static inline uint64_t age_at(uint64_t now_ms, uint64_t since_ms)
{
    return now_ms > since_ms ? now_ms - since_ms : 0;
}

/* -- tunnel.c -- */

/* Takes a new connection of the extra address, which may use TLS, or one of an address for workers. */
void tunnels_add(struct admin *admin, struct stream stream, const struct http_peer *peer);
void tunnels_close(struct admin *admin);

/* -- http.c -- */

/* Returns 0 or an error of libuv. After an error there is nothing to close. */
MUST_USE int http_start(struct admin *admin, uv_loop_t *loop);

/* Serves a connection from the next http_run() on, and closes its descriptor at the end. */
void http_add(struct admin *admin, int fd, const struct http_peer *peer);
void http_run(struct admin *admin);

/* Closes the connection that has waited longest for a complete request. */
void http_drop_oldest(struct admin *admin);

/* Closes all connections. */
void http_close(struct admin *admin);

/* Counts down admin.open. The data of the handle is the admin. */
void http_on_closed(uv_handle_t *handle);

/* -- route.c -- */

/* Queues the answer. Returns MHD_NO, which closes the connection, if memory is exhausted.
 * url: the path as the client sent it, without the query and the admin key. NULL: it lacks the key. */
enum MHD_Result route_request(struct admin *admin, struct MHD_Connection *connection,
                              const struct http_peer *peer, const char *method, const char *url);

/* Only GET and HEAD are allowed. */
bool route_allows(const char *method);

/* -- metrics.c and job_json.c: each response is NULL if memory is exhausted -- */

/* All metrics in the text format 0.0.4 of Prometheus. */
struct MHD_Response *metrics_response(struct admin *admin);

/* Lists all jobs as JSON. parts: all parts of each job, not only the main one. */
struct MHD_Response *jobs_response(const struct admin *admin, bool parts);

/* Describes a part of a job as JSON, with its first nodes_max nodes. part: NULL for the main one.
 * found: false if there is no such job or part; the response is NULL then. */
struct MHD_Response *job_response(const struct admin *admin, const char *name, const char *part,
                                  uint64_t nodes_max, bool *found);

/* Writes one node as JSON. id: the index of the node in its job. */
struct held_node;
void job_write_node(struct text *out, const struct node *node, const struct held_node *held,
                    size_t id);

enum {
    MISSING_SHOWN = 6,  /* missing workers that a summary names */
    PIECE_BYTES = 16384 /* approximate size of one piece of a long answer */
};

/* -- answer.c -- */

/* The answer to an HTTP request, written in pieces, whenever the client has taken the previous one.
 * The I/O loop serves other clients between two pieces. */
struct long_answer {
    struct text text; /* a piece; the first one is written before answer_response() */
    size_t sent;      /* bytes of the piece that the client has taken */
    bool complete;    /* no piece follows */
    void (*write)(struct long_answer *answer); /* writes the next piece into the empty text */
    void (*free)(struct long_answer *answer);  /* frees all but the text */
};

/* Takes the answer, and calls free() at its end. */
struct MHD_Response *answer_response(struct long_answer *answer);

/* -- elastic_json.c. All functions need the core's mutex. -- */

struct death;

/* The part is the main part of an elastic job, so its "workers" are micro-batches. The job has no
 * struct elastic_job if it cannot resume. */
bool part_shows_elastic_job(const struct part *part);

/* Returns false if the round has no loss, or if `closed` is NULL. */
bool elastic_read_loss(const struct round *closed, double *loss);

/* Like elastic_read_loss(), for the last step of the job. */
bool elastic_last_loss(const struct part *part, double *loss);

/* Adds the member `scalars` to a JSON object. */
void scalars_write(struct text *out, const struct kept_scalar *scalars, uint32_t n);

/* Adds the member `metrics`, if a worker has reported any. `elastic` may be NULL. */
void elastic_write_metrics(struct text *out, const struct elastic_job *elastic);

/* The micro-batch in which most workers were lost. NULL: there is none, or the job is finished. */
const struct death *elastic_death(const struct elastic_job *elastic);

/* Returns the number of servers that a worker has excluded. Unless `out` is NULL, writes the reasons
 * as elements of a JSON array. */
uint32_t elastic_exclusions(struct text *out, const struct elastic_job *elastic, uint64_t now_ms);

/* Writes the tombstones, if any, as the first member of a JSON object, with a comma. */
void elastic_write_tombstones(struct text *out, const struct core *core);

/* Like elastic_write_tombstones(), for the machines of the job, if one of them runs this server. */
void elastic_write_members(struct text *out, const struct core *core);

/* Both add members to the JSON object of a part for which part_shows_elastic_job() is true. The
 * details are the live workers, the events and the open micro-batches. */
void elastic_write_summary(struct text *out, const struct part *part, uint64_t now_ms);
void elastic_write_details(struct text *out, const struct part *part, uint64_t now_ms);

/* -- activity.c -- */

/* Writes the numbers of at most `most` workers for which `is` returns true, separated by commas. */
void workers_write(struct text *out, const struct round *round, uint32_t most,
                   bool is(const struct round *, uint32_t));

struct activity {
    const char *state;   /* a word of the table of states in docs/reference/commands.md */
    const char *reason;  /* a sentence that explains the state; NULL: none */
    uint64_t since_ms;   /* when the state began, on the core's clock */
    uint64_t earlier_ms; /* for how long it had lasted before a restart of the server */
    /* How long an unfinished job has made no progress, if that is much longer than a round takes.
     * Else 0. */
    uint64_t silent_ms;
    bool misses_workers; /* some workers have pushed, and the others need longer than usual */
    bool is_finished;
};

/* Needs the core's mutex. */
struct activity activity_of(const struct part *part, uint64_t now_ms, bool store_is_full);

/* -- held_json.c: both add members to the JSON object of a part with held weights. -- */

void held_write_summary(struct text *out, const struct part *part,
                        const struct admin_numbers *numbers);
void held_write_tables(struct text *out, const struct part *part);

/* -- worker_states.c. All functions that take a part need the core's mutex. -- */

enum {
    TIMEOUT_ROUNDS = 3, /* times the usual duration of a round */
    WAIT_MS = 2000,     /* shorter waits are normal */
    SILENCE_MS = 10000  /* a shorter time without progress is normal */
};

enum worker_state {
    WORKER_ACTIVE,
    WORKER_IDLE, /* unusually silent but connected, or the job has ended */
    WORKER_LOST, /* disconnected without a goodbye, or silent while a quorum goes on without it */
    WORKER_LEFT,
    WORKER_STATES
};

enum worker_state worker_state_of(const struct part *part, const struct pusher *pusher,
                                  uint64_t now_ms);

struct worker_counts {
    uint32_t of[WORKER_STATES];
    uint32_t lost_and_missing; /* the open round lacks their final push */
};

struct worker_counts workers_count(const struct part *part, uint64_t now_ms);

/* These add the members `worker_counts` and `worker_states` to the JSON object of a part with
 * seats. The name `workers` is taken: its entries have the fields of elastic workers. */
void workers_write_counts(struct text *out, const struct part *part, uint64_t now_ms);
void workers_write_states(struct text *out, const struct part *part, uint64_t now_ms);

/* How long the workers usually wait for this server. False: they have not told that lately. */
bool usual_wait_ms(const struct part *part, uint64_t now_ms, uint64_t *wait_ms);

/* A median, so that an old stall does not hide a new one. 0: no round has closed. */
uint64_t usual_round_ms(const struct part *part);

/* The usual time from the first offer of a round to its sums. */
uint64_t usual_exchange_ms(const struct part *part);

void sort_numbers(uint64_t *numbers, size_t n);

/* Sorts the numbers. Of two, the median is the lower one. 0: there is none. */
uint64_t lower_median(uint64_t *numbers, size_t n);

/* -- warnings.c -- */

/* Adds the members `lost_workers`, `non_finite` and `warnings` to the JSON object of a part, if it
 * has any. Needs the core's mutex. */
void warnings_write(struct text *out, const struct part *part, uint64_t now_ms);
