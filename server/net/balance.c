/* Spreads busy connections over the event loops, because one loop can encrypt, copy and check
 * only a limited number of bytes per second. A connection moves only once it is busy, because a
 * new connection does not show whether it will carry gradients.
 *
 * 1. A connection is *busy* as long as it carries MARK_BYTES within BUSY_MS. Bytes in shared
 *    memory count, but those of small requests do not.
 * 2. After each MARK_BYTES, the connection moves if another loop has at least two fewer busy
 *    connections.
 * 3. The old loop stops polling. When libuv has closed its handle, the new loop takes the
 *    connection as if it had accepted it, together with its buffers, its views and any partly
 *    transferred frame.
 *
 * What can go wrong:
 *   2  the thread pool reads a header or copies a push for the connection: a later turn moves it
 *   3  the loops have changed meanwhile, or the server stops: the connection stays */
#include <limits.h>

#include "net/connection.h"

enum {
    MARK_BYTES = 1 << 20,
    MARK_REQUESTS_MAX = 32, /* more requests in MARK_BYTES are faster on one loop */
    BUSY_MS = 60 * 1000     /* longer than the pause between two steps of a training */
};

static void set_busy(struct connection *c, bool is_busy)
{
    atomic_uint *count = &c->net->config.counters->connections_busy;
    if (is_busy && !c->is_busy)
        atomic_fetch_add(count, 1);
    else if (!is_busy && c->is_busy)
        atomic_fetch_sub(count, 1);
    c->is_busy = is_busy;
}

/* Returns the index of the loop to which a busy connection should move, or UINT_MAX. */
static unsigned better_loop(const struct net *net)
{
    const struct net_config *config = &net->config;
    unsigned best = UINT_MAX, fewest = atomic_load(&config->counters->connections_busy) - 1;
    for (unsigned n = 0; n < config->n_nets; n++) {
        const unsigned i = (config->preferred_net + n) % config->n_nets;
        const unsigned has = atomic_load(&config->all_counters[i]->connections_busy);
        if (has < fewest && !net_is_held_up(net, i)) {
            fewest = has;
            best = i;
        }
    }
    return best;
}

bool balance_wants_move(struct connection *c)
{
    const uint64_t bytes = c->socket.stream.received + c->sender.sent + c->shared_bytes;
    if (bytes < c->marked_bytes + MARK_BYTES || c->state != CONNECTION_OPEN ||
        c->must_authenticate || c->must_close || c->reads_header)
        return false;
    c->marked_bytes = bytes;
    const bool has_small_requests = c->unmarked_requests > MARK_REQUESTS_MAX;
    c->unmarked_requests = 0;
    if (has_small_requests)
        return false;
    c->marked_ms = uv_now(c->net->loop);
    set_busy(c, true);
    return c->net->close_by_ms == 0 && better_loop(c->net) != UINT_MAX;
}

bool balance_move(struct connection *c)
{
    struct net *from = c->net;
    uv_mutex_t *mutex = from->config.mutex;
    uv_mutex_lock(mutex);
    const unsigned better = better_loop(from);
    const bool moves = better != UINT_MAX && !from->config.all_counters[better]->is_closing;
    if (moves) {
        struct net *to = from->config.nets[better];
        net_collect(from); /* so that later replies stay behind earlier ones */
        list_remove(&c->dirty);
        list_remove(&c->link);
        set_busy(c, false);
        atomic_fetch_add(&to->config.counters->connections_open, 1);
        atomic_fetch_sub(&from->config.counters->connections_open, 1);
        c->net = to;
        set_busy(c, true);
        sections_move(&c->socket.stream, &to->compressor);
        list_append(&to->accepted, &c->link);
        uv_async_send(&to->wakeup);
    }
    uv_mutex_unlock(mutex);
    return moves;
}

void balance_sweep(struct connection *c, uint64_t now_ms)
{
    if (c->state == CONNECTION_CLOSED || (now_ms > c->marked_ms + BUSY_MS && !c->is_moving))
        set_busy(c, false);
}
