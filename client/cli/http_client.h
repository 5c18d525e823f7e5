/* HTTP requests to gradfoldd, at the same address that its workers use. */
#pragma once

#include <curl/curl.h>
#include <jansson.h>

#include "base/servers.h"
#include "command.h"

struct http_client {
    CURL *curl;
    const char *address;        /* the server's address as the user wrote it; borrowed */
    struct address parts;       /* the host and the port, or the path of the Unix socket */
    char token[TOKEN_TEXT_MAX]; /* "": none */
    bool has_pin;               /* the token names the key of its servers */
    bool is_member;             /* a list of members has named the server, not the user */
    bool is_gone;      /* the member is no longer present or reached, so its server is not asked */
    bool is_secure;    /* uses https */
    bool checks_owner; /* false with GRADFOLD_INSECURE */
    struct error distrust; /* why no connection was opened; CODE_OK: there is no such reason */
    bool has_proxy_worked; /* the last answer has come through the proxy of https_proxy */
    struct trust *trust;   /* checks the server; NULL without https */
    /* The last failure. */
    char error[768]; /* "": the last request has succeeded */
    enum exit_status status;
    bool not_found; /* the server has no such job */
    bool explained; /* the error says what to do */
};

/* All servers of --server, and then those of their members. A server keeps its index. */
struct http_clients {
    size_t n;
    struct http_client one[SERVERS_MAX];
    struct servers servers;
    long timeout_ms;
};

/* For a short command without any address: starts a server for the job of its first operand, if
 * that job's `gradfold worker` has ended. Without an operand: for each such job, if none is running. */
enum exit_status http_clients_include_ended_jobs(const struct command_line *line);

/* Reads --server and --timeout. Without any address, and without a server on the default port, uses
 * the servers that `gradfold worker` runs on this machine. Call http_clients_close() after every status. */
enum exit_status http_clients_open(struct http_clients *all, const struct command_line *line);
void http_clients_close(struct http_clients *all);

/* Adds the server of a member, or keeps it in use. It gets the token of the server `source`, which
 * has listed the member. Does nothing unless that token has a pin. */
void http_clients_add_member(struct http_clients *all, const struct http_client *source,
                             const char *address);

/* Opens a second client with the token of `like`, for another thread. It borrows the address. Call
 * http_client_close() after every status. */
enum exit_status http_client_open_like(struct http_client *http, const char *address,
                                       const struct http_client *like, long timeout_ms);
void http_client_close(struct http_client *http);

/* The last request has timed out, or found no server. */
static inline bool http_lacks_answer(const struct http_client *http)
{
    return http->error[0] != '\0' &&
           (http->status == STATUS_TIMEOUT || http->status == STATUS_UNREACHABLE);
}

/* GETs a path, such as "/metrics". Returns a text that the caller frees, or NULL after a
 * failure. */
char *http_get(struct http_client *http, const char *path);

/* Like http_get(), for JSON. */
json_t *http_get_json(struct http_client *http, const char *path);

/* Prints the failures of the last requests, and a hint. Ignores the servers of members. Returns the status of the most specific
 * one, or STATUS_DONE if there is none. */
enum exit_status http_print_errors(const struct http_clients *all);
