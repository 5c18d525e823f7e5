/* A pool of large memory blocks with a budget, for staging and results.
 *
 * New memory is slow: its page faults cost more than the fold. So the pool keeps returned blocks
 * for the next request of the same size. It frees them only when another size needs the budget.
 * Large blocks use huge pages, and begin at different offsets modulo 4 KiB so that they do not
 * share cache lines. Blocks are not zeroed. A pool is not thread-safe. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/area.h"

enum {
    POOL_CLASSES = 64 * 4 /* four sizes to each power of two */
};

/* Set `max` and `area`, and zero the rest. The owner may raise `max` later. */
struct pool {
    uint64_t max;      /* bytes of the budget, for blocks in use and kept blocks together */
    struct area *area; /* where large blocks lie and survive the process; NULL: anonymous memory */
    uint64_t used;     /* bytes of the budget for blocks in use */
    uint64_t kept;     /* bytes of the budget for free blocks */
    unsigned colour;   /* chooses the offset of the next large block in its page */
    struct kept *classes[POOL_CLASSES]; /* the free blocks of each size */
};

/* Frees the kept blocks. All blocks must have been returned. */
void pool_clear(struct pool *pool);

/* Returns a block of at least `bytes`, aligned to 64 bytes, or NULL when the budget or the memory
 * is exhausted. */
void *pool_take(struct pool *pool, uint64_t bytes);

/* Returns a block to the pool. bytes: the same as in pool_take(). buffer may be NULL. */
void pool_give(struct pool *pool, void *buffer, uint64_t bytes);

/* Makes a block of an earlier process a block of this one. A pool with the same area can take over
 * the block with pool_charge() and pool_give(). A large block lies in the area at the offset, and
 * copy is NULL. A small block is copied. Returns NULL if memory is lacking, or if the block cannot
 * lie there. */
void *pool_restore(struct area *area, uint64_t offset, const void *copy, uint64_t bytes);

/* The part of the budget that a block of `bytes` needs. */
uint64_t pool_cost(uint64_t bytes);

/* Does the budget have room for a block of `bytes`? */
bool pool_fits(const struct pool *pool, uint64_t bytes);

/* pool_charge() counts memory outside the pool in the pool's budget, until pool_discharge(). The
 * budget can be exceeded. */
void pool_charge(struct pool *pool, uint64_t bytes);
void pool_discharge(struct pool *pool, uint64_t bytes);

/* Frees kept blocks until at most kept_max bytes are kept. */
void pool_trim(struct pool *pool, uint64_t kept_max);
