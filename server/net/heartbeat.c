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
 * While the state directory is full, heartbeats say so, because replies may have to wait for it. */
#include "net/connection.h"

enum {
    HEARTBEAT_MS_MAX = 3000,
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

/* The heartbeat is sent first, because the other responses may wait for a disk. */
static void heartbeat_send(struct connection *c, uint64_t now_ms)
{
    const _Atomic uint64_t *full_until_ms = c->net->config.store_full_until_ms;
    const bool is_full = full_until_ms && now_ms < atomic_load(full_until_ms);
    struct send_queue queue;
    struct encoded parts;
    struct error stall_reason;
    send_queue_init(&queue, c->net->config.headers);
    encode_heartbeat(&parts, is_full ? RECORD_STORE_IS_FULL : NULL);
    if (send_queue_add(&queue, &parts.response, NULL, 0, NO_DESCRIPTOR, &stall_reason) != CODE_OK)
        return;
    send_queue_move(&queue, &c->sender.queue);
    send_queue_move(&c->sender.queue, &queue);
    connection_set_dirty(c);
}

void heartbeat_sweep(struct connection *c, uint64_t now_ms)
{
    bool moves = c->sender.sent != c->silence.bytes;
    if (!c->takes_heartbeats || (!moves && now_ms - c->silence.since_ms < heartbeat_ms(c) / 2))
        return;
    c->silence = (struct pace){now_ms, c->sender.sent};
    bool free = sender_idle(&c->sender) || sender_held(&c->sender);
    if (!moves && free && c->state == CONNECTION_OPEN && needs_heartbeats(c))
        heartbeat_send(c, now_ms);
}
