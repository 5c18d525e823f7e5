/* An arena allocates many small objects that are freed together. It has a limit, so a hostile input
 * cannot exhaust the memory. */
#pragma once

#include <stddef.h>

struct arena_chunk;

struct arena {
    struct arena_chunk *chunks; /* newest first */
    unsigned char *at;
    unsigned char *end;
    size_t used;  /* bytes of all chunks */
    size_t limit; /* the maximum of `used` */
};

/* Allocates nothing. limit: bytes that all chunks together may have. */
void arena_init(struct arena *arena, size_t limit);

/* Returns memory that is aligned for any type and not zeroed. Returns NULL when the limit or the
 * memory is exhausted. A size of 0 gives a valid pointer. */
void *arena_alloc(struct arena *arena, size_t size);

/* Frees all objects, but keeps one chunk for the next ones. */
void arena_reset(struct arena *arena);

/* Frees all memory. */
void arena_free(struct arena *arena);
