#include "link/keep_alive.h"

#include <stdlib.h>

#include "link/clock.h"
#include "link/request_queue.h"

enum {
    INTERVAL_MS = 150
};

static const struct request_kind keep_alive_kind = {
    .what = "keep alive",
    .result = GRADFOLD__V1__RESPONSE__RESULT_KEEP_ALIVE,
    .of_connection = true,
};

uint64_t keep_alive_due_ms(const struct link *link)
{
    if (link->alive_until_ms == 0 || link->state != LINK_READY || link->keep_alive != NULL)
        return NEVER;
    if (!link->has_carried_tensors)
        return NEVER;
    /* A push without an answer is judged by the bytes that the kernel has not sent yet. A KeepAlive
     * would change that number, and a server with a hanging disk would seem to make progress. */
    if (!list_empty(&link->queue) || !list_empty(&link->open_others))
        return NEVER;
    return link->sent_ms + INTERVAL_MS;
}

static void keep_alive_ended(struct request *request)
{
    if (request->link->keep_alive == request)
        request->link->keep_alive = NULL;
    request_free(request);
}

static void keep_alive_send(struct link *link)
{
    Gradfold__V1__KeepAlive message = GRADFOLD__V1__KEEP_ALIVE__INIT;
    struct request *request = calloc(1, sizeof *request);
    if (request == NULL)
        return;
    request->kind = &keep_alive_kind;
    request->ended = keep_alive_ended;
    request_begin(link, request, GF_NO_TIMEOUT);
    if (request_pack(request, REQUEST(keep_alive, KEEP_ALIVE, &message), NULL) != GF_OK) {
        request_free(request);
        return;
    }
    link->keep_alive = request;
    request_submit(request);
}

void keep_alive_tick(struct link *link, uint64_t now_ms)
{
    if (now_ms >= link->alive_until_ms)
        link->alive_until_ms = 0;
    if (now_ms < keep_alive_due_ms(link))
        return;
    link->sent_ms = now_ms; /* without memory, the next attempt comes after the usual interval */
    keep_alive_send(link);
}

void keep_alive_flush(struct link *link)
{
    if (link->held_order > link->flushed_order && link->state == LINK_READY)
        keep_alive_send(link);
    link->flushed_order = link->last_order;
}
