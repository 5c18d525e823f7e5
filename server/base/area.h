/* An area is one large file that is mapped as a whole. Its ranges are memory that survives the
 * process. The file is sparse: only ranges in use take memory.
 *
 * A range that is given back keeps its contents until area_reuse(). So a process that is killed
 * before it has noted the end of a range finds the range unchanged. An area is not thread-safe. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/error.h"
#include "base/must.h"

#define AREA_NONE UINT64_MAX

struct area;

/* Allocates memory for a part of a file in tmpfs. Returns false and sets errno if the file
 * system is full. Memory that is only mapped would end the process then. */
MUST_USE bool area_allocate(int fd, uint64_t start, uint64_t bytes);

/* Maps anonymous memory; 2 MiB and more begin at a huge page. only_addresses: the mapping has no
 * memory, and the caller replaces it. NULL: memory is lacking. */
void *area_map_anonymous(uint64_t bytes, bool only_addresses);

/* Makes an area without a file, which has no ranges. NULL: no memory. */
struct area *area_new(void);

/* Maps the file, which becomes at least `bytes` long. All of it is free. fd is borrowed until
 * area_free(). */
MUST_USE enum code area_open(struct area *area, int fd, uint64_t bytes, struct error *error);

/* Unmaps the file, which keeps its contents. NULL is allowed. */
void area_free(struct area *area);

/* Returns a free range of whole pages, or NULL when memory is lacking. Ranges of 2 MiB and more
 * begin at a huge page. */
void *area_take(struct area *area, uint64_t bytes);
void area_give(struct area *area, void *range, uint64_t bytes);

/* Frees the memory of all ranges that were given back. */
void area_reuse(struct area *area);

/* Takes the range at the offset. Returns NULL if a part of it is not free. */
void *area_claim(struct area *area, uint64_t offset, uint64_t bytes);

/* Frees the memory of all that is not in use, after the claims of a new process. */
void area_trim(struct area *area);

/* The offset of a pointer in the file. AREA_NONE: it does not point into the area. */
uint64_t area_offset(const struct area *area, const void *pointer);
