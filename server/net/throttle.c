/* Limits for what the clients of one token (an owner, crowd.h) cost in the kernel.
 *
 * Socket buffers grow with the speed of a link, so they have no fixed size.
 * 1. Once a second, the server measures the buffers of each connection.
 * 2. A connection is stalled if it has moved fewer bytes in this second than its buffers hold.
 * 3. While stalled connections together hold more than their limit, those of the owner that holds
 *    most are reset. Their clients connect again and continue.
 *
 * The body of a refused push costs as much CPU time as that of an accepted push.
 * 4. A body that was refused for lack of room is charged to its owner, as time.
 * 5. While the owner has no time left, its next such body is not read. So a client that retries
 *    without a pause blocks in its socket. It has the refusal already, and gets heartbeats.
 *
 * What can go wrong:
 *   1  the kernel gives no numbers: the connection counts as empty
 *   1  a connection was closed without a reset: the kernel keeps its unsent bytes in no account */
#include <inttypes.h>

#include "core/limits.h"
#include "net/connection.h"
#include "net/handshake.h"

enum {
    SECOND_MS = 1000,
    BUFFER_FREE_BYTES = 16 << 10 /* a connection that holds less is never stalled */
};

/* -- Steps 1 to 3 -- */

/* The differences can be negative: unsigned numbers wrap. */
static void set_buffer_bytes(struct connection *c, uint64_t bytes, uint64_t stalled_bytes)
{
    counter_add(&c->net->config.counters->socket_bytes, bytes - c->socket_bytes);
    if (stalled_bytes != c->stalled_bytes)
        crowd_add_stalled(&c->net->config.handshakes->known, c->place.owner,
                          stalled_bytes - c->stalled_bytes);
    c->socket_bytes = bytes;
    c->stalled_bytes = stalled_bytes;
}

void throttle_forget(struct connection *c)
{
    set_buffer_bytes(c, 0, 0);
}

static void measure_buffers(struct connection *c, uint64_t now_ms)
{
    const uint64_t moved = c->socket.stream.received + c->sender.sent;
    const uint64_t bytes = socket_buffer_bytes(&c->socket);
    const bool has_token = !c->visitor.trusted && !c->must_authenticate;
    const bool is_stalled = bytes > BUFFER_FREE_BYTES && moved - c->measured.bytes < bytes;
    set_buffer_bytes(c, bytes, has_token && is_stalled ? bytes : 0);
    c->measured = (struct pace){now_ms, moved};
}

static void limit_buffers(struct connection *c)
{
    const struct net_config *config = &c->net->config;
    const struct crowd *known = &config->handshakes->known;
    struct error error;
    if (c->stalled_bytes == 0 || known->stalled_bytes <= config->stalled_bytes_max ||
        !crowd_stalls_most(known, c->place.owner))
        return;
    error_set(&error, CODE_RESOURCE_EXHAUSTED,
              "stalled connections hold more than %" PRIu64 " bytes in socket buffers, and those "
              "with this token hold most (--memory)",
              config->stalled_bytes_max);
    counter_add(&config->counters->connections_timed_out, 1);
    net_warn(c->net, "connection timed out", c->name, &error);
    socket_reset_at_close(&c->socket);
    throttle_forget(c);
    c->must_close = true;
}

/* -- Steps 4 and 5 -- */

/* A body is charged before it is read, and for one second at most. So a large model does not delay
 * the error of a client, which sends the whole body first. An owner can save up one second. */
bool throttle_may_drop(struct connection *c)
{
    if (!c->lacked_room || c->peer.scope.n == 0)
        return true;
    const uint64_t now_ms = uv_now(c->net->loop);
    const uint64_t cost_ms = c->body_left / (REFUSED_BYTES_PER_S / SECOND_MS);
    uint_fast64_t from_ms = c->place.owner->drops_from_ms, next_ms;
    do {
        if (cost_ms > 0 && from_ms > now_ms)
            return false;
        next_ms = from_ms + SECOND_MS < now_ms ? now_ms - SECOND_MS : from_ms;
        next_ms += cost_ms < SECOND_MS ? cost_ms : SECOND_MS;
    } while (!atomic_compare_exchange_weak(&c->place.owner->drops_from_ms, &from_ms, next_ms));
    c->lacked_room = false;
    return true;
}

void throttle_sweep(struct connection *c, uint64_t now_ms)
{
    if (c->lacked_room && c->body_left > 0 && throttle_may_drop(c))
        connection_set_dirty(c);
    if (c->must_close || now_ms - c->measured.since_ms < SECOND_MS)
        return;
    measure_buffers(c, now_ms);
    limit_buffers(c);
}
