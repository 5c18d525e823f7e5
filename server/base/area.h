/* An area is one large file that is mapped as a whole. Its ranges are memory that survives the
 * process. The file is sparse: only ranges in use take memory.
 *
 * A range that is given back keeps its contents until area_reuse(). So a process that is killed
 * before it has noted the end of a range finds the range unchanged. An area is not thread-safe. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/error.h"
#include "base/list.h"
#include "base/must.h"

#define AREA_NONE       UINT64_MAX
#define TRASH_ALLOWANCE (UINT64_C(16) << 20) /* the most that one step frees at once */

struct area;

/* Allocates memory for a part of a file in tmpfs. Returns false and sets errno if the file
 * system is full. Memory that is only mapped would end the process then. */
MUST_USE bool area_allocate(int fd, uint64_t start, uint64_t bytes);

/* Prepares a sparse file in tmpfs for area_populate(). Returns false if the file system has no room
 * now. Before Linux 5.14, it allocates the memory at once. */
MUST_USE bool area_reserve(int fd, uint64_t start, uint64_t bytes);

/* Allocates the pages of a mapping that area_reserve() has prepared. That takes about a second
 * for a GiB, so whoever writes the memory does it, piece by piece and on any thread. Returns false
 * if the file system is full. */
MUST_USE bool area_populate(void *data, uint64_t bytes);

/* Mapped memory that nobody needs any more. To free a GiB takes a quarter of a second, so a step
 * frees little and leaves the rest here. It can hold the ranges of only one area at a time. */
struct trash {
    struct list ranges;
    uint64_t bytes;     /* of all ranges */
    uint64_t allowance; /* bytes that may still be freed at once; renewed for each step */
};

/* Unmaps the memory, now or later. trash NULL: now. */
void trash_unmap(struct trash *trash, void *data, uint64_t bytes);

/* Calls end(thing), now or later and on any thread, to free about so many bytes. */
void trash_call(struct trash *trash, void end(void *thing), void *thing, uint64_t bytes);

/* Gives the whole pages in a block back to the system, piece by piece. Other threads would wait
 * while the system takes a large block at once. */
void trash_release_pages(void *block, uint64_t bytes);

/* trash_begin_piece() chooses a part of the first range, which must exist, or several short ranges.
 * Another thread can call trash_free_piece() with the result while ranges are added. Then
 * trash_end_piece() takes the piece out of the trash. */
const struct list *trash_begin_piece(struct trash *trash);
void trash_free_piece(const struct list *first);
void trash_end_piece(struct trash *trash);

/* Maps anonymous memory; 2 MiB and more begin at a huge page. only_addresses: the mapping has no
 * memory, and the caller replaces it. NULL: memory is lacking. */
void *area_map_anonymous(uint64_t bytes, bool only_addresses);

/* Makes an area without a file, which has no ranges. NULL: no memory. */
struct area *area_new(void);

/* Makes an area in anonymous memory, for ranges of at most range_max. A process can have only
 * 65,530 mappings, and gaps between ranges do not split this one. NULL: no addresses are free. */
struct area *area_new_anonymous(uint64_t bytes, uint64_t range_max);

/* Maps the file, which becomes at least `bytes` long. All of it is free. fd is borrowed until
 * area_free(). */
MUST_USE enum code area_open(struct area *area, int fd, uint64_t bytes, struct error *error);

/* Unmaps the file, which keeps its contents. NULL is allowed. */
void area_free(struct area *area);

/* Returns a free range of whole pages, or NULL when memory is lacking. Ranges of 2 MiB and more
 * begin at a huge page. Call area_populate() before you use a page of a file. area may be NULL. */
void *area_take(struct area *area, uint64_t bytes);
void area_give(struct area *area, void *range, uint64_t bytes);

/* Frees the memory of all ranges that were given back, now or later. trash NULL: now. Empty the
 * trash before area_free(). */
void area_reuse(struct area *area, struct trash *trash);

/* Takes the range at the offset. Returns NULL if a part of it is not free, or was not in the file
 * before area_open(): a file that was deleted or cut would give zeros. */
void *area_claim(struct area *area, uint64_t offset, uint64_t bytes);

/* Frees the memory of all that is not in use, after the claims of a new process. */
void area_trim(struct area *area);

/* The offset of a pointer in the file. AREA_NONE: it lies elsewhere, or the area is NULL. */
uint64_t area_offset(const struct area *area, const void *pointer);
