#include "memory/pool.h"

#include <malloc.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#ifndef MADV_COLLAPSE /* before glibc 2.37 */
#define MADV_COLLAPSE 25
#endif

enum {
    ALIGN = 64,
    PAGE = 4096,       /* large blocks begin at different offsets within a page */
    COLOUR_STEP = 512, /* alignment in bytes that O_DIRECT needs */
    HUGE_PAGE = 2 << 20,
};

/* The beginning of a free block. */
struct kept {
    struct kept *next;
    uint64_t size;
};

/* -- Sizes -- */

static unsigned exponent_of(uint64_t bytes)
{
    return 63 - (unsigned)__builtin_clzll(bytes - 1);
}

/* The size of the smallest class that holds `bytes`. */
static uint64_t class_size(uint64_t bytes)
{
    if (bytes <= ALIGN)
        return ALIGN;
    if (bytes > UINT64_MAX / 4)
        return UINT64_C(1) << 62;
    uint64_t step = (UINT64_C(1) << exponent_of(bytes)) / POOL_SIZES_PER_POWER;
    if (bytes > POOL_SMALL_BYTES && step < PAGE)
        step = PAGE;
    return (bytes + step - 1) / step * step;
}

static unsigned class_index(uint64_t size)
{
    const unsigned exponent = exponent_of(size);
    const uint64_t step = (UINT64_C(1) << exponent) / POOL_SIZES_PER_POWER;
    return (exponent - 1) * POOL_SIZES_PER_POWER + (unsigned)(size / step) - 1;
}

/* -- Blocks -- */

/* A mapping of 2 MiB and more begins at a huge page. */
static char *map_pages(size_t bytes)
{
    const size_t page = (size_t)sysconf(_SC_PAGESIZE);
    const size_t n = (bytes + page - 1) / page * page; /* munmap() needs whole pages */
    const size_t extra = n >= HUGE_PAGE ? HUGE_PAGE : 0;
    char *p = mmap(NULL, n + extra, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (p == MAP_FAILED)
        return NULL;
    if (extra == 0)
        return p;
    const size_t head = (extra - (uintptr_t)p % HUGE_PAGE) % HUGE_PAGE;
    if (head > 0)
        munmap(p, head);
    munmap(p + head + n, extra - head);
    madvise(p + head, n, MADV_HUGEPAGE); /* without huge pages the block is only slower */
    return p + head;
}

static void *new_block(uint64_t size, unsigned colour)
{
    void *small;
    if (size <= POOL_SMALL_BYTES)
        return posix_memalign(&small, ALIGN, size) == 0 ? small : NULL;
    char *p = map_pages(size + PAGE);
    return p == NULL ? NULL : p + colour % (PAGE / COLOUR_STEP) * COLOUR_STEP;
}

void *pool_new_block(uint64_t bytes)
{
    return new_block(class_size(bytes), 0);
}

void pool_free_block(void *block, uint64_t bytes)
{
    if (bytes <= POOL_SMALL_BYTES)
        free(block);
    else if (block != NULL)
        munmap((char *)block - (uintptr_t)block % PAGE, class_size(bytes) + PAGE);
}

void *pool_new_zeros(uint64_t bytes)
{
    void *block = pool_new_block(bytes);
    return block != nullptr && bytes <= POOL_SMALL_BYTES ? memset(block, 0, bytes) : block;
}

void pool_move_block(void *to, uint64_t to_bytes, void *from, uint64_t from_bytes)
{
    const uint64_t bytes = to_bytes < from_bytes ? to_bytes : from_bytes;
    if (bytes > POOL_SMALL_BYTES &&
        mremap(from, class_size(from_bytes) + PAGE, class_size(to_bytes) + PAGE,
               MREMAP_MAYMOVE | MREMAP_FIXED, to) == to) {
        madvise(to, class_size(to_bytes) + PAGE,
                MADV_HUGEPAGE); /* `from` may have been too small */
        /* Its end had small pages, which may now be a whole huge one. */
        const uint64_t end = class_size(from_bytes) / HUGE_PAGE * HUGE_PAGE;
        if (end + HUGE_PAGE <= class_size(to_bytes))
            madvise((char *)to + end, HUGE_PAGE, MADV_COLLAPSE);
        return;
    }
    memcpy(to, from, bytes);
    pool_free_block(from, from_bytes);
}

void pool_drop_pages(void *data, uint64_t bytes)
{
    const uint64_t page = (uint64_t)sysconf(_SC_PAGESIZE), head = -(uintptr_t)data % page;
    if (bytes > head)
        madvise((char *)data + head, (bytes - head) / page * page, MADV_DONTNEED);
}

/* -- Kept blocks -- */

static struct kept *take_first(struct pool *pool, struct kept **list)
{
    struct kept *k = *list;
    *list = k->next;
    pool->kept -= k->size;
    return k;
}

void *pool_take(struct pool *pool, uint64_t bytes)
{
    const uint64_t size = class_size(bytes);
    const unsigned index = class_index(size);
    struct kept **list = pool->recent[index] != NULL ? &pool->recent[index] : &pool->idle[index];
    return *list != NULL ? take_first(pool, list) : new_block(size, pool->colour++);
}

void pool_give(struct pool *pool, void *block, uint64_t bytes)
{
#if defined(__SANITIZE_ADDRESS__)
    (void)pool;
    pool_free_block(block, bytes); /* the sanitizer then reports any later use */
#else
    struct kept *k = block;
    if (k == NULL)
        return;
    k->size = class_size(bytes);
    k->next = pool->recent[class_index(k->size)];
    pool->recent[class_index(k->size)] = k;
    pool->kept += k->size;
#endif
}

/* Frees the largest blocks first. */
static void free_kept(struct pool *pool, struct kept *lists[static POOL_CLASSES], uint64_t kept_max)
{
    for (unsigned i = POOL_CLASSES; i-- > 0 && pool->kept > kept_max;)
        while (pool->kept > kept_max && lists[i] != NULL) {
            struct kept *k = take_first(pool, &lists[i]);
            pool_free_block(k, k->size);
        }
}

void pool_trim(struct pool *pool, uint64_t kept_max)
{
    free_kept(pool, pool->idle, kept_max);
    free_kept(pool, pool->recent, kept_max);
}

void pool_trim_heap(struct pool *pool)
{
    pool_trim(pool, 0);
    malloc_trim(0);
}

void pool_age(struct pool *pool)
{
    const uint64_t kept_before = pool->kept;
    free_kept(pool, pool->idle, 0);
    /* The load has fallen, so malloc() probably keeps the accumulators of that time, too. */
    if (pool->kept < kept_before)
        malloc_trim(0);
    memcpy(pool->idle, pool->recent, sizeof pool->idle);
    memset(pool->recent, 0, sizeof pool->recent);
}
