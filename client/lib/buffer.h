/* Buffers: memory of the server that the client writes. So the server can read tensors in place.
 *
 *   1. gf_buffer_new() sends AddBuffer. The answer brings the descriptor of the memory.
 *   2. A push names the buffer and the offsets of its tensors.
 *   3. gf_buffer_free() sends DropBuffer.
 *
 * What can go wrong:
 *   1  the connection shares no memory, the server refuses, or there are several servers: the
 *      buffer is ordinary memory
 *   2  the connection was lost since, and the server has forgotten the buffer: the push sends its
 *      tensors */
#pragma once

#include "lib/client.h"

/* Returns the buffer that contains these bytes, and sets their offset in it. NULL: there is none.
 * The search begins at `hint`, which may be NULL. Hold the lock. */
gf_buffer *buffer_of(gf_client *client, gf_buffer *hint, const void *data, uint64_t bytes,
                     uint64_t *offset);

/* Asks the handle's only server for a buffer, and does not wait. The buffer has memory only after
 * buffer_take_answer(), and only if buffer_is_readable(). NULL: there is no memory. Do not hold the
 * lock. */
gf_buffer *buffer_order(gf_client *client, uint64_t bytes, uint32_t timeout_ms);

/* Returns false while the request of buffer_order() is in flight. Do not hold the lock. */
bool buffer_take_answer(gf_buffer *buffer, bool may_wait);

/* Was the buffer ordered on the link's present connection? Hold the lock. */
bool buffer_is_of_connection(const struct link *link, const gf_buffer *buffer);

/* Hold the lock. */
bool link_shares_memory(const struct link *link);

/* Does the connection share memory, and was no buffer refused in the last minute? Do not hold the lock. */
bool buffer_may_ask(gf_client *client, const struct link *link);

/* Returns a buffer of the server at this link. NULL: there is none. Do not hold the lock. */
gf_buffer *buffer_new_shared(gf_client *client, struct link *link, uint64_t bytes,
                             uint32_t timeout_ms);

/* Like buffer_known(). Do not hold the lock. */
bool buffer_is_readable(gf_buffer *buffer, const struct link *link);

uint64_t buffer_id(const gf_buffer *buffer);

/* Can the server read the buffer? */
bool buffer_known(const struct link *link, const gf_buffer *buffer);

/* Separates all buffers from the handle, which is being closed. */
void buffers_closed(gf_client *client);
