/* Connects to a server on one of two routes: directly (dial.h), or through a proxy (http_proxy.h).
 *
 *   1. The direct route comes first, because many clusters set https_proxy without a no_proxy for
 *      their own machines. So no_proxy is not read.
 *   2. If the direct route fails, or is silent for a moment, the proxy is tried too. A firewall can
 *      refuse connections, drop their packets, or hide names.
 *   3. The first route that connects is used. Until both have failed, the one that has failed is
 *      tried again. So a proxy that hangs does not delay the connection to a server that starts.
 *
 * If the server last answered through the proxy, both routes begin at once. If it last answered
 * directly, a refusal means that it is down, and the proxy is not tried. The proxy would only delay
 * the failover, or carry all gradients after the server's restart.
 *
 * The proxy is never asked for a loopback address, which would be the proxy's own machine. */
#pragma once

#include "link/dial.h"

struct route_attempt {
    bool is_running;
    uint64_t begin_ms; /* when the route is tried next, while it is not running */
    gf_error failure;  /* why the route has last failed; GF_OK: it has not */
};

struct routes {
    struct dial dial;         /* the direct route */
    struct http_proxy *proxy; /* NULL: there is only the direct route */
    struct route_attempt direct, proxied;
    bool is_through_proxy; /* the last connection was made through the proxy */
};

/* proxy_url: NULL for none. Returns false without memory. Call routes_free() in any case. */
bool routes_init(struct routes *routes, const char *proxy_url);
void routes_free(struct routes *routes);

/* If the connection succeeds, it is moved to *stream. DIAL_FAILED: `error` has the reason.
 * DIAL_WAITS: call routes_continue() when routes_interest() is ready, or at routes_due_ms(). */
enum dial_progress routes_begin(struct routes *routes, const struct address *address,
                                uint64_t now_ms, struct stream *stream, gf_error *error);

/* is_ready: poll() has reported an event for routes_interest(). */
enum dial_progress routes_continue(struct routes *routes, const struct address *address,
                                   bool is_ready, uint64_t now_ms, struct stream *stream,
                                   gf_error *error);

struct pollfd routes_interest(const struct routes *routes);

uint64_t routes_due_ms(const struct routes *routes, uint64_t now_ms);

/* Says what has failed in the current attempt, also while one route still waits. Returns GF_OK if
 * nothing has. */
gf_code routes_explain(const struct routes *routes, gf_error *error);

/* Stops the attempt to connect, if there is one. */
void routes_end(struct routes *routes);
