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

#include "base/list.h"

enum {
    AREA_PAGE = 4096,
    AREA_HUGE_PAGE = 2 << 20
};

struct extent {
    struct list link;
    uint64_t start;
    uint64_t end;
};

struct area {
    int fd;
    unsigned char *data; /* NULL: no file */
    uint64_t bytes;
    struct list unused; /* free ranges, ascending; two of them never touch */
    struct list given;  /* ranges that area_reuse() will free */
};

/* tmpfs allocates page by page until it is full, and then frees all of them. So look first. */
bool area_allocate(int fd, uint64_t start, uint64_t bytes)
{
    struct statfs system;
    if (fstatfs(fd, &system) != 0)
        return false;
    if (system.f_blocks > 0 && system.f_bavail < bytes / (uint64_t)system.f_bsize) {
        errno = ENOSPC;
        return false;
    }
    return fallocate(fd, FALLOC_FL_KEEP_SIZE, (off_t)start, (off_t)bytes) == 0;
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
    list_init(&area->given);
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
    madvise(data, bytes, MADV_HUGEPAGE); /* without huge pages the area is only slower */
    area->fd = fd;
    area->data = data;
    area->bytes = bytes;
    list_append(&area->unused, &all->link);
    return CODE_OK;
}

void area_free(struct area *area)
{
    if (area == NULL)
        return;
    list_move(&area->unused, &area->given);
    list_each (link, &area->unused)
        extent_free(list_entry(link, struct extent, link));
    if (area->data != NULL)
        munmap(area->data, area->bytes);
    free(area);
}

/* Takes [start, end) out of the extent. Returns false if memory is lacking. */
static bool extent_cut(struct extent *extent, uint64_t start, uint64_t end)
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
        extent_free(extent);
    }
    return true;
}

void *area_take(struct area *area, uint64_t bytes)
{
    uint64_t align = bytes >= AREA_HUGE_PAGE ? AREA_HUGE_PAGE : AREA_PAGE;
    list_each (link, &area->unused) {
        struct extent *extent = list_entry(link, struct extent, link);
        uint64_t start = (extent->start + align - 1) / align * align;
        if (start >= extent->end || bytes > extent->end - start)
            continue;
        if (!area_allocate(area->fd, start, bytes) || !extent_cut(extent, start, start + bytes))
            return NULL;
        return area->data + start;
    }
    return NULL;
}

void area_give(struct area *area, void *range, uint64_t bytes)
{
    uint64_t start = area_offset(area, range);
    must(start != AREA_NONE && bytes <= area->bytes - start);
    struct extent *extent = extent_new(start, start + bytes);
    if (extent != NULL) /* else the range is lost until the next process opens the area */
        list_append(&area->given, &extent->link);
}

static void extent_punch(const struct area *area, const struct extent *extent)
{
    /* A failure only wastes memory. */
    (void)fallocate(area->fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)extent->start,
                    (off_t)(extent->end - extent->start));
}

/* Adds the extent to the unused ones, and joins it with its neighbours. */
static void extent_insert(struct area *area, struct extent *extent)
{
    struct list *after = area->unused.next;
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
    }
}

void area_reuse(struct area *area)
{
    list_each (link, &area->given) {
        struct extent *extent = list_entry(link, struct extent, link);
        extent_punch(area, extent);
        list_remove(link);
        extent_insert(area, extent);
    }
}

void *area_claim(struct area *area, uint64_t offset, uint64_t bytes)
{
    list_each (link, &area->unused) {
        struct extent *extent = list_entry(link, struct extent, link);
        if (offset < extent->start || offset >= extent->end)
            continue;
        if (bytes > extent->end - offset || !extent_cut(extent, offset, offset + bytes))
            return NULL;
        return area->data + offset;
    }
    return NULL;
}

void area_trim(struct area *area)
{
    list_each (link, &area->unused)
        extent_punch(area, list_entry(link, struct extent, link));
}

uint64_t area_offset(const struct area *area, const void *pointer)
{
    uintptr_t start = (uintptr_t)area->data;
    uintptr_t at = (uintptr_t)pointer;
    return area->data != NULL && at >= start && at - start < area->bytes ? at - start : AREA_NONE;
}
