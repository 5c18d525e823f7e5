/* A tunnel through the HTTP proxy of the variable https_proxy.
 *
 *   1. The client connects to the proxy (dial.h).
 *   2. It sends CONNECT with the server's address, and with the user and password of the variable.
 *   3. It reads the answer up to its empty line. After status 200, the stream leads to the server.
 *      The client speaks first in TLS, so no byte of the server can arrive with the answer.
 *
 * No message quotes the variable, because it may contain a password. */
#pragma once

#include "link/dial.h"
#include "link/proxy_login.h"

enum {
    HTTP_PROXY_LOGIN_BYTES_MAX = 3072 /* of "user:password"; some proxies take a JWT as password */
};

struct http_proxy {
    const char *defect; /* why the variable cannot be used; NULL: it can */
    struct address address;
    char text[280];                                             /* "host:port", for messages */
    char authorization[HTTP_PROXY_LOGIN_BYTES_MAX / 3 * 4 + 1]; /* the login in Base64; "": none */
    uint64_t login; /* its hash for link/proxy_login.h; 0: there is no login */

    uint64_t begun_ms; /* when the current attempt began */
    struct dial dial;
    struct stream stream; /* open while the proxy's answer is awaited */
    uint64_t answer_deadline_ms;
    char status_line[80]; /* the beginning of the answer's first line */
    size_t n_lines;       /* complete lines of the answer so far */
    size_t line_bytes;    /* of the incomplete line, without carriage returns */
};

/* url: "[http://][USER:PASSWORD@]HOST[:PORT][/]". A wrong one makes http_proxy_begin() fail.
 * Returns NULL without memory. */
struct http_proxy *http_proxy_new(const char *url);

/* NULL is allowed. */
void http_proxy_free(struct http_proxy *proxy);

/* Ask before each http_proxy_begin(). http_proxy_end() ends the turn. */
enum login_turn http_proxy_take_turn(const struct http_proxy *proxy, uint64_t now_ms);

/* Returns DIAL_WAITS, or DIAL_FAILED with the reason in `error`. */
enum dial_progress http_proxy_begin(struct http_proxy *proxy, uint64_t now_ms, gf_error *error);

/* May be called at any time while the attempt waits. A finished tunnel is moved to *stream. */
enum dial_progress http_proxy_check(struct http_proxy *proxy, const struct address *server,
                                    uint64_t now_ms, struct stream *stream, gf_error *error);

struct pollfd http_proxy_interest(const struct http_proxy *proxy);

/* When the attempt times out. */
uint64_t http_proxy_deadline_ms(const struct http_proxy *proxy);

/* Stops the attempt, if there is one. */
void http_proxy_end(struct http_proxy *proxy);
