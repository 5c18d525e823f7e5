/* The admin server answers HTTP requests about health, metrics and jobs. It changes nothing.
 *
 *   /healthz        200 while the process runs
 *   /readyz         200 while the server accepts requests and its disk responds, otherwise 503
 *   /metrics        metrics in the text format of Prometheus
 *   /v1/jobs        all jobs as JSON
 *   /v1/jobs/NAME   one job as JSON: spec, rounds, final and missing workers; ?nodes=0 omits nodes
 *   /v1/jobs/NAME/rounds   its history
 *
 * Clients come from the addresses for workers, or from the extra address of --admin. route.c has the
 * rules for each.
 *
 * The admin server runs on a libuv loop. It locks the core for a short part of an answer at a time,
 * so that a slow client delays nobody else. */
#pragma once

#include <uv.h>

#include "base/error.h"
#include "base/must.h"
#include "core/core.h"
#include "log/log.h"
#include "proto/ip_address.h"
#include "proto/transport.h"
#include "unauthenticated/strangers.h"

/* Limits for HTTP clients. 0 selects the default. */
struct admin_limits {
    unsigned connections; /* limit of open connections; default 64 */
    unsigned idle_s;      /* seconds until an unresponsive connection is closed; default 10 */
    uint64_t request_ms;  /* time for one request and its answer; default 60,000 */
    uint64_t stop_ms;     /* time for answers in progress during a stop; default 1,000 */
};

/* Figures that /metrics shows and that the core does not have. */
struct admin_numbers {
    uint64_t now_ms; /* the clock of the core's events */
    uint64_t connections, connections_max;
    uint64_t connections_accepted, connections_refused, connections_timed_out;
    uint64_t accept_pauses;
    uint64_t requests_received, frames_malformed;
    uint64_t bytes_received, bytes_sent;
    uint64_t unauthenticated, permission_denied; /* requests that were refused */
    uint64_t insecure;                           /* 1: everybody may do everything */
    uint64_t certificate_end_s; /* end of the certificate, in seconds since 1970; 0: none */
    bool has_state;             /* there is a state directory, which the fields below describe */
    uint64_t state_restored_jobs, state_restored_pushes;
    uint64_t state_free_bytes, state_size_bytes;
    uint64_t state_full;    /* 1: requests are refused or wait, for lack of space */
    uint64_t state_deleted; /* 1: the next server cannot continue */
};

struct credentials;
struct authenticator;
struct history;

/* All pointers are borrowed until the admin server is closed. */
struct admin_config {
    const struct core *core;
    uv_mutex_t *mutex; /* protects the core */
    const struct history *history;
    const struct ip_address *workers_address; /* the first one; NULL: there is none */
    void (*fill)(void *context, struct admin_numbers *numbers); /* sets all numbers */
    void *context;
    struct log *log; /* may be NULL */
    /* For https. NULL: the server has neither TLS nor tokens. */
    struct credentials *credentials;
    struct authenticator *authenticator; /* checks tokens; NULL without credentials */
    bool local_needs_token;              /* --local token */
    struct local_rule local;             /* who on this machine needs no token */
    const char *key; /* the secret start of paths on the extra address; NULL: none */
    const char *version;
    const char *kernels;
    struct admin_limits limits;
};

enum admin_state {
    ADMIN_STARTING,
    ADMIN_RESTORING, /* no page may look at the core */
    ADMIN_READY,
    ADMIN_DISK_HANGS,
    ADMIN_STOPPING
};

struct admin;

/* Listens and answers requests from the next turn of the loop on, in the state ADMIN_STARTING.
 * Replaces port 0 of the address by the chosen port. With the address NULL, all clients come from
 * admin_take_client(). Returns NULL on failure. The loop must run once more then, to close
 * handles. */
MUST_USE struct admin *admin_new(uv_loop_t *loop, struct ip_address *address,
                                 const struct admin_config *config, struct error *error);

/* Takes a client from an address for workers. If the client uses TLS, its handshake is complete.
 * Do not call this function after admin_stop(). */
void admin_take_client(struct admin *admin, struct stream stream);

/* Sets the state ADMIN_RESTORING. */
void admin_set_restored(struct admin *admin, unsigned percent);

/* Sets the answer of /readyz. */
void admin_set_state(struct admin *admin, enum admin_state state);

/* Stops accepting connections, waits for answers in progress, and frees the admin server. Then
 * calls closed(context) from the loop. */
void admin_stop(struct admin *admin, void (*closed)(void *context), void *context);
