/* Spares: buffers of the handle, through which pushes of ordinary memory reach a local server. That
 * is one copy by memcpy(), where a socket makes two slower ones.
 *
 *   1. spare_take() reserves a spare, and asks the server for a buffer if the spare has none that
 *      is large enough.
 *   2. The caller copies its tensors to the buffer, and pushes them from there.
 *   3. When the operation has ended, spare_give_back() makes the spare available again.
 *
 * What can go wrong:
 *   1  all spares are in use, the server refuses, or an asynchronous call would have to wait for
 *      the buffer: the push uses the socket
 *   3  the push has failed. The server may still read the buffer, so it is not written again */
#pragma once

#include "gradfold/gradfold.h"

enum {
    SPARES_MAX = 4 /* more than one is used only by pushes that are in flight together */
};

/* The lock protects `is_taken`. The other fields belong to the thread that has set it. */
struct spare {
    bool is_taken;
    bool is_spoiled;   /* the last push from the buffer has failed */
    gf_buffer *buffer; /* NULL: none */
};

/* Returns a spare whose buffer has at least so many bytes that the server can read, or NULL.
 * timeout_ms: for the request for a new buffer. Without may_wait, that buffer serves a later call.
 * Do not hold the lock. */
struct spare *spare_take(gf_client *client, uint64_t bytes, uint32_t timeout_ms, bool may_wait);

/* Hold the lock. */
static inline void spare_give_back(struct spare *spare, bool is_spoiled)
{
    spare->is_spoiled = is_spoiled;
    spare->is_taken = false;
}

/* Call it after buffers_closed(). */
void spares_free(gf_client *client);
