/* Requests to a link that the caller chooses. They make progress while a thread waits, and
 * afterwards in the background thread, if that was started.
 *
 * All functions set *op only on success. */
#pragma once

#include "lib/op.h"
#include "lib/pull.h"
#include "lib/push.h"

/* Sends a message without a body, which is packed at once. */
gf_code call_submit(gf_client *client, struct link *link, Gradfold__V1__Request *message,
                    uint32_t timeout_ms, gf_op **op, gf_error *error);

/* Like call_submit(). background: starts the background thread, which sends the message. */
gf_code call_start(gf_client *client, struct link *link, Gradfold__V1__Request *message,
                   uint32_t timeout_ms, bool background, gf_op **op, gf_error *error);

/* The answer to a successful call, until the operation is freed. It has the result that belongs to
 * the request, but the values in that are not checked. */
const Gradfold__V1__Response *call_response(const gf_op *op);

gf_code call_push(gf_client *client, const gf_push_args *args, struct push_options options,
                  gf_op **op, gf_error *error);
gf_code call_pull(gf_client *client, const gf_pull_args *args, struct pull_options options,
                  gf_op **op, gf_error *error);

/* Begins to send what was submitted, for a caller that does not wait now. */
void call_send_now(gf_client *client);

/* Closes the link's connection, which ends the requests that wait on the server. The link connects
 * again when it has a request. */
void call_disconnect(gf_client *client, struct link *link);

/* Switches link/keep_alive.h on or off. It begins after the link's next request. */
void call_keep_alive(gf_client *client, struct link *link, bool keeps_alive);

/* A snapshot of a link, from which a caller can tell whether its requests advance. */
struct link_activity {
    uint32_t process_id;     /* differs for each server and each restart; 0: none has answered */
    uint32_t disk_id;        /* like process_id, but stays with the server's state directory */
    bool is_connected;       /* to the server with that id */
    bool shares_memory;      /* with that server */
    uint64_t connection;     /* changes with each new connection of the link */
    bool is_on_this_host;    /* the address is one of this host, which may be a tunnel */
    bool is_refused;         /* no program listens at the address */
    bool lacks_tls;          /* the program there does not speak TLS */
    uint32_t round_trip_ms;  /* the shortest one of the last connection */
    uint64_t oldest_request; /* identifies the oldest request without an answer; 0: none */
    bool has_only_pulls;     /* all those requests are pulls, which may wait for other workers */
    uint64_t progress;       /* changes when bytes move; 0 while the server makes requests wait */
};

struct link_activity call_activity(gf_client *client, const struct link *link);

/* Why the link's requests wait. error->code is GF_OK if no reason is known. */
void call_fault(gf_client *client, const struct link *link, gf_error *error);
