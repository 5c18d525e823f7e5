#include "link/routes.h"

#include <sys/param.h>

#include "link/clock.h"
#include "link/http_proxy.h"
#include "link/report.h"

enum {
    HEAD_START_MS = 800, /* of the direct route; more than a lookup and a round trip usually take */
    DIRECT_RETRY_MS = 250,
    PROXY_RETRY_MS = 1000,
    BOTH_CHECK_MS = 20 /* the driver polls one socket for each link, so a timer checks the other */
};

bool routes_init(struct routes *routes, const char *proxy_url)
{
    *routes = (struct routes){.dial.stream = stream_of(&transport_tcp, -1)};
    if (proxy_url == NULL)
        return true;
    routes->proxy = http_proxy_new(proxy_url);
    return routes->proxy != NULL;
}

void routes_free(struct routes *routes)
{
    http_proxy_free(routes->proxy);
}

void routes_end(struct routes *routes)
{
    dial_end(&routes->dial);
    if (routes->proxy != NULL)
        http_proxy_end(routes->proxy);
    routes->direct = routes->proxied = (struct route_attempt){.is_running = false};
}

gf_code routes_explain(const struct routes *routes, gf_error *error)
{
    const gf_error *direct = &routes->direct.failure;
    const gf_error *proxied = &routes->proxied.failure;
    if (direct->code == GF_OK && proxied->code == GF_OK)
        return report_ok(error);
    return report(error, GF_CLIENT_UNREACHABLE, "%.200s, and %.280s",
                  direct->code != GF_OK ? direct->message : "the direct route is silent",
                  proxied->code != GF_OK ? proxied->message
                                         : "the proxy of https_proxy has not answered");
}

static void note_progress(struct route_attempt *attempt, enum dial_progress progress,
                          const gf_error *error, uint64_t retry_ms)
{
    attempt->is_running = progress == DIAL_WAITS;
    attempt->begin_ms = retry_ms;
    if (progress == DIAL_FAILED)
        attempt->failure = *error;
}

static enum dial_progress try_directly(struct routes *routes, const struct address *address,
                                       uint64_t now_ms, struct stream *stream, gf_error *error)
{
    enum dial_progress progress;
    if (routes->direct.is_running) {
        progress = dial_check(&routes->dial, now_ms, stream, error);
    } else if (now_ms >= routes->direct.begin_ms) {
        dial_end(&routes->dial);
        progress = dial_begin(&routes->dial, address, now_ms, stream, error);
    } else {
        return DIAL_WAITS;
    }
    note_progress(&routes->direct, progress, error, now_ms + DIRECT_RETRY_MS);
    return progress;
}

static enum dial_progress try_proxy(struct routes *routes, const struct address *address,
                                    uint64_t now_ms, struct stream *stream, gf_error *error)
{
    enum dial_progress progress;
    if (routes->proxied.is_running) {
        progress = http_proxy_check(routes->proxy, address, now_ms, stream, error);
    } else if (now_ms >= routes->proxied.begin_ms) {
        http_proxy_end(routes->proxy);
        const enum login_turn turn = http_proxy_take_turn(routes->proxy, now_ms);
        if (turn == LOGIN_MAY_BEGIN) {
            progress = http_proxy_begin(routes->proxy, now_ms, error);
        } else if (turn == LOGIN_IS_PAUSED && proxy_login_explain(error) != GF_OK) {
            progress = DIAL_FAILED;
        } else {
            routes->proxied.begin_ms = now_ms + BOTH_CHECK_MS;
            return DIAL_WAITS;
        }
    } else {
        return DIAL_WAITS;
    }
    if (progress == DIAL_FAILED)
        http_proxy_end(routes->proxy);
    note_progress(&routes->proxied, progress, error, now_ms + PROXY_RETRY_MS);
    return progress;
}

static enum dial_progress try_both(struct routes *routes, const struct address *address,
                                   uint64_t now_ms, struct stream *stream, gf_error *error)
{
    const enum dial_progress direct = try_directly(routes, address, now_ms, stream, error);
    const bool is_server_down = routes->dial.is_refused && address->last_route == ROUTE_DIRECT;
    if (direct == DIAL_CONNECTED || routes->dial.is_loopback || is_server_down) {
        http_proxy_end(routes->proxy);
        routes->proxied = (struct route_attempt){.begin_ms = NEVER};
        report_ok(&routes->direct.failure);
        return direct;
    }
    if (direct == DIAL_FAILED && routes->proxied.failure.code == GF_OK)
        routes->proxied.begin_ms = now_ms;
    if (try_proxy(routes, address, now_ms, stream, error) == DIAL_CONNECTED) {
        routes->is_through_proxy = true;
        routes_end(routes);
        return DIAL_CONNECTED;
    }
    if (routes->direct.failure.code == GF_OK || routes->proxied.failure.code == GF_OK)
        return DIAL_WAITS;
    /* A second attempt may have sent its login. Its refusal must be seen, or no pause follows. */
    if (routes->proxied.is_running)
        return DIAL_WAITS;
    routes_explain(routes, error);
    return DIAL_FAILED;
}

enum dial_progress routes_begin(struct routes *routes, const struct address *address,
                                uint64_t now_ms, struct stream *stream, gf_error *error)
{
    routes->is_through_proxy = false;
    if (routes->proxy == NULL)
        return dial_begin(&routes->dial, address, now_ms, stream, error);
    switch (address->last_route) {
    case ROUTE_UNKNOWN:
        routes->proxied.begin_ms = now_ms + HEAD_START_MS;
        break;
    case ROUTE_DIRECT:
        routes->proxied.begin_ms = NEVER; /* until the direct route has failed */
        break;
    case ROUTE_PROXY:
        routes->proxied.begin_ms = now_ms;
        break;
    }
    return try_both(routes, address, now_ms, stream, error);
}

enum dial_progress routes_continue(struct routes *routes, const struct address *address,
                                   bool is_ready, uint64_t now_ms, struct stream *stream,
                                   gf_error *error)
{
    if (routes->proxy == NULL)
        return dial_continue(&routes->dial, !is_ready, now_ms, stream, error);
    return try_both(routes, address, now_ms, stream, error);
}

struct pollfd routes_interest(const struct routes *routes)
{
    if (routes->proxied.is_running)
        return http_proxy_interest(routes->proxy);
    if (routes->proxy != NULL && !routes->direct.is_running)
        return (struct pollfd){.fd = -1};
    return dial_interest(&routes->dial);
}

uint64_t routes_due_ms(const struct routes *routes, uint64_t now_ms)
{
    const struct route_attempt *direct = &routes->direct;
    const struct route_attempt *proxied = &routes->proxied;
    if (routes->proxy == NULL)
        return routes->dial.deadline_ms;
    if (direct->is_running && proxied->is_running)
        return now_ms + BOTH_CHECK_MS;
    const uint64_t direct_ms = direct->is_running ? routes->dial.deadline_ms : direct->begin_ms;
    const uint64_t proxied_ms =
        proxied->is_running ? http_proxy_deadline_ms(routes->proxy) : proxied->begin_ms;
    return MIN(direct_ms, proxied_ms);
}
