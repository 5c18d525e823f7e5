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

/* Returns the handle's own buffer, with at least so many bytes that the server can read. NULL: the
 * server shares no memory. The caller frees the buffer, or gives it back with buffer_keep_spare().
 * Do not hold the lock. */
gf_buffer *buffer_take_spare(gf_client *client, uint64_t bytes, uint32_t timeout_ms);
void buffer_keep_spare(gf_client *client, gf_buffer *buffer);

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
