/* A segment is a memory file with sums, which clients can map. Clients can neither write to it nor
 * resize it: it is sealed. Each segment is a file of its own,
 * so that no client gets a descriptor of the sums of others. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/list.h"

struct segment {
    struct list link; /* entry in the owner's list */
    uint64_t id;
    int fd;         /* the descriptor that clients get */
    uint64_t bytes; /* length of the file, in whole pages */
    unsigned char *data;
    bool is_exposed; /* a client that has left can read the segment, so it is not reused */
};

/* Returns a zeroed segment, or NULL when memory or descriptors are lacking. */
struct segment *segment_new(uint64_t id, uint64_t bytes);

/* Clients keep their mappings of the segment. */
void segment_free(struct segment *segment);
