/* malloc() for gradfoldd and its libraries. It bounds the memory between used blocks.
 *
 * The C library puts blocks of all sizes side by side. A client can place each small block between
 * large ones that it frees later. Then each keeps a page or two that no account counts.
 *
 * 1. Blocks have up to four sizes to each power of two. A block of more than half a page is a span
 *    of whole pages. Spans are never split or merged.
 * 2. A page has smaller blocks of one size, and is freed with the last of them. So such a block
 *    keeps one page at most, and all blocks of a size keep no more pages than they have ever filled
 *    at one time.
 * 3. A freed span is warm: it keeps its memory for the next block. Above WARM_BYTES, a thread gives
 *    that memory to the system, and the span is cold. Whoever takes new memory meanwhile gives as
 *    much back, so that warm spans do not add to the peak of the heap. If that would take long, it
 *    gives a part back and wakes the thread.
 * 4. A cold span keeps its addresses, and about 1 % of its size for tables.
 * 5. A block of more than SPAN_BYTES_MAX has a mapping of its own.
 *
 * The server never forks, and its threads last. So nothing here handles a fork or a thread's end.
 *
 * What can go wrong:
 *   1  the system gives no addresses: the result is NULL
 *   3  the thread cannot start: warm spans stay until other blocks need memory
 *   3  the system does not take the memory: the span is filled with zeros, as a cold one must be */
#include <errno.h>
#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#include "base/list.h"
#include "base/must.h"

#define EXPORTED __attribute__((visibility("default")))

enum {
    BLOCK_BYTES_MIN = 32,
    COARSE_BYTES_MAX = 256, /* blocks up to this size are powers of two, so more share a page */
    PAGE_BYTES_MIN = 4096,
    SPAN_BYTES_MAX = 8 << 20,
    CHUNK_BYTES = 32 << 20,
    WARM_BYTES = 16 << 20,
    SECOND_NS = 1000000000,
    WARM_NS = SECOND_NS / 10, /* the thread of step 3 waits this long, so spans can be reused */
    COOLED_SPANS = 64,        /* the most spans that one call of malloc() makes cold */
    CLASSES = 4 * 24,
    CACHED_BYTES_MAX = 2048, /* each thread keeps some free blocks up to this size */
    PREFETCHED_BYTES = 512,  /* of a block that enters a cache: the processor cannot guess it */
    CACHED_BLOCKS = 16       /* free blocks of one size in the cache of a thread */
};

_Static_assert(CACHED_BYTES_MAX < 1 << CLASSES / 8, "the caches have half of the classes");

struct free_block {
    struct free_block *next;
};

struct span {
    struct list link;          /* heap.warm, heap.cold or heap.with_room */
    struct free_block *unused; /* the free blocks of a page with small blocks */
    size_t block_bytes;
    size_t n_used; /* number of blocks in use */
};

/* A mapping that is aligned to CHUNK_BYTES, so that the address of a block leads to its span. */
struct chunk {
    struct span spans[CHUNK_BYTES / PAGE_BYTES_MIN]; /* by the offset of their first page */
    _Alignas(64 << 10) char pages[];
};

static struct {
    pthread_mutex_t mutex;
    pthread_cond_t too_warm, is_needed; /* step 3 is due soon, or at once */
    char *next, *end;                   /* the rest of the newest chunk */
    size_t warm_bytes;                  /* of all warm spans */
    unsigned cooled;                    /* the class of the span that became cold last */
    struct list warm[CLASSES], cold[CLASSES], with_room[CLASSES];
} heap = {.mutex = PTHREAD_MUTEX_INITIALIZER,
          .too_warm = PTHREAD_COND_INITIALIZER,
          .is_needed = PTHREAD_COND_INITIALIZER};

static _Thread_local struct cache {
    struct free_block *first;
    unsigned n;
} caches[CLASSES / 2];

/* The exponent of the least power of two that holds the bytes, which are at least 2. */
static unsigned exponent_of(size_t bytes)
{
    return 64 - (unsigned)__builtin_clzll(bytes - 1);
}

static unsigned class_of(size_t bytes)
{
    const unsigned exponent = exponent_of(bytes);
    return 4 * exponent + (unsigned)((bytes - 1) >> (exponent - 3) & 3);
}

static size_t page_bytes(void)
{
    return (size_t)getpagesize();
}

static size_t rounded_bytes(size_t bytes)
{
    const size_t power = (size_t)1 << exponent_of(MAX(bytes, BLOCK_BYTES_MIN));
    if (power <= COARSE_BYTES_MAX)
        return power;
    const size_t step = MAX(power / 8, power < page_bytes() ? 1 : page_bytes());
    return (bytes + step - 1) & ~(step - 1);
}

static struct chunk *chunk_of(const void *address)
{
    return (struct chunk *)((uintptr_t)address & ~(uintptr_t)(CHUNK_BYTES - 1));
}

static struct span *span_of(const void *block)
{
    const uintptr_t page = (uintptr_t)block & ~(page_bytes() - 1);
    return &chunk_of(block)->spans[page % CHUNK_BYTES / PAGE_BYTES_MIN];
}

static char *pages_of(const struct span *span)
{
    return (char *)chunk_of(span) + (span - chunk_of(span)->spans) * PAGE_BYTES_MIN;
}

static struct chunk *chunk_new(size_t bytes)
{
    char *start =
        mmap(NULL, bytes + CHUNK_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (start == MAP_FAILED)
        return NULL;
    char *chunk = (char *)chunk_of(start + CHUNK_BYTES);
    munmap(start, (size_t)(chunk - start));
    if (chunk < start + CHUNK_BYTES)
        munmap(chunk + bytes, (size_t)(start + CHUNK_BYTES - chunk));
    return (void *)chunk;
}

/* The first call makes the lists, because libraries call malloc() before any constructor. */
static void lock_heap(void)
{
    pthread_mutex_lock(&heap.mutex);
    for (unsigned i = 0; heap.warm[CLASSES - 1].next == NULL; i++) {
        list_init(&heap.warm[i]);
        list_init(&heap.cold[i]);
        list_init(&heap.with_room[i]);
    }
}

/* -- Spans and pages. The caller holds the mutex. -- */

static bool add_chunk(void)
{
    struct chunk *chunk = chunk_new(CHUNK_BYTES);
    if (chunk == NULL)
        return false;
    madvise(chunk, CHUNK_BYTES, MADV_NOHUGEPAGE); /* huge pages would fill cold spans */
    heap.next = chunk->pages;
    heap.end = (char *)chunk + CHUNK_BYTES;
    return true;
}

/* Step 3, for about so many bytes. The classes take turns. Unlocks the mutex meanwhile. */
static void cool_spans(size_t bytes, size_t spans_max)
{
    for (size_t done = 0; done < bytes && heap.warm_bytes > WARM_BYTES; spans_max--) {
        if (spans_max == 0) {
            pthread_cond_signal(&heap.is_needed);
            return;
        }
        do
            heap.cooled = (heap.cooled + 1) % CLASSES;
        while (list_empty(&heap.warm[heap.cooled]));
        struct span *span = list_entry(heap.warm[heap.cooled].next, struct span, link);
        list_remove(&span->link);
        heap.warm_bytes -= span->block_bytes;
        done += span->block_bytes;
        pthread_mutex_unlock(&heap.mutex);
        if (madvise(pages_of(span), span->block_bytes, MADV_DONTNEED) != 0)
            memset(pages_of(span), 0, span->block_bytes);
        pthread_mutex_lock(&heap.mutex);
        list_append(&heap.cold[class_of(span->block_bytes)], &span->link);
    }
}

static struct span *take_span(size_t bytes, bool *is_zero)
{
    struct list *list = &heap.warm[class_of(bytes)];
    *is_zero = list_empty(list);
    if (*is_zero) {
        cool_spans(bytes, COOLED_SPANS);
        list = &heap.cold[class_of(bytes)];
    } else {
        heap.warm_bytes -= bytes;
    }
    struct span *span;
    if (!list_empty(list)) {
        span = list_entry(list->prev, struct span, link);
        list_remove(&span->link);
    } else if ((uintptr_t)heap.end - (uintptr_t)heap.next >= bytes || add_chunk()) {
        span = span_of(heap.next);
        heap.next += bytes;
    } else {
        return NULL;
    }
    *span = (struct span){.block_bytes = bytes};
    list_init(&span->link);
    return span;
}

static void put_block(struct free_block **first, void *memory)
{
    *(struct free_block *)memory = (struct free_block){*first};
    *first = memory;
}

/* bytes: from rounded_bytes() */
static void *take_block(size_t bytes, bool *is_zero)
{
    struct list *with_room = &heap.with_room[class_of(bytes)];
    const size_t page = page_bytes();
    if (bytes >= page || list_empty(with_room)) {
        struct span *span = take_span(MAX(bytes, page), is_zero);
        if (span == NULL)
            return NULL;
        if (bytes >= page) {
            span->n_used = 1;
            return pages_of(span);
        }
        span->block_bytes = bytes;
        for (size_t at = page - page % bytes; at > 0; at -= bytes)
            put_block(&span->unused, pages_of(span) + at - bytes);
        list_append(with_room, &span->link);
    }
    struct span *span = list_entry(with_room->next, struct span, link);
    struct free_block *block = span->unused;
    span->unused = block->next;
    span->n_used++;
    if (span->unused == NULL)
        list_remove(&span->link);
    *is_zero = false;
    return block;
}

static void give_block(void *block)
{
    struct span *span = span_of(block);
    must(span->n_used > 0);
    if (--span->n_used > 0) {
        if (span->unused == NULL)
            list_append(&heap.with_room[class_of(span->block_bytes)], &span->link);
        put_block(&span->unused, block);
        return;
    }
    list_remove(&span->link);
    span->block_bytes = MAX(span->block_bytes, page_bytes());
    list_append(&heap.warm[class_of(span->block_bytes)], &span->link);
    heap.warm_bytes += span->block_bytes;
    if (heap.warm_bytes > WARM_BYTES)
        pthread_cond_signal(&heap.too_warm);
}

/* -- The thread of step 3 -- */

static void *run_cooling(void *unused)
{
    pthread_mutex_lock(&heap.mutex);
    for (;;) {
        cool_spans(SIZE_MAX, SIZE_MAX);
        pthread_cond_wait(&heap.too_warm, &heap.mutex);
        struct timespec until;
        clock_gettime(CLOCK_MONOTONIC, &until);
        until.tv_sec += (until.tv_nsec + WARM_NS) / SECOND_NS;
        until.tv_nsec = (until.tv_nsec + WARM_NS) % SECOND_NS;
        pthread_cond_clockwait(&heap.is_needed, &heap.mutex, CLOCK_MONOTONIC, &until);
    }
    return unused;
}

__attribute__((constructor)) static void start_cooling(void)
{
    pthread_t thread;
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pthread_create(&thread, NULL, run_cooling, NULL);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}

/* -- The functions of the C library -- */

static struct cache *cache_of(size_t bytes)
{
    return bytes <= CACHED_BYTES_MAX ? &caches[class_of(bytes)] : NULL;
}

static void cache_put(struct cache *cache, void *block)
{
    must(cache->first != block);
    put_block(&cache->first, block);
    cache->n++;
}

static void *cache_take(struct cache *cache)
{
    struct free_block *block = cache->first;
    *cache = (struct cache){block->next, cache->n - 1};
    return block;
}

static void *allocate(size_t wanted, bool *is_zero)
{
    const size_t bytes = rounded_bytes(MIN(wanted, PTRDIFF_MAX / 2)); /* no system has that much */
    struct cache *cache = cache_of(bytes);
    void *block = NULL;
    *is_zero = bytes > SPAN_BYTES_MAX;
    if (cache != NULL && cache->n > 0)
        return cache_take(cache);
    lock_heap();
    if (bytes <= SPAN_BYTES_MAX)
        block = take_block(bytes, is_zero);
    else
        cool_spans(bytes, COOLED_SPANS);
    while (cache != NULL && cache->n < CACHED_BLOCKS / 2 &&
           !list_empty(&heap.with_room[class_of(bytes)])) {
        cache_put(cache, take_block(bytes, &(bool){false}));
        for (size_t at = 0; at < MIN(bytes, PREFETCHED_BYTES); at += 64)
            __builtin_prefetch((char *)cache->first + at, 1);
    }
    pthread_mutex_unlock(&heap.mutex);
    struct chunk *chunk = bytes > SPAN_BYTES_MAX ? chunk_new(sizeof *chunk + bytes) : NULL;
    if (chunk != NULL)
        span_of(block = chunk->pages)->block_bytes = bytes;
    if (block == NULL)
        errno = ENOMEM;
    return block;
}

EXPORTED void *malloc(size_t bytes)
{
    return allocate(bytes, &(bool){false});
}

EXPORTED void *calloc(size_t n, size_t size)
{
    size_t bytes;
    bool is_zero;
    void *block = allocate(__builtin_mul_overflow(n, size, &bytes) ? SIZE_MAX : bytes, &is_zero);
    return block == NULL || is_zero ? block : memset(block, 0, bytes);
}

EXPORTED size_t malloc_usable_size(void *block)
{
    return block == NULL ? 0 : span_of(block)->block_bytes;
}

EXPORTED void free(void *block)
{
    if (block == NULL)
        return;
    const size_t bytes = span_of(block)->block_bytes;
    must(bytes != 0);
    struct cache *cache = cache_of(bytes);
    if (cache != NULL && cache->n < CACHED_BLOCKS) {
        cache_put(cache, block);
    } else if (bytes <= SPAN_BYTES_MAX) {
        pthread_mutex_lock(&heap.mutex);
        give_block(block);
        while (cache != NULL && cache->n > CACHED_BLOCKS / 2)
            give_block(cache_take(cache));
        pthread_mutex_unlock(&heap.mutex);
    } else {
        munmap(chunk_of(block), sizeof(struct chunk) + bytes);
    }
}

EXPORTED void *realloc(void *old, size_t bytes)
{
    const size_t had = malloc_usable_size(old);
    if (bytes > 0 && bytes <= had && rounded_bytes(bytes) == had)
        return old;
    void *block = bytes == 0 && old != NULL ? NULL : malloc(bytes);
    const size_t has = malloc_usable_size(block), head = sizeof(struct chunk);
    if (MIN(had, has) > SPAN_BYTES_MAX) { /* a copy would take milliseconds */
        if (mremap(chunk_of(old), head + had, head + has, MREMAP_MAYMOVE | MREMAP_FIXED,
                   chunk_of(block)) == MAP_FAILED)
            return NULL; /* `block` may be unmapped already, so it cannot be freed */
        span_of(block)->block_bytes = has;
        return block;
    }
    if (block != NULL && old != NULL)
        memcpy(block, old, MIN(had, bytes));
    if (block != NULL || bytes == 0)
        free(old);
    return block;
}

/* The blocks of a page follow each other, so a size decides their alignment. More than a page is
 * refused. */
EXPORTED void *aligned_alloc(size_t alignment, size_t bytes)
{
    const bool is_possible = alignment <= page_bytes() && bytes <= PTRDIFF_MAX;
    return malloc(is_possible ? roundup(MAX(bytes, 1), MAX(alignment, 1)) : SIZE_MAX);
}

EXPORTED void *memalign(size_t alignment, size_t bytes)
{
    return aligned_alloc(alignment, bytes);
}

EXPORTED void *valloc(size_t bytes)
{
    return aligned_alloc(page_bytes(), bytes);
}

EXPORTED void *pvalloc(size_t bytes)
{
    return valloc(bytes);
}

EXPORTED int posix_memalign(void **block, size_t alignment, size_t bytes)
{
    void *aligned = aligned_alloc(alignment, bytes);
    if (aligned != NULL)
        *block = aligned;
    return aligned == NULL ? ENOMEM : 0;
}
