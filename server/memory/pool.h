/* A pool of memory blocks, for staging and results.
 *
 * New memory is slow: its page faults cost more than the fold. So the pool keeps returned blocks
 * for the next request of the same size, until its owner needs the memory or nobody has used them
 * for long. A block is at most a sixteenth larger than its request. Large blocks use huge pages,
 * and begin at different offsets modulo 4 KiB so that they do not share cache lines. Blocks are not
 * zeroed. A pool is not thread-safe. */
#pragma once

#include <stdint.h>

enum {
    POOL_SIZES_PER_POWER = 16,
    POOL_CLASSES = 64 * POOL_SIZES_PER_POWER,
    POOL_SMALL_BYTES = 56 * 1024 /* larger blocks are whole pages, and aligned for O_DIRECT */
};

/* Empty when zeroed. */
struct pool {
    uint64_t kept;                     /* bytes of all free blocks */
    unsigned colour;                   /* chooses the offset of the next large block in its page */
    struct kept *recent[POOL_CLASSES]; /* free blocks of each size, returned since pool_age() */
    struct kept *idle[POOL_CLASSES];   /* free blocks of each size, returned before pool_age() */
};

/* Returns a block of at least `bytes`, aligned to 64 bytes. NULL: memory is exhausted. */
void *pool_take(struct pool *pool, uint64_t bytes);

/* Returns a block to any pool. bytes: as many as were asked for. block may be NULL. */
void pool_give(struct pool *pool, void *block, uint64_t bytes);

/* The same without a pool: the block comes from the system, or goes back to it. */
void *pool_new_block(uint64_t bytes);
void pool_free_block(void *block, uint64_t bytes);

/* A new block of zeros. Its pages take no memory until they are written. */
void *pool_new_zeros(uint64_t bytes);

/* Moves the bytes that fit from one new block to another, and frees the first. Large ones are not
 * copied. */
void pool_move_block(void *to, uint64_t to_bytes, void *from, uint64_t from_bytes);

/* Nobody will read these bytes of a block again, so their pages go back to the system. */
void pool_drop_pages(void *data, uint64_t bytes);

/* Frees kept blocks until at most kept_max bytes are kept. */
void pool_trim(struct pool *pool, uint64_t kept_max);

/* Frees all kept blocks, and makes malloc() give its free memory back to the system. */
void pool_trim_heap(struct pool *pool);

/* Frees the kept blocks that nobody has used since the last call. */
void pool_age(struct pool *pool);
