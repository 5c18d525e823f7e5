/* The connections of one loop.
 *
 * 1. Connections with something to do are on the dirty list. Each gets a turn before the loop
 *    polls.
 * 2. A timer looks for connections that make no progress, and for listeners that can accept again.
 * 3. Other threads wake this loop to deliver mail or new connections, or to close the net.
 * 4. To close, each connection sends its last responses. The timer closes connections that take too
 *    long. Then the net closes its own handles, calls `closed` and frees itself. */
#include "net/net.h"

#include <stdlib.h>

#include "core/limits.h"
#include "net/connection.h"

enum {
    SWEEP_MS_MAX = 250,
    SWEEPS_PER_IDLE = 4
};

static void net_on_closed(uv_handle_t *handle)
{
    struct net *net = handle->data;
    if (--net->handles > 0)
        return;
    void (*closed)(void *ctx) = net->closed;
    void *ctx = net->closed_ctx;
    net_free(net);
    closed(ctx);
}

/* Continues with connections that had more to read than one turn allows. */
static void net_on_idle(uv_idle_t *idle)
{
    struct net *net = idle->data;
    struct list again, rested, *link;
    list_init(&again);
    list_init(&rested);
    list_move(&again, &net->again);
    net->unauthenticated_paused = false;
    while ((link = list_first(&again))) {
        struct connection *c = list_entry(link, struct connection, again);
        list_remove(link);
        if (connection_rests(c))
            list_append(&rested, link);
        else
            connection_turn(c, true);
    }
    list_move(&rested, &net->again); /* throttled connections come first next time */
    list_move(&net->again, &rested);
}

static void net_on_prepare(uv_prepare_t *prepare)
{
    struct net *net = prepare->data;
    struct list *link;
    while ((link = list_first(&net->dirty)))
        connection_turn(list_entry(link, struct connection, dirty), false);
    if (list_empty(&net->again) && !net->unauthenticated_paused)
        uv_idle_stop(&net->idle);
    else
        uv_idle_start(&net->idle, net_on_idle);
    if (net->close_by_ms == 0 || !list_empty(&net->connections) || !list_empty(&net->listeners))
        return;
    uv_close((uv_handle_t *)&net->wakeup, net_on_closed);
    uv_close((uv_handle_t *)&net->prepare, net_on_closed);
    uv_close((uv_handle_t *)&net->idle, net_on_closed);
    uv_close((uv_handle_t *)&net->sweep, net_on_closed);
    uv_close((uv_handle_t *)&net->soon, net_on_closed);
}

static void net_on_sweep(uv_timer_t *timer)
{
    struct net *net = timer->data;
    uint64_t now_ms = uv_now(net->loop);
    bool late = net->close_by_ms > 0 && now_ms >= net->close_by_ms;
    listeners_resume(net);
    atomic_uint *fds_pause = &net->config.sharing_limits->fds_pause;
    const bool is_first = net->config.counters == net->config.all_counters[0];
    if (is_first && atomic_load(fds_pause) > 0)
        atomic_fetch_sub(fds_pause, 1);
    uv_mutex_lock(net->config.mutex);
    list_each (link, &net->connections) {
        struct connection *c = list_entry(link, struct connection, link);
        /* This reads the core only for a queued pull, and none exists during a restore. */
        if (!sender_is_overdue(&c->sender, net->config.core))
            c->overdue_ms = 0;
        else if (c->overdue_ms == 0)
            c->overdue_ms = now_ms;
    }
    uv_mutex_unlock(net->config.mutex);
    counter_add(&net->config.counters->sweeps, 1);
    list_each (link, &net->connections) {
        struct connection *c = list_entry(link, struct connection, link);
        if (late)
            c->must_close = true;
        connection_sweep(c, now_ms);
    }
}

static void net_on_wakeup(uv_async_t *wakeup)
{
    struct net *net = wakeup->data;
    struct list accepted;
    list_init(&accepted);
    uv_mutex_lock(net->config.mutex);
    net_collect(net);
    list_move(&accepted, &net->accepted);
    bool close = net->closed && net->close_by_ms == 0;
    uv_mutex_unlock(net->config.mutex);
    list_each (link, &accepted) {
        list_remove(link);
        connection_open(list_entry(link, struct connection, link));
    }
    if (!close)
        return;
    net->close_by_ms = uv_now(net->loop) + net->graceful_close_ms;
    net_stop_listening(net);
    list_each (link, &net->connections)
        connection_close_gracefully(list_entry(link, struct connection, link));
}

struct net *net_new(const struct net_config *config)
{
    struct net *net = calloc(1, sizeof *net);
    if (!net)
        return NULL;
    net->config = *config;
    net->limits = (struct frame_limits){LIMIT_HEADER_BYTES, config->max_body_bytes};
    list_init(&net->listeners);
    list_init(&net->connections);
    list_init(&net->dirty);
    list_init(&net->again);
    list_init(&net->passing);
    list_init(&net->mailed);
    list_init(&net->accepted);
    arena_init(&net->request.arena, LIMIT_HEADER_ARENA_BYTES);
    arena_init(&net->long_headers.request.arena, LIMIT_HEADER_ARENA_BYTES);
    list_init(&net->long_headers.waiting);
    arena_init(&net->replies, LIMIT_HEADER_ARENA_BYTES);
    arena_init(&net->description.arena, LIMIT_HEADER_ARENA_BYTES);
    return net;
}

void net_free(struct net *net)
{
    if (!net)
        return;
    arena_free(&net->request.arena);
    arena_free(&net->long_headers.request.arena);
    arena_free(&net->replies);
    arena_free(&net->description.arena);
    compressor_free(&net->compressor);
    free(net);
}

void net_start(struct net *net, uv_loop_t *loop)
{
    uint64_t period = net->config.idle_ms / SWEEPS_PER_IDLE;
    if (period > SWEEP_MS_MAX)
        period = SWEEP_MS_MAX;
    if (period == 0)
        period = 1;
    net->loop = loop;
    must(uv_async_init(loop, &net->wakeup, net_on_wakeup) == 0); /* cannot fail on a new loop */
    uv_prepare_init(loop, &net->prepare);
    uv_idle_init(loop, &net->idle);
    uv_timer_init(loop, &net->sweep);
    uv_timer_init(loop, &net->soon);
    net->wakeup.data = net->prepare.data = net->idle.data = net->sweep.data = net->soon.data = net;
    net->handles = 5;
    uv_prepare_start(&net->prepare, net_on_prepare);
    uv_timer_start(&net->sweep, net_on_sweep, period, period);
}

void net_close(struct net *net, uint64_t graceful_close_ms, void (*closed)(void *ctx), void *ctx)
{
    uv_mutex_lock(net->config.mutex);
    must(!net->closed);
    net->graceful_close_ms = graceful_close_ms;
    net->closed = closed;
    net->config.counters->is_closing = true;
    net->closed_ctx = ctx;
    uv_async_send(&net->wakeup);
    uv_mutex_unlock(net->config.mutex);
}

const char *net_peer_name(const struct peer *peer)
{
    return list_entry(peer, struct connection, peer)->name;
}

const struct principal *net_peer_principal(const struct peer *peer)
{
    return &list_entry(peer, struct connection, peer)->principal;
}
