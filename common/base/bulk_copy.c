#include "base/bulk_copy.h"

#include <string.h>

#ifdef __SSE2__
#include <emmintrin.h>

enum {
    CACHED_BYTES_MAX = 32 << 20, /* about the last cache of a server's CPU */
    LINE_BYTES = 64,
    PAGE_BYTES = 4096,
    /* The CPU prefetches within each page, so several pages at once keep the memory busy. */
    GROUP_BYTES = 4 * PAGE_BYTES
};

static void stream_line(char *to, const char *from)
{
    for (size_t at = 0; at < LINE_BYTES; at += sizeof(__m128i))
        _mm_stream_si128((void *)(to + at), _mm_loadu_si128((const void *)(from + at)));
}

static void copy_past_cache(char *to, const char *from, size_t bytes)
{
    size_t done = -(uintptr_t)to % LINE_BYTES;
    memcpy(to, from, done);
    for (; bytes - done >= GROUP_BYTES; done += GROUP_BYTES)
        for (size_t line = done; line < done + PAGE_BYTES; line += LINE_BYTES)
            for (size_t at = line; at < done + GROUP_BYTES; at += PAGE_BYTES)
                stream_line(to + at, from + at);
    memcpy(to + done, from + done, bytes - done);
    _mm_sfence(); /* without it, a message to the reader could overtake these stores */
}
#endif

void bulk_copy(void *to, const void *from, size_t bytes, uint64_t total_bytes)
{
#ifdef __SSE2__
    if (total_bytes > CACHED_BYTES_MAX && bytes >= GROUP_BYTES) {
        copy_past_cache(to, from, bytes);
        return;
    }
#endif
    (void)total_bytes;
    memcpy(to, from, bytes);
}
