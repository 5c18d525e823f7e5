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
 * A client can fill large buffers faster than step 1 measures them. So each direction also has an
 * account for each owner: the sizes of its receive buffers, and the contents of its send buffers.
 * A buffer may grow to its equal part of the limit. A buffer in use may grow further, until the
 * account has half the limit. A full buffer cannot shrink when more connections come. So from 1.5
 * times the limit, the other buffers get only BUFFER_BYTES_MIN, which is in no account.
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
 *   1  the kernel enlarges a receive buffer between two checks: the next sweep finds it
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
    BUFFER_BYTES_MIN = 64 << 10,  /* a buffer is checked after so many bytes */
    WRITE_COST = 1 << 10,         /* the kernel's memory for a packet, beyond its bytes */
    SETTABLE_BYTES = 416 << 10,   /* most machines allow no larger fixed send buffer */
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

static struct socket_buffers count_buffers(struct connection *c, struct socket_buffers b)
{
    const uint64_t bytes[] = {
        [RECEIVING] = MAX(b.unread_max, b.unread_bytes), [SENDING] = b.unsent_bytes};
    for (enum direction way = 0; way < DIRECTIONS; way++) {
        const uint64_t counted = bytes[way] - MIN(bytes[way], BUFFER_BYTES_MIN);
        if (counted != c->buffers[way].counted)
            c->place.owner->buffer_bytes[way] += counted - c->buffers[way].counted;
        c->buffers[way].counted = counted;
    }
    return b;
}

void throttle_forget(struct connection *c)
{
    set_held(c, HOLDING_KERNEL, 0, false);
    set_held(c, HOLDING_PROCESS, 0, false);
    if (c->state == CONNECTION_CLOSED)
        count_buffers(c, (struct socket_buffers){0});
}

bool throttle_kernel_sends(const struct connection *c)
{
    return socket_measure(&c->socket).unsent_bytes > BUFFER_FREE_BYTES;
}

/* wanted: the most that the buffer takes of the room that the others leave. */
static uint64_t buffer_room(const struct connection *c, enum direction way, int64_t wanted)
{
    const int64_t limit = (int64_t)c->net->config.held_bytes_max, n = c->place.owner->n;
    const int64_t others = (int64_t)(c->place.owner->buffer_bytes[way] - c->buffers[way].counted);
    const int64_t spare = limit / 2 - others, part = MIN(limit / MAX(n, 1), limit + spare);
    return (uint64_t)MAX(MAX(part, MIN(spare, wanted)), BUFFER_BYTES_MIN);
}

/* Until a client is admitted, its owner can change. */
static bool has_buffer_limits(const struct connection *c)
{
    return has_limits(c) && !c->must_authenticate;
}

/* A pause alone shrinks no buffer. The client may still send as much as TCP has offered, and the
 * kernel would drop these packets. */
static void limit_receive_buffer(struct connection *c, bool is_in_use)
{
    struct buffer_limit *b = &c->buffers[RECEIVING];
    b->check_at = c->socket.stream.received + BUFFER_BYTES_MIN;
    const uint64_t size = count_buffers(c, socket_measure(&c->socket)).unread_max;
    const int64_t wanted = is_in_use ? INT64_MAX : (int64_t)MAX(b->fixed, size);
    const uint64_t room = buffer_room(c, RECEIVING, wanted);
    if (b->fixed == 0 ? size <= room : room >= b->fixed / 4 * 3 && room <= 2 * b->fixed)
        return;
    socket_fix_receive_buffer(&c->socket, b->fixed = room);
    count_buffers(c, socket_measure(&c->socket));
}

static void count_sent(struct connection *c, bool is_due)
{
    const uint64_t written = c->sender.sent + c->flushes * WRITE_COST - c->socket.stream.unsent;
    if (!is_due && written < c->buffers[SENDING].check_at)
        return;
    c->buffers[SENDING].check_at = written + BUFFER_BYTES_MIN;
    count_buffers(c, socket_measure(&c->socket));
}

void throttle_limit_send_buffer(struct connection *c)
{
    struct buffer_limit *b = &c->buffers[SENDING];
    if (!has_buffer_limits(c) || c->sender.blocked)
        return;
    const uint64_t room = buffer_room(c, SENDING, INT64_MAX);
    count_sent(c, b->counted >= room);
    c->flushes++;
    const uint64_t fixed = room <= SETTABLE_BYTES || b->counted >= room ? room : 0;
    if (fixed != b->fixed)
        socket_set_send_buffer(&c->socket, fixed > 0 ? fixed : SETTABLE_BYTES, fixed > 0);
    b->fixed = fixed;
    c->sender.write_bytes = MIN(fixed, SETTABLE_BYTES) / 2; /* else TLS must keep the rest */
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
    if (!has_buffer_limits(c))
        return;
    count_sent(c, false);
    if (c->socket.stream.received >= c->buffers[RECEIVING].check_at)
        limit_receive_buffer(c, true);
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
    if (c->buffers[SENDING].counted > 0)
        count_sent(c, true);
    if (c->must_close || now_ms - c->measured.since_ms < SECOND_MS)
        return;
    if (has_buffer_limits(c))
        limit_receive_buffer(c, false);
    measure_buffers(c, now_ms);
    limit_held(c, HOLDING_KERNEL);
}
