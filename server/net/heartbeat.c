/* Shows waiting clients that their connection works.
 *
 * A tunnel or a load balancer can forget a connection: it accepts bytes and delivers none. A client
 * cannot tell this from a server that waits for other workers. So while a request has no answer,
 * the server sends a Heartbeat now and then. A client that receives nothing for longer connects
 * again.
 *
 * An elastic worker also gets heartbeats while it computes. A proxy would otherwise close its idle
 * connection, and the server would take the worker for lost. Other clients just connect again.
 *
 * While the state directory is full, heartbeats say so, because replies may have to wait for it.
 * While a job waits for a snapshot or an export that advances, each sweep tells its clients. */
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>

#include "core/limits.h"
#include "net/connection.h"

enum {
    HEARTBEAT_MS_MAX = 3000,
    ADVANCED_MS = 1000,  /* progress is news for so long, which covers several sweeps */
    KERNEL_TICK_MS = 10, /* the coarsest clock by which TCP tells the age of an acknowledgement */
    LOSS_TIMEOUTS = 4,   /* TCP notices a loss within so many retransmission timeouts */
    HEARTBEATS_PER_IDLE = 2 /* two sweeps of net.c for each heartbeat */
};

uint32_t heartbeat_ms(const struct connection *c)
{
    uint64_t ms = c->net->config.idle_ms / HEARTBEATS_PER_IDLE;
    return ms < HEARTBEAT_MS_MAX ? (uint32_t)ms : HEARTBEAT_MS_MAX;
}

/* Is there a request without an answer, a part of a request, or an elastic worker? */
static bool needs_heartbeats(struct connection *c)
{
    if (c->reads_header || c->intake != INTAKE_NONE || c->body_left > 0 || c->input.n > 0 ||
        frame_reader_in_frame(&c->reader))
        return true;
    uv_mutex_lock(c->net->config.mutex);
    const bool waits = c->peer.n_pulls > 0 || !list_empty(&c->held);
    const bool is_worker =
        c->peer.worker.elastic != NULL || c->peer.worker.presence.elastic != NULL;
    uv_mutex_unlock(c->net->config.mutex);
    return waits || is_worker || sender_held(&c->sender);
}

static bool has_advanced(struct connection *c, uint64_t now_ms)
{
    uv_mutex_lock(c->net->config.mutex);
    const uint64_t advanced_ms = peer_advanced_ms(&c->peer);
    uv_mutex_unlock(c->net->config.mutex);
    return advanced_ms > 0 && advanced_ms + ADVANCED_MS > now_ms;
}

/* The heartbeat is sent first, because the other responses may wait for a disk. */
static void heartbeat_send(struct connection *c, uint64_t now_ms, bool is_advancing)
{
    const _Atomic uint64_t *full_until_ms = c->net->config.store_full_until_ms;
    const bool is_full = full_until_ms && now_ms < atomic_load(full_until_ms);
    struct send_queue queue;
    struct encoded parts;
    struct error stall_reason;
    send_queue_init(&queue, c->net->config.headers);
    encode_heartbeat(&parts, is_full ? RECORD_STORE_IS_FULL : NULL, is_advancing);
    if (send_queue_add(&queue, &parts.response, NULL, 0, NO_DESCRIPTOR, &stall_reason) != CODE_OK)
        return;
    send_queue_move(&queue, &c->sender.queue);
    send_queue_move(&c->sender.queue, &queue);
    connection_set_dirty(c);
}

void heartbeat_send_progress(struct connection *c)
{
    heartbeat_send(c, UINT64_MAX, true);
}

void heartbeat_sweep(struct connection *c, uint64_t now_ms)
{
    const bool free = sender_idle(&c->sender) || sender_held(&c->sender);
    if (c->takes_heartbeats && free && c->state == CONNECTION_OPEN && has_advanced(c, now_ms)) {
        heartbeat_send(c, now_ms, true);
        return;
    }
    bool moves = c->sender.sent != c->silence.bytes;
    if (!c->takes_heartbeats || (!moves && now_ms - c->silence.since_ms < heartbeat_ms(c) / 2))
        return;
    c->silence = (struct pace){now_ms, c->sender.sent};
    if (!moves && free && c->state == CONNECTION_OPEN && needs_heartbeats(c))
        heartbeat_send(c, now_ms, false);
}

/* -- Does a client still answer? -- */

/* An idle client reads nothing, so only its kernel can answer. */
static bool has_answered_within(const struct connection *c, uint64_t ms)
{
    struct pollfd socket = {.fd = c->socket.stream.fd, .events = POLLRDHUP};
    struct tcp_info info;
    socklen_t size = sizeof info;
    if (poll(&socket, 1, 0) != 0)
        return false;
    if (c->sharing) /* a Unix socket ends with its process */
        return true;
    if (getsockopt(socket.fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0)
        return false;
    if (info.tcpi_last_ack_recv > 0)
        return info.tcpi_last_ack_recv <= ms + KERNEL_TICK_MS;
    /* gVisor always reports an age of 0, but it does report that the heartbeat was lost. */
    return info.tcpi_ca_state != TCP_CA_Loss && ms >= LOSS_TIMEOUTS * (info.tcpi_rto / 1000);
}

/* The answer counts only at the next sweep. By then, a proxy that has acknowledged the heartbeat for
 * a client which is gone has usually closed the connection. */
void heartbeat_probe(struct connection *c, uint64_t now_ms)
{
    if (c->state != CONNECTION_OPEN || !c->known)
        return;
    if (c->probed_ms == 0 && atomic_exchange(&c->is_doubted, false)) {
        c->probed_ms = now_ms;
        if (c->takes_heartbeats && (sender_idle(&c->sender) || sender_held(&c->sender)))
            heartbeat_send(c, now_ms, false);
    } else if (c->probed_ms > 0 && has_answered_within(c, now_ms - c->probed_ms)) {
        c->probed_ms = 0;
        connection_submit(c, &(struct event){.kind = EVENT_PEER_ANSWERS, .peer = &c->peer});
    } else if (c->probed_ms > 0 && now_ms - c->probed_ms >= DISPUTE_MS) {
        c->probed_ms = 0;
    }
}
