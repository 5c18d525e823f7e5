/* A segment is a memory file with sums, which clients can map. Clients can neither write to it nor
 * resize it: it is sealed, or its descriptor can only be read. Each segment is a file of its own,
 * so that no client gets a descriptor of the sums of others. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/list.h"

struct segment {
    struct list link; /* for the owner's list */
    uint64_t id;
    int fd;         /* the descriptor that clients get */
    uint64_t bytes; /* length of the file, in whole pages */
    unsigned char *data;
    bool is_exposed; /* a client that has left can read the segment, so it is not reused */
};

/* A folder in memory whose segments survive the process, as the ranges of an area do. */
struct segment_folder {
    int fd;            /* descriptor of the folder, borrowed */
    struct list freed; /* struct segment.link: they keep their files until segments_end_freed() */
};

/* Returns a zeroed segment, or NULL when memory or descriptors are lacking. folder: NULL for a
 * segment that ends with the process. */
struct segment *segment_new(const struct segment_folder *folder, uint64_t id, uint64_t bytes);

/* Opens a segment of an earlier process. NULL: there is no file with so many bytes, or no
 * memory. */
struct segment *segment_open(const struct segment_folder *folder, uint64_t id, uint64_t bytes);

/* Clients keep their mappings of the segment. folder: NULL frees it at once. segment may be
 * NULL. */
void segment_free(struct segment_folder *folder, struct segment *segment);

/* Unmaps the freed segments of the folder. remove: deletes their files, too. */
void segments_end_freed(struct segment_folder *folder, bool remove);

/* Returns the id of the segment with this file name. 0: the file is no segment. */
uint64_t segment_id(const char *name);
