/* Copies the tensors of a large message. */
#pragma once

#include <stddef.h>
#include <stdint.h>

/* Like memcpy(), for one piece of a message that has `total_bytes` in all.
 *
 * An ordinary store first reads its cache line from memory. That is wasted if the whole message does
 * not fit into the cache, and memcpy() cannot know that from the size of one piece. */
void bulk_copy(void *to, const void *from, size_t bytes, uint64_t total_bytes);
