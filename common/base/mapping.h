/* A mapping is memory of another process that this process reads. The server maps the buffers of
 * its clients, and clients map the segments of the server.
 *
 * The other process can write to the memory at any time. So read a value only once, and check the
 * copy. The memory cannot disappear, because a client's memfd that can shrink is refused. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "base/error.h"
#include "base/must.h"

struct mapping {
    const unsigned char *data;
    uint64_t bytes;
    atomic_uint refs; /* number of references; any thread can change it */
    /* Totals from which the last reference subtracts this mapping; NULL: none. */
    atomic_uint_fast64_t *all_bytes;
    atomic_size_t *all_mappings;
};

/* Checks that fd is a memfd of at least `bytes` that cannot shrink. A file that was opened only for
 * reading may shrink. Its owner must be trusted: reading would then end the process. */
MUST_USE enum code mapping_check(int fd, uint64_t bytes, struct error *error);

/* Makes a memfd of zeros that nobody can resize, and maps it for reading. *fd: its descriptor, the
 * caller's. NULL: there is no memory or no descriptor. */
struct mapping *mapping_make(uint64_t bytes, int *fd);

/* Maps `bytes` of the memfd and sets *mapping, with one reference. The caller may close fd at once.
 * The memory is read-only.
 * CODE_INVALID_ARGUMENT: see mapping_check(). CODE_RESOURCE_EXHAUSTED: memory or address space is
 * lacking. */
MUST_USE enum code mapping_of_file(int fd, uint64_t bytes, struct mapping **mapping,
                                   struct error *error);

void mapping_ref(struct mapping *mapping);

/* Unmaps the memory with the last reference. mapping may be NULL. */
void mapping_unref(struct mapping *mapping);

/* Is [offset, offset + bytes) a part of the mapping? */
bool mapping_holds(const struct mapping *mapping, uint64_t offset, uint64_t bytes);
