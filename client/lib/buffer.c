#include "lib/buffer.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "base/mapping.h"
#include "lib/op.h"
#include "link/clock.h"
#include "link/no_inherit.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    REFUSAL_MS = 60 * 1000 /* the buffers of dead workers count until their step has ended */
};

struct gf_buffer {
    gf_client *client; /* NULL after gf_close() */
    struct list entry; /* entry in client.buffers */
    struct link *link; /* to the server that is asked for the memory */
    uint64_t id;
    uint8_t *data;
    uint64_t bytes;
    bool shared;              /* the server has made the memory; else it is ordinary memory */
    uint64_t epoch;           /* the connection that asked the server for the memory; 0: none */
    gf_op *order;             /* AddBuffer, until buffer_take_answer(); NULL: none */
    struct request drop;      /* DropBuffer; made in advance, so that no memory is needed later */
    struct no_inherit region; /* the mapping of the buffer's memory, if it is shared */
};

/* -- AddBuffer, DropBuffer --------------------------------------------------------------------- */

struct buffer_add {
    struct request request;
    gf_buffer *buffer;
};

static gf_code buffer_prepare(struct link *link, struct request *request, gf_error *error)
{
    (void)request;
    return link->shared ? GF_OK : report(error, GF_UNAVAILABLE, "the connection shares no memory");
}

/* Maps the memory that the server has made. */
static gf_code buffer_accept(struct link *link, struct request *request,
                             const Gradfold__V1__Response *response, gf_error *error)
{
    gf_buffer *buffer = ((struct buffer_add *)request)->buffer;
    struct error reason;
    int fd = descriptors_take(&link->stream.descriptors, link->frame_at);
    (void)response;
    link->cannot_map |= fd < 0;
    if (fd < 0)
        return report(error, GF_CLIENT_PROTOCOL, "the server sent a buffer without its descriptor");
    enum code code = mapping_check(fd, buffer->bytes, &reason);
    void *data = MAP_FAILED;
    if (code == CODE_OK)
        data = mmap(NULL, buffer->bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    link->cannot_map |= data == MAP_FAILED;
    if (data == MAP_FAILED)
        return report(error, GF_CLIENT_PROTOCOL, "cannot map a buffer of the server: %s",
                      code != CODE_OK ? reason.message : strerror(errno));
    buffer->data = data;
    buffer->shared = true;
    no_inherit_add(&buffer->region, data, buffer->bytes);
    return GF_OK;
}

static const struct request_kind add_buffer_kind = {
    .what = "add buffer",
    .result = GRADFOLD__V1__RESPONSE__RESULT_ADD_BUFFER,
    .of_connection = true,
    .prepare = buffer_prepare,
    .accept = buffer_accept,
};

static const struct request_kind drop_buffer_kind = {
    .what = "drop buffer",
    .result = GRADFOLD__V1__RESPONSE__RESULT_DROP_BUFFER,
    .of_connection = true,
};

static void buffer_destroy(gf_buffer *buffer)
{
    request_release(&buffer->drop);
    free(buffer);
}

static void buffer_dropped(struct request *request)
{
    buffer_destroy(request->owner);
}

static gf_code buffer_make_drop(gf_buffer *buffer, gf_error *error)
{
    Gradfold__V1__DropBuffer drop = GRADFOLD__V1__DROP_BUFFER__INIT;
    SET(&drop, buffer, buffer->id);
    buffer->drop.kind = &drop_buffer_kind;
    buffer->drop.ended = buffer_dropped;
    buffer->drop.owner = buffer;
    request_begin(buffer->link, &buffer->drop, GF_NO_TIMEOUT);
    return request_pack(&buffer->drop, REQUEST(drop_buffer, DROP_BUFFER, &drop), error);
}

/* -- Memory ------------------------------------------------------------------------------------ */

bool link_shares_memory(const struct link *link)
{
    return link->state == LINK_READY && link->shared;
}

/* True if the link can share memory now. Records the connection that is asked for it. */
static bool buffer_can_ask(gf_client *client, gf_buffer *buffer)
{
    pthread_mutex_lock(&client->lock);
    bool shares = link_shares_memory(buffer->link);
    if (shares)
        buffer->epoch = buffer->link->epoch;
    pthread_mutex_unlock(&client->lock);
    return shares;
}

/* Asks the server for the memory, and does not wait. If that fails, buffer->data stays NULL. */
static void buffer_ask(gf_client *client, gf_buffer *buffer, uint32_t timeout_ms)
{
    Gradfold__V1__AddBuffer add = GRADFOLD__V1__ADD_BUFFER__INIT;
    struct buffer_add *made = buffer_can_ask(client, buffer) ? calloc(1, sizeof *made) : NULL;
    if (made == NULL)
        return;
    SET(&add, buffer, buffer->id);
    SET(&add, bytes, buffer->bytes);
    made->request.kind = &add_buffer_kind;
    made->buffer = buffer;
    request_begin(buffer->link, &made->request, timeout_ms);
    if (request_pack(&made->request, REQUEST(add_buffer, ADD_BUFFER, &add), NULL) != GF_OK) {
        request_free(&made->request);
        return;
    }
    if (op_start(client, &made->request, &buffer->order, NULL) != GF_OK)
        buffer_take_answer(buffer, false);
}

bool buffer_take_answer(gf_buffer *buffer, bool may_wait)
{
    if (buffer->order == NULL)
        return true;
    if (!may_wait && !gf_op_test(buffer->order))
        return false;
    gf_op_wait(buffer->order, NULL);
    gf_op_free(buffer->order);
    buffer->order = NULL;
    return true;
}

static gf_code buffer_map(gf_buffer *buffer, gf_error *error)
{
    void *data =
        mmap(NULL, buffer->bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (data == MAP_FAILED)
        return report(error, GF_CLIENT_NO_MEMORY, "cannot make a buffer of %" PRIu64 " bytes: %s",
                      buffer->bytes, strerror(errno));
    pthread_mutex_lock(&buffer->client->lock); /* buffer_of() may be reading the address */
    buffer->data = data;
    pthread_mutex_unlock(&buffer->client->lock);
    return GF_OK;
}

/* Makes a buffer without memory. NULL: there is no memory even for that. */
static gf_buffer *buffer_make(gf_client *client, struct link *link, uint64_t bytes)
{
    gf_buffer *made = calloc(1, sizeof *made);
    if (made == NULL)
        return NULL;
    made->client = client;
    made->link = link;
    made->bytes = bytes;
    made->id = atomic_fetch_add(&client->last_buffer, 1) + 1;
    if (buffer_make_drop(made, NULL) != GF_OK) {
        buffer_destroy(made);
        return NULL;
    }
    pthread_mutex_lock(&client->lock);
    list_append(&client->buffers, &made->entry);
    atomic_fetch_add(&client->n_buffers, 1);
    pthread_mutex_unlock(&client->lock);
    return made;
}

/* reader: the link to the server that will read the buffer. NULL: the handle's only one. With
 * several servers, nobody knows yet which one that is, so the buffer is ordinary memory. */
static gf_code buffer_new(gf_client *client, struct link *reader, uint64_t bytes,
                          uint32_t timeout_ms, gf_buffer **buffer, gf_error *error)
{
    if (bytes == 0 || bytes > INT64_MAX)
        return report(error, GF_INVALID_ARGUMENT, "a buffer cannot have %" PRIu64 " bytes", bytes);
    gf_buffer *made = buffer_make(client, reader != NULL ? reader : client->links, bytes);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a buffer");
    if (reader != NULL || client->n_links == 1)
        buffer_ask(client, made, timeout_ms);
    buffer_take_answer(made, true);
    const gf_code code = made->data == NULL ? buffer_map(made, error) : GF_OK;
    if (code != GF_OK) {
        gf_buffer_free(made);
        return code;
    }
    *buffer = made;
    return report_ok(error);
}

gf_code gf_buffer_new(gf_client *client, uint64_t bytes, gf_buffer **buffer, gf_error *error)
{
    return buffer_new(client, NULL, bytes, client->call_timeout_ms, buffer, error);
}

bool buffer_may_ask(gf_client *client, const struct link *link)
{
    pthread_mutex_lock(&client->lock);
    const bool may_ask = link_shares_memory(link) && clock_now_ms() >= link->refused_until_ms;
    pthread_mutex_unlock(&client->lock);
    return may_ask;
}

gf_buffer *buffer_new_shared(gf_client *client, struct link *link, uint64_t bytes,
                             uint32_t timeout_ms)
{
    gf_buffer *buffer = NULL;
    if (buffer_new(client, link, bytes, timeout_ms, &buffer, NULL) != GF_OK)
        return NULL;
    if (buffer->shared)
        return buffer;
    pthread_mutex_lock(&client->lock);
    link->refused_until_ms = clock_now_ms() + REFUSAL_MS;
    pthread_mutex_unlock(&client->lock);
    gf_buffer_free(buffer);
    return NULL;
}

gf_buffer *buffer_order(gf_client *client, uint64_t bytes, uint32_t timeout_ms)
{
    gf_buffer *buffer = buffer_make(client, client->links, bytes);
    if (buffer != NULL)
        buffer_ask(client, buffer, timeout_ms);
    return buffer;
}

bool buffer_is_of_connection(const struct link *link, const gf_buffer *buffer)
{
    return buffer->link == link && buffer->epoch == link->epoch;
}

bool buffer_known(const struct link *link, const gf_buffer *buffer)
{
    return buffer->shared && buffer_is_of_connection(link, buffer);
}

bool buffer_is_readable(gf_buffer *buffer, const struct link *link)
{
    pthread_mutex_lock(&buffer->client->lock);
    const bool is_known = buffer_known(link, buffer);
    pthread_mutex_unlock(&buffer->client->lock);
    return is_known;
}

/* Tells the server that the buffer ends. Returns false if buffer_dropped() will free the buffer. */
static bool buffer_withdraw(gf_client *client, gf_buffer *buffer)
{
    event_loop_quiesce(client); /* a write may be sending the tensors */
    list_remove(&buffer->entry);
    atomic_fetch_sub(&client->n_buffers, 1);
    if (!buffer_known(buffer->link, buffer))
        return true;
    request_submit(&buffer->drop);
    event_loop_nudge(client);
    return false;
}

void gf_buffer_free(gf_buffer *buffer)
{
    if (buffer == NULL)
        return;
    gf_op_free(buffer->order);
    gf_client *client = buffer->client;
    uint8_t *data = buffer->data;
    uint64_t bytes = buffer->bytes;
    bool last = true;
    if (buffer->shared)
        no_inherit_remove(&buffer->region);
    if (client != NULL) {
        pthread_mutex_lock(&client->lock);
        last = buffer_withdraw(client, buffer);
        pthread_mutex_unlock(&client->lock);
    }
    if (last)
        buffer_destroy(buffer);
    if (data != NULL)
        munmap(data, bytes);
}

void *gf_buffer_data(const gf_buffer *buffer)
{
    return buffer->data;
}

uint64_t gf_buffer_bytes(const gf_buffer *buffer)
{
    return buffer->bytes;
}

/* -- Finding them ------------------------------------------------------------------------------ */

static bool buffer_holds(const gf_buffer *buffer, const void *data, uint64_t bytes,
                         uint64_t *offset)
{
    uintptr_t begin = (uintptr_t)buffer->data;
    uintptr_t at = (uintptr_t)data;
    if (buffer->data == NULL)
        return false;
    if (at < begin || at - begin > buffer->bytes || bytes > buffer->bytes - (at - begin))
        return false;
    *offset = at - begin;
    return true;
}

gf_buffer *buffer_of(gf_client *client, gf_buffer *hint, const void *data, uint64_t bytes,
                     uint64_t *offset)
{
    if (hint != NULL && buffer_holds(hint, data, bytes, offset))
        return hint;
    /* Programs often pass tensors in the order of their buffers: the search begins after `hint`. */
    struct list *from = hint != NULL ? &hint->entry : &client->buffers;
    for (struct list *entry = from->next; entry != from; entry = entry->next)
        if (entry != &client->buffers &&
            buffer_holds(list_entry(entry, gf_buffer, entry), data, bytes, offset))
            return list_entry(entry, gf_buffer, entry);
    return NULL;
}

uint64_t buffer_id(const gf_buffer *buffer)
{
    return buffer->id;
}

void buffers_closed(gf_client *client)
{
    list_each (entry, &client->buffers) {
        list_remove(entry);
        list_entry(entry, gf_buffer, entry)->client = NULL;
    }
}
