/* Buffers: memory of a client that the server has mapped and reads in place. The client chooses the
 * number of each buffer, and pushes name buffers by their numbers. */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "base/error.h"
#include "base/must.h"
#include "core/limits.h"
#include "fold/budget.h"

struct mapping;

struct buffer {
    uint64_t number; /* the client's number for the buffer, at least 1 */
    struct mapping *mapping;
};

/* The buffers of one connection. Empty when zeroed. */
struct buffers {
    struct buffer *list; /* sorted by number */
    size_t n;
    size_t capacity;
};

/* Takes the bytes of a new buffer from the budget; budget_discharge() gives them back.
 * CODE_INVALID_ARGUMENT: the size or the number is 0, or the number is in use.
 * CODE_RESOURCE_EXHAUSTED: a limit is reached, or there is no memory. */
MUST_USE enum code buffers_reserve(struct buffers *buffers, struct budget *budget, uint64_t number,
                                   uint64_t bytes, struct error *error);

/* Adds the buffer that was reserved. Takes the mapping. The budget gets its bytes back only when it
 * is unmapped, because a lent push can keep it beyond the buffer and the connection. */
void buffers_add(struct buffers *buffers, struct budget *budget, uint64_t number,
                 struct mapping *mapping);

/* The memory of a buffer, borrowed. NULL: there is no such buffer. */
struct mapping *buffers_find(const struct buffers *buffers, uint64_t number);

/* False: there is no such buffer. */
MUST_USE bool buffers_drop(struct buffers *buffers, uint64_t number);

/* Drops all buffers. */
void buffers_free(struct buffers *buffers);
