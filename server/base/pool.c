#include "base/pool.h"

#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include "base/must.h"

enum {
    ALIGN = 64,
    LARGE = 64 * 1024,  /* blocks of this size and more have a mapping of their own */
    COLOUR_ROOM = 4096, /* large blocks begin at different offsets within a page */
    COLOUR_STEP = 512,  /* what O_DIRECT needs */
    KEPT_SMALL_MAX = 8 << 20
};

/* A kept block is on the list of its class. The link lies behind a large block, because a store can
 * still need the contents. A small block begins with its link. */
struct kept {
    struct kept *next;
    uint64_t populated; /* see pool_populated(); only behind a large block, also while it is used */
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

uint64_t pool_heap_cost(uint64_t bytes)
{
    return pool_cost(bytes) < LARGE ? pool_cost(bytes) : 0;
}

uint64_t *pool_populated(const struct pool *pool, void *buffer, uint64_t bytes)
{
    unsigned index;
    const uint64_t size = pool->area == NULL ? 0 : class_size(bytes, &index);
    return size < LARGE ? NULL : &((struct kept *)(void *)((char *)buffer + size))->populated;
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
    char *p = area_take(pool->area != NULL ? pool->area : pool->dense, size + COLOUR_ROOM);
    if (p == NULL && pool->area == NULL)
        p = area_map_anonymous(size + COLOUR_ROOM, false);
    if (p == NULL)
        return NULL;
    char *block = p + pool->colour++ % (COLOUR_ROOM / COLOUR_STEP) * COLOUR_STEP;
    if (pool->area == NULL)
        return block;
    if (!area_populate(block + size, sizeof(struct kept))) {
        area_give(pool->area, p, size + COLOUR_ROOM);
        return NULL;
    }
    *pool_populated(pool, block, size) = 0;
    return block;
}

static void free_block(const struct pool *pool, void *buffer, uint64_t size)
{
    char *start = (char *)buffer - (uintptr_t)buffer % COLOUR_ROOM;
    struct area *area = pool->area != NULL ? pool->area : pool->dense;
    if (size < LARGE)
        free(buffer);
    else if (area_offset(area, start) == AREA_NONE)
        trash_unmap(pool->trash, start, size + COLOUR_ROOM);
    else
        area_give(area, start, size + COLOUR_ROOM);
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
static void free_kept(struct pool *pool, struct kept *lists[static POOL_CLASSES], uint64_t kept_max,
                      bool may_pause)
{
    for (unsigned i = POOL_CLASSES; i-- > 0;) {
        while (pool->kept > kept_max && lists[i] != NULL) {
            struct kept *k = lists[i];
            if (may_pause && pool->n_freed >= POOL_FREES)
                return;
            pool->n_freed++;
            lists[i] = k->next;
            pool->kept -= class_cost(size_of_class(i));
            pool->kept_small -= pool_heap_cost(size_of_class(i));
            pool->freed += class_cost(size_of_class(i));
            free_block(pool, block_of_link(k, size_of_class(i)), size_of_class(i));
        }
    }
}

static void trim_kept(struct pool *pool, uint64_t kept_max, bool may_pause)
{
    if (pool->kept <= kept_max)
        return;
    free_kept(pool, pool->idle, kept_max, may_pause);
    free_kept(pool, pool->recent, kept_max, may_pause);
}

void pool_trim(struct pool *pool, uint64_t kept_max)
{
    trim_kept(pool, kept_max, true);
}

bool pool_age(struct pool *pool)
{
    free_kept(pool, pool->idle, 0, true);
    if (pool->n_freed >= POOL_FREES)
        return false;
    memcpy(pool->idle, pool->recent, sizeof pool->idle);
    memset(pool->recent, 0, sizeof pool->recent);
    return true;
}

/* Frees kept blocks until the budget has room for `need` bytes. */
static void pool_make_room(struct pool *pool, uint64_t need)
{
    uint64_t used = pool->used + need;
    trim_kept(pool, used < pool->max ? pool->max - used : 0, false);
}

void pool_clear(struct pool *pool)
{
    must(pool->used == 0);
    trim_kept(pool, 0, false);
}

bool pool_fits(const struct pool *pool, uint64_t bytes)
{
    uint64_t cost = pool_cost(bytes);
    return cost <= pool->max && pool->used <= pool->max - cost;
}

bool pool_lacks_block(const struct pool *pool, uint64_t bytes)
{
    unsigned index;
    return class_size(bytes, &index) >= LARGE && !pool->recent[index] && !pool->idle[index];
}

void *pool_take(struct pool *pool, uint64_t bytes)
{
    unsigned index;
    uint64_t size = class_size(bytes, &index);
    if (!pool_fits(pool, bytes))
        return NULL;
    struct kept **list = pool->recent[index] != NULL ? &pool->recent[index] : &pool->idle[index];
    struct kept *k = *list;
    if (k != NULL) {
        *list = k->next;
        pool->kept -= class_cost(size);
        pool->kept_small -= size < LARGE ? size : 0;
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
    if (size < LARGE && pool->kept_small + size > KEPT_SMALL_MAX) {
        free(buffer);
        return;
    }
    /* A large block has room behind it: it begins at most COLOUR_ROOM - COLOUR_STEP late. */
    struct kept *k = size < LARGE ? buffer : (void *)((char *)buffer + size);
    k->next = pool->recent[index];
    pool->recent[index] = k;
    pool->kept += class_cost(size);
    pool->kept_small += size < LARGE ? size : 0;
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
