/* Limits for what the clients of one token (an owner, crowd.h) cost outside of all budgets.
 *
 * Socket buffers grow with the speed of a link, so they have no fixed size.
 * 1. Once a second, the server measures the buffers of each connection.
 * 2. A connection is stalled if it has moved fewer bytes in this second than its buffers hold.
 * 3. While stalled connections together hold more than their limit, those of the owner that holds
 *    most are reset. Their clients connect again and continue.
 * A closed socket cannot be measured. So a connection stays open while the kernel has much to send,
 * and is reset if it cannot stay open.
 *
 * A connection also keeps memory of the process: input that waits, TLS buffers, short lists and
 * unsent responses with their descriptors. A client can fill all its connections within a second.
 * 4. This memory is counted after each turn, in a second account. Step 3 applies to it, too.
 *
 * The body of a refused push costs as much CPU time as that of an accepted push.
 * 5. A body is charged to its owner, as time, if it was refused for lack of room, for lack of
 *    rights, or because its header is invalid. Other refusals are normal for late workers. They
 *    are charged only after FREE_REFUSALS of them without a successful request.
 * 6. While the owner has no time left, its next such body is not read. So a client that retries
 *    without a pause blocks in its socket. It has the refusal already, and gets heartbeats.
 *
 * With a store on a disk, all replies wait for whole batches of records.
 * 7. While a token has no room in the next batch, its requests wait. Its connections try again
 *    each millisecond, one after the other.
 *
 * What can go wrong:
 *   1  the kernel gives no numbers: the connection counts as empty */
#include <inttypes.h>

#include "core/limits.h"
#include "net/connection.h"
#include "net/handshake.h"
#include "tls/channel.h"

enum {
    SECOND_MS = 1000,
    BUFFER_FREE_BYTES = 16 << 10, /* a connection that holds less is never stalled */
    DESCRIPTORS_MAX = 512,        /* so many unsent descriptors fill the account of step 4 */
    KEPT_FREE_BYTES = 8 << 10     /* less memory of the process is part of CONNECTION_OWN_BYTES */
};

/* -- Steps 1 to 4 -- */

/* is_limited: the bytes count for the owner. Differences can be negative: unsigned numbers wrap. */
static void set_held(struct connection *c, enum holding kind, uint64_t bytes, bool is_limited)
{
    const bool has_token = connection_has_token(c);
    const struct held_bytes was = c->holds[kind], is = {bytes, has_token && is_limited ? bytes : 0};
    if (is.all != was.all)
        counter_add(&c->net->config.counters->held_bytes[kind], is.all - was.all);
    if (is.limited != was.limited)
        crowd_add_held(&c->net->config.handshakes->known, c->place.owner, kind,
                       is.limited - was.limited);
    c->holds[kind] = is;
}

void throttle_forget(struct connection *c)
{
    set_held(c, HOLDING_KERNEL, 0, false);
    set_held(c, HOLDING_PROCESS, 0, false);
}

bool throttle_kernel_sends(const struct connection *c)
{
    return socket_measure(&c->socket).unsent_bytes > BUFFER_FREE_BYTES;
}

static void measure_buffers(struct connection *c, uint64_t now_ms)
{
    const uint64_t moved = c->socket.stream.received + c->sender.sent;
    const struct socket_buffers buffers = socket_measure(&c->socket);
    const uint64_t bytes = buffers.unread_bytes + buffers.unsent_bytes;
    const bool is_stalled = bytes > BUFFER_FREE_BYTES && moved - c->measured.bytes < bytes;
    set_held(c, HOLDING_KERNEL, bytes, is_stalled);
    c->measured = (struct pace){now_ms, moved};
}

static void limit_held(struct connection *c, enum holding kind)
{
    const struct net_config *config = &c->net->config;
    struct error error;
    if (c->holds[kind].limited == 0 || c->must_close ||
        config->handshakes->known.held_bytes[kind] <= config->held_bytes_max ||
        !crowd_holds_most(&config->handshakes->known, c->place.owner, kind))
        return;
    error_set(&error, CODE_RESOURCE_EXHAUSTED,
              "connections hold more than %" PRIu64 " bytes in %s, and those with this token hold "
              "most (--memory)",
              config->held_bytes_max,
              kind == HOLDING_KERNEL ? "stalled socket buffers" : "buffers of the server");
    counter_add(&config->counters->connections_timed_out, 1);
    net_warn(c->net, "connection timed out", c->name, &error);
    tcp_reset_at_close(c->socket.stream.fd);
    throttle_forget(c);
    c->must_close = true;
}

void throttle_count_kept(struct connection *c)
{
    const size_t header = c->header_bytes > 0 ? 0 : c->reader.partial_capacity;
    const uint64_t fds = c->sender.queue.fds * (c->net->config.held_bytes_max / DESCRIPTORS_MAX);
    const uint64_t bytes = (c->input.held ? c->input.held_bytes : 0) + header + c->core_bytes +
                           c->sender.queue.unbudgeted_bytes + tls_buffer_bytes(&c->socket.stream);
    set_held(c, HOLDING_PROCESS, bytes + fds, bytes + fds > KEPT_FREE_BYTES && !c->must_close);
    limit_held(c, HOLDING_PROCESS);
}

/* -- Steps 5 and 6 -- */

/* A body is charged before it is read, and for one second at most. So a large model does not delay
 * the error of a client, which sends the whole body first. An owner can save up one second. */
bool throttle_may_drop(struct connection *c)
{
    if (!c->is_throttled || (c->peer.scope.n == 0 && !c->peer.reads_only))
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
    c->is_throttled = false;
    return true;
}

/* -- Step 7 -- */

bool throttle_may_record(struct connection *c)
{
    const struct record_progress *progress = c->net->config.progress;
    if (!progress || c->peer.scope.n == 0 ||
        record_may_add(progress, record_owner(progress, &c->peer.scope)))
        return true;
    connection_try_soon(c);
    return false;
}

/* -- The sweep -- */

void throttle_sweep(struct connection *c, uint64_t now_ms)
{
    if (c->is_throttled && c->body_left > 0 && throttle_may_drop(c))
        connection_set_dirty(c);
    limit_held(c, HOLDING_PROCESS);
    if (c->must_close || now_ms - c->measured.since_ms < SECOND_MS)
        return;
    measure_buffers(c, now_ms);
    limit_held(c, HOLDING_KERNEL);
}
