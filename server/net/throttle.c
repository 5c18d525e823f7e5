/* Limits for what the clients of one token (an owner, crowd.h) cost outside of all budgets.
 *
 * Socket buffers grow with the speed of a link, so they have no fixed size.
 * 1. Once a second, the server measures the buffers of each connection.
 * 2. A connection is stalled if it has moved fewer bytes in this second than its buffers hold.
 * 3. While stalled connections together hold more than their limit, those of the owner that holds
 *    most are reset. Their clients connect again and continue.
 * A closed socket cannot be measured. So a connection stays open while the kernel has much to send,
 * and is reset if it cannot stay open. A client can fill large receive buffers faster than step 1
 * measures them. So a buffer may grow only to its part of the limit, among those of its owner.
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
 * A request about 65,536 nodes keeps the core's mutex for milliseconds, and so stops all loops.
 * 8. While other owners are connected, long steps may take a quarter of the time. The requests of
 *    their owner wait in all loops, as in step 7. They also wait while a loop works on a request of
 *    the owner that can take milliseconds. Else each loop could add such a step to one delay.
 *
 * What can go wrong:
 *   1  the kernel gives no numbers: the connection counts as empty
 *   8  a step also does work for other jobs, or the system stops the thread: a step counts for no
 *      more time than the sizes of its request and of its part can explain */
#include <inttypes.h>
#include <sys/param.h>

#include "core/limits.h"
#include "net/connection.h"
#include "net/handshake.h"
#include "tls/channel.h"

enum {
    SECOND_MS = 1000,
    MILLISECOND_NS = 1000000,
    LONG_STEP_NS = MILLISECOND_NS / 4,
    STEP_FACTOR = 4,              /* a long step and its rest take so many times as long */
    EARLY_MS = 2,                 /* requests may begin this long before a rest ends */
    BUFFER_FREE_BYTES = 16 << 10, /* a connection that holds less is never stalled */
    RECEIVE_BYTES_MIN = 64 << 10, /* of a receive buffer; it is checked after so many bytes */
    DESCRIPTORS_MAX = 512,        /* so many unsent descriptors fill the account of step 4 */
    KEPT_FREE_BYTES = 8 << 10     /* less memory of the process is part of CONNECTION_OWN_BYTES */
};

/* A worker's or admin's token for all jobs has no limits, like a client that needs no token. */
static bool has_limits(const struct connection *c)
{
    return c->peer.scope.n > 0 || c->peer.reads_only;
}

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

static void limit_receive_buffer(struct connection *c)
{
    c->checked_buffer = c->socket.stream.received;
    if (!has_limits(c))
        return;
    const uint64_t n = c->place.owner->n, fixed = c->fixed_buffer;
    const uint64_t part = MAX(c->net->config.held_bytes_max / MAX(n, 1), RECEIVE_BYTES_MIN);
    if (fixed == 0 ? socket_measure(&c->socket).unread_max > part
                   : part < fixed / 4 * 3 || part > 2 * fixed)
        socket_fix_receive_buffer(&c->socket, c->fixed_buffer = part);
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
    if (c->socket.stream.received - c->checked_buffer >= RECEIVE_BYTES_MIN)
        limit_receive_buffer(c);
}

/* -- Steps 5 and 6 -- */

/* A body is charged before it is read, and for one second at most. So a large model does not delay
 * the error of a client, which sends the whole body first. An owner can save up one second. */
bool throttle_may_drop(struct connection *c)
{
    if (!c->is_throttled || !has_limits(c))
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

/* -- Steps 7 and 8 -- */

void net_charge(struct peer *peer, uint64_t began_ns)
{
    const struct connection *c = list_entry(peer, struct connection, peer);
    const uint64_t most_ns = connection_step_ns(c);
    if (most_ns < LONG_STEP_NS || !has_limits(c) ||
        c->place.owner->n == c->net->config.handshakes->known.n)
        return;
    const uint64_t took_ns = uv_hrtime() - began_ns, from_ns = c->place.owner->steps_from_ns;
    if (took_ns >= LONG_STEP_NS)
        c->place.owner->steps_from_ns = (from_ns > began_ns ? from_ns : began_ns) +
                                        STEP_FACTOR * (took_ns < most_ns ? took_ns : most_ns);
}

static bool may_record(const struct connection *c)
{
    const struct record_progress *progress = c->net->config.progress;
    return !progress || c->peer.scope.n == 0 ||
           record_may_add(progress, record_owner(progress, &c->peer.scope));
}

bool throttle_may_step(struct connection *c)
{
    const uint64_t due_ns = (uv_now(c->net->loop) + EARLY_MS) * MILLISECOND_NS;
    const struct crowd_owner *owner = c->place.owner;
    if (!has_limits(c) ||
        (owner->wide_requests == 0 && owner->steps_from_ns <= due_ns && may_record(c)))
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
    limit_receive_buffer(c);
    measure_buffers(c, now_ms);
    limit_held(c, HOLDING_KERNEL);
}
