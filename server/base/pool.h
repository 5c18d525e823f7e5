/* A pool of large memory blocks with a budget, for staging and results.
 *
 * New memory is slow: its page faults cost more than the fold. So the pool keeps returned blocks
 * for the next request of the same size. It frees them when another size needs the budget, or when
 * nobody has used them for long. Large blocks use huge pages, and begin at different offsets modulo
 * 4 KiB so that they do not share cache lines. Small blocks come from malloc(), and the pool keeps
 * only a few MiB of them. Blocks are not zeroed. A pool is not thread-safe. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/area.h"

enum {
    POOL_CLASSES = 64 * 4, /* four sizes to each power of two */
    POOL_FREES = 4096      /* blocks that pool_trim() and pool_age() free: see pool.n_freed */
};

/* Set `max`, `area`, `dense` and `trash`, and zero the rest. The owner may raise `max` later. */
struct pool {
    uint64_t max;       /* bytes of the budget, for blocks in use and kept blocks together */
    struct area *area;  /* where large blocks lie and survive the process; NULL: anonymous memory */
    struct area *dense; /* one mapping that blocks share if there is no `area`, or NULL */
    struct trash *trash; /* gets anonymous memory that is freed; NULL: none */
    uint64_t used;       /* bytes of the budget for blocks in use */
    uint64_t kept;       /* bytes of the budget for free blocks */
    uint64_t kept_small; /* the part of `kept` that comes from malloc() */
    uint64_t freed;      /* bytes of kept blocks that were freed; the owner can reset it */
    unsigned n_freed;    /* kept blocks that were freed; the owner resets it, so that more can go */
    unsigned colour;     /* chooses the offset of the next large block in its page */
    struct kept *recent[POOL_CLASSES]; /* free blocks of each size, returned since pool_age() */
    struct kept *idle[POOL_CLASSES];   /* free blocks of each size, returned before pool_age() */
};

/* Frees the kept blocks. All blocks must have been returned. */
void pool_clear(struct pool *pool);

/* Returns a block of at least `bytes`, aligned to 64 bytes, or NULL when the budget or the memory
 * is exhausted. */
void *pool_take(struct pool *pool, uint64_t bytes);

/* Returns the counter of a block's first bytes that have pages. Before its user writes further
 * bytes, it calls area_populate() and raises the counter. NULL: the block needs no such call. */
uint64_t *pool_populated(const struct pool *pool, void *buffer, uint64_t bytes);

/* Returns a block to the pool. bytes: the same as in pool_take(). buffer may be NULL. */
void pool_give(struct pool *pool, void *buffer, uint64_t bytes);

/* Makes a block of an earlier process a block of this one. A pool with the same area can take over
 * the block with pool_charge() and pool_give(). A large block lies in the area at the offset, and
 * copy is NULL. A small block is copied. Returns NULL if memory is lacking, or if the block cannot
 * lie there. */
void *pool_restore(struct area *area, uint64_t offset, const void *copy, uint64_t bytes);

/* The part of the budget that a block of `bytes` needs. */
uint64_t pool_cost(uint64_t bytes);

/* The part of pool_cost() that comes from malloc(): all or nothing. */
uint64_t pool_heap_cost(uint64_t bytes);

/* Does the budget have room for a block of `bytes`? */
bool pool_fits(const struct pool *pool, uint64_t bytes);

/* Would pool_take() have to allocate a new large block? */
bool pool_lacks_block(const struct pool *pool, uint64_t bytes);

/* pool_charge() counts memory outside the pool in the pool's budget, until pool_discharge(). The
 * budget can be exceeded. */
void pool_charge(struct pool *pool, uint64_t bytes);
void pool_discharge(struct pool *pool, uint64_t bytes);

/* Frees kept blocks until at most kept_max bytes are kept, or until n_freed is POOL_FREES. */
void pool_trim(struct pool *pool, uint64_t kept_max);

/* Frees the kept blocks that nobody has used since the last call. Returns false if n_freed has
 * reached POOL_FREES before: that call does not count, and must be repeated. */
bool pool_age(struct pool *pool);
