#include "base/segment.h"

#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/area.h"

#define SEGMENT_NAME "sums-%" PRIu64

enum {
    PAGE = 4096,
    NAME_BYTES = 32,
    SEALS = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_FUTURE_WRITE | F_SEAL_SEAL
};

static const char *segment_name(char name[static NAME_BYTES], uint64_t id)
{
    snprintf(name, NAME_BYTES, SEGMENT_NAME, id);
    return name;
}

uint64_t segment_id(const char *name)
{
    char same[NAME_BYTES];
    uint64_t id = 0;
    return sscanf(name, SEGMENT_NAME, &id) == 1 && strcmp(name, segment_name(same, id)) == 0 ? id
                                                                                             : 0;
}

/* Returns the descriptor, or -1. */
static int segment_file(const struct segment_folder *folder, uint64_t id, int flags)
{
    char name[NAME_BYTES];
    return openat(folder->fd, segment_name(name, id), flags | O_CLOEXEC | O_NOFOLLOW, 0600);
}

static void segment_unlink(const struct segment_folder *folder, uint64_t id)
{
    char name[NAME_BYTES];
    unlinkat(folder->fd, segment_name(name, id), 0);
}

/* Takes fd. is_ready: false if fd is not valid or its file is too short; then returns NULL. */
static struct segment *map_segment(const struct segment_folder *folder, int fd, bool is_ready,
                                   uint64_t id, uint64_t bytes)
{
    struct segment *s = is_ready ? malloc(sizeof *s) : NULL;
    if (s == NULL) {
        if (fd >= 0)
            close(fd);
        return NULL;
    }
    void *data = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    *s = (struct segment){
        .id = id, .fd = fd, .bytes = bytes, .data = data == MAP_FAILED ? NULL : data};
    list_init(&s->link);
    if (folder != NULL) {
        close(fd);
        s->fd = segment_file(folder, id, O_RDONLY);
    }
    if (s->data == NULL || (folder != NULL ? s->fd : fcntl(fd, F_ADD_SEALS, SEALS)) < 0) {
        segment_free(NULL, s);
        return NULL;
    }
    madvise(s->data, bytes, MADV_HUGEPAGE); /* without huge pages the segment is only slower */
    return s;
}

struct segment *segment_new(const struct segment_folder *folder, uint64_t id, uint64_t bytes)
{
    bytes = (bytes + PAGE - 1) / PAGE * PAGE;
    const int fd = folder == NULL
                       ? memfd_create("gradfold-results", MFD_CLOEXEC | MFD_ALLOW_SEALING)
                       : segment_file(folder, id, O_RDWR | O_CREAT | O_EXCL);
    const bool is_ready = fd >= 0 && ftruncate(fd, (off_t)bytes) == 0 &&
                          (folder == NULL || area_allocate(fd, 0, bytes));
    struct segment *s = map_segment(folder, fd, is_ready, id, bytes);
    if (s == NULL && folder != NULL && fd >= 0)
        segment_unlink(folder, id);
    return s;
}

struct segment *segment_open(const struct segment_folder *folder, uint64_t id, uint64_t bytes)
{
    struct stat file = {.st_size = 0};
    const int fd = segment_file(folder, id, O_RDWR);
    const bool is_ready = fd >= 0 && fstat(fd, &file) == 0 && (uint64_t)file.st_size >= bytes;
    return map_segment(folder, fd, is_ready, id, (uint64_t)file.st_size);
}

void segment_free(struct segment_folder *folder, struct segment *segment)
{
    if (segment == NULL)
        return;
    list_remove(&segment->link);
    if (folder != NULL) {
        list_append(&folder->freed, &segment->link);
        return;
    }
    if (segment->data != NULL)
        munmap(segment->data, segment->bytes);
    if (segment->fd >= 0)
        close(segment->fd);
    free(segment);
}

void segments_end_freed(struct segment_folder *folder, bool remove)
{
    list_each (link, &folder->freed) {
        struct segment *segment = list_entry(link, struct segment, link);
        if (remove)
            segment_unlink(folder, segment->id);
        segment_free(NULL, segment);
    }
}
