#include "base/area.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "base/heap.h"

enum {
    AREA_PAGE = 4096,
    AREA_HUGE_PAGE = 2 << 20,
    /* A range with huge pages costs two mappings, so it must have this fraction of the file. At
     * most a 16th of the file is in use, so there are at most 8192 such ranges. */
    HUGE_RANGES = 16 * 8192,
    TRASH_PIECE = 16 << 20,
    ZONES = 4096,  /* equal parts of a file: see area.near */
    SIZES = 64 * 4 /* four to each power of two, as in a pool */
};

struct extent {
    struct list link;       /* area.unused or trash.ranges */
    struct heap_node given; /* area.given */
    uint64_t start;
    uint64_t end;
    struct area *area; /* in the trash: whose range it is; NULL: start and end are addresses */
    uint64_t freed;    /* in the trash: bytes from `start` on that are freed */
    struct list *last; /* in the trash: the last range of the piece that begins here, or NULL */
    void (*free_thing)(void *thing); /* see trash_call(); `start` is then the thing */
};

struct area {
    int fd;              /* -1: anonymous memory */
    unsigned char *data; /* NULL: no file */
    uint64_t bytes;
    uint64_t old_bytes;            /* length of the file before area_open() */
    struct list unused;            /* free ranges, ascending; two of them never touch */
    struct heap given;             /* ranges that area_reuse() will free, by their start */
    uint64_t range_max;            /* area_take() gives no longer range */
    struct list *too_short[SIZES]; /* by size: a search can begin behind this free range, or NULL */
    struct list *near[ZONES];      /* by offset: where area_claim() begins to search, or NULL */
    bool has_near;                 /* false: `near` may name ranges that have ended */
};

/* tmpfs allocates page by page until it is full, and then frees all of them. So look first. */
static bool has_room(int fd, uint64_t bytes)
{
    struct statfs system;
    if (fstatfs(fd, &system) != 0)
        return false;
    if (system.f_blocks > 0 && system.f_bavail < bytes / (uint64_t)system.f_bsize) {
        errno = ENOSPC;
        return false;
    }
    return true;
}

bool area_allocate(int fd, uint64_t start, uint64_t bytes)
{
    return has_room(fd, bytes) &&
           fallocate(fd, FALLOC_FL_KEEP_SIZE, (off_t)start, (off_t)bytes) == 0;
}

bool area_reserve(int fd, uint64_t start, uint64_t bytes)
{
    const bool can_populate = madvise(NULL, 0, MADV_POPULATE_WRITE) == 0;
    return can_populate ? has_room(fd, bytes) : area_allocate(fd, start, bytes);
}

bool area_populate(void *data, uint64_t bytes)
{
    const uint64_t before = (uintptr_t)data % AREA_PAGE;
    return madvise((char *)data - before, before + bytes, MADV_POPULATE_WRITE) == 0 ||
           errno == EINVAL; /* area_reserve() has allocated them */
}

void *area_map_anonymous(uint64_t n, bool only_addresses)
{
    size_t extra = n >= AREA_HUGE_PAGE ? AREA_HUGE_PAGE : 0;
    if (n > SIZE_MAX - extra)
        return NULL;
    char *p = mmap(NULL, n + extra, only_addresses ? PROT_NONE : PROT_READ | PROT_WRITE,
                   MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (p == MAP_FAILED)
        return NULL;
    if (extra == 0)
        return p;
    size_t head = (extra - (uintptr_t)p % AREA_HUGE_PAGE) % AREA_HUGE_PAGE;
    if (head > 0)
        munmap(p, head);
    if (head < extra)
        munmap(p + head + n, extra - head);
    madvise(p + head, n, MADV_HUGEPAGE); /* without huge pages the block is only slower */
    return p + head;
}

struct area *area_new(void)
{
    struct area *area = calloc(1, sizeof *area);
    if (area == NULL)
        return NULL;
    list_init(&area->unused);
    area->range_max = UINT64_MAX;
    return area;
}

static struct extent *extent_new(uint64_t start, uint64_t end)
{
    struct extent *extent = malloc(sizeof *extent);
    if (extent != NULL)
        *extent = (struct extent){.start = start, .end = end};
    return extent;
}

static void extent_free(struct extent *extent)
{
    list_remove(&extent->link);
    free(extent);
}

enum code area_open(struct area *area, int fd, uint64_t bytes, struct error *error)
{
    struct stat file;
    if (fstat(fd, &file) != 0)
        return error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno));
    if ((uint64_t)file.st_size > bytes)
        bytes = (uint64_t)file.st_size;
    bytes = (bytes + AREA_HUGE_PAGE - 1) / AREA_HUGE_PAGE * AREA_HUGE_PAGE;
    if (ftruncate(fd, (off_t)bytes) != 0)
        return error_set(error, CODE_UNAVAILABLE, "cannot make it %" PRIu64 " bytes long: %s",
                         bytes, strerror(errno));
    struct extent *all = extent_new(0, bytes);
    void *room = all == NULL ? NULL : area_map_anonymous(bytes, true);
    void *data = room == NULL
                     ? MAP_FAILED
                     : mmap(room, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, 0);
    if (data == MAP_FAILED) {
        if (room != NULL)
            munmap(room, bytes);
        free(all);
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "cannot map %" PRIu64 " bytes", bytes);
    }
    madvise(data, bytes, MADV_NOHUGEPAGE); /* see advise_huge_pages() */
    area->fd = fd;
    area->data = data;
    area->bytes = bytes;
    area->old_bytes = (uint64_t)file.st_size;
    list_append(&area->unused, &all->link);
    return CODE_OK;
}

struct area *area_new_anonymous(uint64_t bytes, uint64_t range_max)
{
    struct area *area = area_new();
    struct extent *all = area == NULL ? NULL : extent_new(0, bytes);
    void *data = all == NULL ? MAP_FAILED
                             : mmap(NULL, bytes, PROT_READ | PROT_WRITE,
                                    MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (data == MAP_FAILED) {
        free(all);
        free(area);
        return NULL;
    }
    madvise(data, bytes, MADV_NOHUGEPAGE); /* huge pages would fill the gaps */
    madvise(data, bytes, MADV_DONTDUMP);
    *area = (struct area){.fd = -1, .data = data, .bytes = bytes, .range_max = range_max};
    list_init(&area->unused);
    list_append(&area->unused, &all->link);
    return area;
}

void area_free(struct area *area)
{
    if (area == NULL)
        return;
    for (struct heap_node *first; (first = heap_first(&area->given)) != NULL;) {
        heap_remove(&area->given, first);
        free(list_entry(first, struct extent, given));
    }
    list_each (link, &area->unused)
        extent_free(list_entry(link, struct extent, link));
    if (area->data != NULL)
        munmap(area->data, area->bytes);
    free(area);
}

/* A huge page must lie within one range. Else it would fill a gap, with memory that is in no
 * account and that nobody frees. Without huge pages, a range is only slower. */
static void advise_huge_pages(const struct area *area, uint64_t start, uint64_t bytes, int advice)
{
    if (area->fd >= 0 && start % AREA_HUGE_PAGE == 0 && bytes >= AREA_HUGE_PAGE &&
        bytes >= area->bytes / HUGE_RANGES)
        madvise(area->data + start, bytes / AREA_HUGE_PAGE * AREA_HUGE_PAGE, advice);
}

/* Takes [start, end) out of the extent. Returns false if memory is lacking. */
static bool extent_cut(struct area *area, struct extent *extent, uint64_t start, uint64_t end)
{
    if (start > extent->start && end < extent->end) {
        struct extent *rest = extent_new(end, extent->end);
        if (rest == NULL)
            return false;
        list_append(extent->link.next, &rest->link); /* behind the extent */
        extent->end = start;
    } else if (start > extent->start) {
        extent->end = start;
    } else if (end < extent->end) {
        extent->start = end;
    } else {
        for (size_t i = 0; i < SIZES; i++)
            if (area->too_short[i] == &extent->link)
                area->too_short[i] = extent->link.prev;
        extent_free(extent);
    }
    return true;
}

/* One step can take thousands of ranges, so it must not look at all gaps for each of them. */
void *area_take(struct area *area, uint64_t bytes)
{
    if (area == NULL || bytes > area->range_max)
        return NULL;
    const unsigned exponent = 63 - (unsigned)__builtin_clzll(bytes | AREA_PAGE);
    struct list **passed = &area->too_short[exponent * 4 + (bytes >> (exponent - 2)) % 4];
    uint64_t align = bytes >= AREA_HUGE_PAGE ? AREA_HUGE_PAGE : AREA_PAGE;
    area->has_near = false;
    if (*passed == NULL)
        *passed = &area->unused;
    for (; (*passed)->next != &area->unused; *passed = (*passed)->next) {
        struct extent *extent = list_entry((*passed)->next, struct extent, link);
        uint64_t start = (extent->start + align - 1) / align * align;
        if (start >= extent->end || bytes > extent->end - start)
            continue;
        if ((area->fd >= 0 && !area_reserve(area->fd, start, bytes)) ||
            !extent_cut(area, extent, start, start + bytes))
            return NULL;
        advise_huge_pages(area, start, bytes, MADV_HUGEPAGE);
        return area->data + start;
    }
    return NULL;
}

void area_give(struct area *area, void *range, uint64_t bytes)
{
    uint64_t start = area_offset(area, range);
    must(start != AREA_NONE && bytes <= area->bytes - start);
    advise_huge_pages(area, start, bytes, MADV_NOHUGEPAGE);
    struct extent *extent = extent_new(start, start + bytes);
    if (extent != NULL) /* else the range is lost until the next process opens the area */
        heap_insert(&area->given, &extent->given, start);
}

static void extent_punch(const struct area *area, const struct extent *extent)
{
    /* A failure only wastes memory. */
    if (area->fd < 0)
        trash_release_pages(area->data + extent->start, extent->end - extent->start);
    else
        (void)fallocate(area->fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)extent->start,
                        (off_t)(extent->end - extent->start));
}

/* Adds the extent to the unused ones, and joins it with its neighbours. The search for its place
 * can begin at `after`, if that is not NULL. Returns the link of the joined extent. */
static struct list *extent_insert(struct area *area, struct extent *extent, struct list *after)
{
    area->has_near = false;
    memset(area->too_short, 0, sizeof area->too_short);
    if (after == NULL || list_entry(after, struct extent, link)->start > extent->start)
        after = area->unused.next;
    while (after != &area->unused && list_entry(after, struct extent, link)->start < extent->start)
        after = after->next;
    list_append(after, &extent->link);
    struct extent *next = list_entry(after, struct extent, link);
    if (after != &area->unused && next->start == extent->end) {
        extent->end = next->end;
        extent_free(next);
    }
    struct extent *before = list_entry(extent->link.prev, struct extent, link);
    if (extent->link.prev != &area->unused && before->end == extent->start) {
        before->end = extent->end;
        extent_free(extent);
        return &before->link;
    }
    return &extent->link;
}

/* Returns false if the extent is to be freed now. */
static bool trash_add(struct trash *trash, struct extent *extent)
{
    const uint64_t bytes = extent->end - extent->start;
    if (trash != NULL && bytes > trash->allowance) {
        list_append(&trash->ranges, &extent->link);
        trash->bytes += bytes;
        return true;
    }
    if (trash != NULL)
        trash->allowance -= bytes;
    return false;
}

void trash_unmap(struct trash *trash, void *data, uint64_t bytes)
{
    struct extent *extent = extent_new((uintptr_t)data, (uintptr_t)data + bytes);
    if (extent != NULL && trash_add(trash, extent))
        return;
    munmap(data, bytes);
    free(extent);
}

void trash_call(struct trash *trash, void end(void *thing), void *thing, uint64_t bytes)
{
    struct extent *extent = extent_new((uintptr_t)thing, (uintptr_t)thing + bytes);
    if (extent != NULL)
        extent->free_thing = end;
    if (extent != NULL && trash_add(trash, extent))
        return;
    end(thing);
    free(extent);
}

void trash_release_pages(void *block, uint64_t bytes)
{
    const uintptr_t page = (uintptr_t)getpagesize(), end = ((uintptr_t)block + bytes) / page * page;
    for (uintptr_t at = ((uintptr_t)block + page - 1) / page * page; at < end; at += TRASH_PIECE)
        madvise((void *)at, end - at < TRASH_PIECE ? end - at : TRASH_PIECE, MADV_DONTNEED);
}

static struct extent next_piece(const struct extent *extent)
{
    const uint64_t start = extent->start + extent->freed;
    const bool is_last = extent->end - start <= TRASH_PIECE || extent->free_thing != NULL;
    return (struct extent){.start = start, .end = is_last ? extent->end : start + TRASH_PIECE};
}

const struct list *trash_begin_piece(struct trash *trash)
{
    uint64_t bytes = 0;
    for (struct list *link = trash->ranges.next; link != &trash->ranges; link = link->next) {
        const struct extent *extent = list_entry(link, struct extent, link);
        bytes += extent->end - extent->start - extent->freed;
        if (bytes > TRASH_PIECE)
            break;
        list_entry(trash->ranges.next, struct extent, link)->last = link;
    }
    return trash->ranges.next;
}

void trash_free_piece(const struct list *first)
{
    const struct list *last = list_entry(first, struct extent, link)->last;
    for (const struct list *link = first;; link = link->next) {
        const struct extent *extent = list_entry(link, struct extent, link);
        const struct extent piece = next_piece(extent);
        if (extent->free_thing != NULL)
            extent->free_thing((void *)(uintptr_t)extent->start);
        else if (extent->area != NULL)
            extent_punch(extent->area, &piece);
        else
            munmap((void *)(uintptr_t)piece.start, piece.end - piece.start);
        if (last == NULL || link == last)
            return;
    }
}

void trash_end_piece(struct trash *trash)
{
    const struct list *last = list_entry(trash->ranges.next, struct extent, link)->last;
    struct list *after = NULL;
    for (bool is_last = false; !is_last;) {
        struct extent *extent = list_entry(trash->ranges.next, struct extent, link);
        const struct extent piece = next_piece(extent);
        is_last = last == NULL || last == &extent->link;
        trash->bytes -= piece.end - piece.start;
        extent->freed += piece.end - piece.start;
        if (piece.end < extent->end)
            return;
        list_remove(&extent->link);
        if (extent->area != NULL)
            after = extent_insert(extent->area, extent, after);
        else
            free(extent);
    }
}

/* In ascending order, one pass finds all places. A client can make 100,000 gaps at a time. */
void area_reuse(struct area *area, struct trash *trash)
{
    struct list *after = NULL;
    for (struct heap_node *first; (first = heap_first(&area->given)) != NULL;) {
        struct extent *extent = list_entry(first, struct extent, given);
        heap_remove(&area->given, first);
        extent->area = area;
        if (trash_add(trash, extent))
            continue;
        extent_punch(area, extent);
        after = extent_insert(area, extent, after);
    }
}

/* Returns the first free range that ends behind the offset, or the head of the list. A client can
 * leave 100,000 gaps, so the search begins where an earlier one has ended nearby. */
static struct list *find_extent(struct area *area, uint64_t offset)
{
    struct list *const head = &area->unused;
    const size_t zone = offset / (area->old_bytes / ZONES + 1);
    struct list *link = NULL;
    if (!area->has_near)
        memset(area->near, 0, sizeof area->near);
    area->has_near = true;
    for (size_t i = zone + 1; link == NULL; i--)
        link = i == 0 ? head : area->near[i - 1];
    while (link != head && list_entry(link, struct extent, link)->start > offset)
        link = link->prev;
    link = link == head ? head->next : link;
    while (link != head && list_entry(link, struct extent, link)->end <= offset)
        link = link->next;
    return area->near[zone] = link;
}

void *area_claim(struct area *area, uint64_t offset, uint64_t bytes)
{
    if (offset > area->old_bytes || bytes > area->old_bytes - offset)
        return NULL;
    struct list *link = find_extent(area, offset);
    struct extent *extent = list_entry(link, struct extent, link);
    if (link == &area->unused || offset < extent->start || bytes > extent->end - offset)
        return NULL;
    for (size_t i = 0; bytes == extent->end - extent->start && i < ZONES; i++)
        if (area->near[i] == link) /* the extent ends */
            area->near[i] = link->prev;
    if (!extent_cut(area, extent, offset, offset + bytes))
        return NULL;
    advise_huge_pages(area, offset, bytes, MADV_HUGEPAGE);
    return area->data + offset;
}

void area_trim(struct area *area)
{
    list_each (link, &area->unused)
        extent_punch(area, list_entry(link, struct extent, link));
}

uint64_t area_offset(const struct area *area, const void *pointer)
{
    uintptr_t start = area == NULL ? 0 : (uintptr_t)area->data;
    uintptr_t at = (uintptr_t)pointer;
    return start != 0 && at >= start && at - start < area->bytes ? at - start : AREA_NONE;
}
