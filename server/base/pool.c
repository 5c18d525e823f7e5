#include "base/pool.h"

#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

#include "base/must.h"

enum {
    ALIGN = 64,
    LARGE = 64 * 1024,  /* blocks of this size and more have a mapping of their own */
    COLOUR_ROOM = 4096, /* large blocks begin at different offsets within a page */
    COLOUR_STEP = 512,  /* what O_DIRECT needs */
};

/* A kept block is on the list of its class. The link lies behind a large block, because a store can
 * still need the contents. A small block begins with its link. */
struct kept {
    struct kept *next;
};

/* Returns the size of the smallest class that holds `bytes`, and sets its index. */
static uint64_t class_size(uint64_t bytes, unsigned *index)
{
    if (bytes <= ALIGN) {
        *index = 0;
        return ALIGN;
    }
    if (bytes > UINT64_MAX / 2) {
        *index = POOL_CLASSES - 1;
        return UINT64_MAX / 2;
    }
    unsigned exponent = 63 - (unsigned)__builtin_clzll(bytes - 1);
    uint64_t step = (UINT64_C(1) << exponent) / 4;
    uint64_t size = (bytes + step - 1) / step * step;
    *index = exponent * 4 + (unsigned)((size - (UINT64_C(1) << exponent)) / step) - 1;
    return size;
}

static uint64_t class_cost(uint64_t size)
{
    return size >= LARGE ? size + COLOUR_ROOM : size;
}

uint64_t pool_cost(uint64_t bytes)
{
    unsigned index;
    return class_cost(class_size(bytes, &index));
}

static void *small_block(uint64_t size)
{
    void *small;
    return posix_memalign(&small, ALIGN, size) == 0 ? small : NULL;
}

static void *new_block(struct pool *pool, uint64_t size)
{
    if (size < LARGE)
        return small_block(size);
    char *p = pool->area == NULL ? area_map_anonymous(size + COLOUR_ROOM, false)
                                 : area_take(pool->area, size + COLOUR_ROOM);
    if (p == NULL)
        return NULL;
    return p + pool->colour++ % (COLOUR_ROOM / COLOUR_STEP) * COLOUR_STEP;
}

static void free_block(const struct pool *pool, void *buffer, uint64_t size)
{
    char *start = (char *)buffer - (uintptr_t)buffer % COLOUR_ROOM;
    if (size < LARGE)
        free(buffer);
    else if (pool->area == NULL)
        munmap(start, size + COLOUR_ROOM);
    else
        area_give(pool->area, start, size + COLOUR_ROOM);
}

void *pool_restore(struct area *area, uint64_t offset, const void *copy, uint64_t bytes)
{
    unsigned index;
    uint64_t size = class_size(bytes, &index);
    uint64_t colour = offset % COLOUR_ROOM;
    if (size >= LARGE) {
        char *start = copy != NULL || colour % COLOUR_STEP != 0
                          ? NULL
                          : area_claim(area, offset - colour, size + COLOUR_ROOM);
        return start == NULL ? NULL : start + colour;
    }
    void *block = copy == NULL ? NULL : small_block(size);
    if (block != NULL)
        memcpy(block, copy, bytes);
    return block;
}

static void *block_of_link(struct kept *kept, uint64_t size)
{
    return size < LARGE ? (void *)kept : (char *)kept - size;
}

/* The size of the class with this index: the inverse of class_size(). */
static uint64_t size_of_class(unsigned index)
{
    if (index == 0)
        return ALIGN;
    uint64_t power = UINT64_C(1) << (index / 4);
    return power + power / 4 * (index % 4 + 1);
}

/* Frees the largest blocks first. */
void pool_trim(struct pool *pool, uint64_t kept_max)
{
    for (unsigned i = POOL_CLASSES; i-- > 0;) {
        while (pool->kept > kept_max && pool->classes[i] != NULL) {
            struct kept *k = pool->classes[i];
            pool->classes[i] = k->next;
            pool->kept -= class_cost(size_of_class(i));
            free_block(pool, block_of_link(k, size_of_class(i)), size_of_class(i));
        }
    }
}

/* Frees kept blocks until the budget has room for `need` bytes. */
static void pool_make_room(struct pool *pool, uint64_t need)
{
    uint64_t used = pool->used + need;
    pool_trim(pool, used < pool->max ? pool->max - used : 0);
}

void pool_clear(struct pool *pool)
{
    must(pool->used == 0);
    pool_trim(pool, 0);
}

bool pool_fits(const struct pool *pool, uint64_t bytes)
{
    uint64_t cost = pool_cost(bytes);
    return cost <= pool->max && pool->used <= pool->max - cost;
}

void *pool_take(struct pool *pool, uint64_t bytes)
{
    unsigned index;
    uint64_t size = class_size(bytes, &index);
    if (!pool_fits(pool, bytes))
        return NULL;
    struct kept *k = pool->classes[index];
    if (k != NULL) {
        pool->classes[index] = k->next;
        pool->kept -= class_cost(size);
        pool->used += class_cost(size);
        return block_of_link(k, size);
    }
    pool_make_room(pool, class_cost(size));
    void *buffer = new_block(pool, size);
    if (buffer != NULL)
        pool->used += class_cost(size);
    return buffer;
}

void pool_give(struct pool *pool, void *buffer, uint64_t bytes)
{
    if (buffer == NULL)
        return;
    unsigned index;
    uint64_t size = class_size(bytes, &index);
    must(pool->used >= class_cost(size));
    pool->used -= class_cost(size);
#if defined(__SANITIZE_ADDRESS__)
    free_block(pool, buffer, size); /* the sanitizer then reports any later use */
#else
    /* A large block has room behind it: it begins at most COLOUR_ROOM - COLOUR_STEP late. */
    struct kept *k = size < LARGE ? buffer : (void *)((char *)buffer + size);
    k->next = pool->classes[index];
    pool->classes[index] = k;
    pool->kept += class_cost(size);
#endif
}

void pool_charge(struct pool *pool, uint64_t bytes)
{
    pool->used += bytes;
    pool_make_room(pool, 0);
}

void pool_discharge(struct pool *pool, uint64_t bytes)
{
    must(pool->used >= bytes);
    pool->used -= bytes;
}
