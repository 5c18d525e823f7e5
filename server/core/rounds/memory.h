/* Who gets memory, and when. There is one rule for all clients.
 *
 * 1. A part reserves what its rounds need when it is created: its `struct reservation`. admission.c
 *    has the formula. If the reservations of all jobs would exceed the memory, the part is refused.
 * 2. A part that needs more later asks for a larger reservation in the same way, and keeps it.
 * 3. Memory that nobody has reserved can be borrowed. A push borrows only what an early fold can
 *    give back. So a job that has just got more room waits for these folds: see staging.c.
 * 4. A client can keep a view for as long as it likes. So the sums of a view are pinned: they leave
 *    the reservation of their part, and no job can reserve their memory.
 * 5. Memory that can be reclaimed from inactive jobs counts as available. The next step takes what
 *    a new reservation needs of it: see reclaim.c.
 *
 * This file keeps the accounts. It decides nothing. */
#pragma once

#include "core/rounds/part.h"
#include "memory/pool.h"

/* How urgently memory is needed. */
enum need {
    NEED_NONE,
    NEED_OPTIONAL,  /* a part wants to borrow memory: only ended jobs are deleted for that */
    NEED_ADMISSION, /* a part needs memory for its reservation */
};

/* All numbers are bytes. */
struct memory {
    uint64_t max;
    uint64_t reserved; /* sum of job.reserved_bytes */
    uint64_t pinned;   /* bytes of sums that open views keep in memory */
    uint64_t borrowed; /* bytes that parts use beyond their reservations */
    /* Bytes of existing tensors, and bytes set aside for lists and accumulators. */
    uint64_t used;
    /* Freed bytes of small blocks, lists and accumulators, which malloc() may keep. */
    uint64_t freed;
    struct pool pool; /* keeps free blocks for reuse, in the memory that is not `used` */
    enum need need;   /* why new reservations exceed `max`; valid until the next step */
    uint64_t wanted;  /* the largest request to borrow that was refused since the last step */
};

static inline uint64_t left_of(uint64_t bytes, uint64_t used)
{
    return used < bytes ? bytes - used : 0;
}

static inline uint64_t least(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

static inline uint64_t most(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

/* How much of an allowance rounds may use when a reader is `done` of `all` bytes into the weights:
 * half at once, and the rest as it advances. With everything at once, the first round that does not
 * fit could wait for most of the read. */
static inline uint64_t grown_allowance(uint64_t allowance, uint64_t done, uint64_t all)
{
    return (uint64_t)((double)allowance * (1 + (double)done / (double)most(all, 1)) / 2);
}

/* -- Reservations -- */

/* What the part reserves for itself with this reservation. */
uint64_t reservation_bytes(const struct part *part, const struct reservation *reservation);

/* What the job would reserve if the part had this reservation. The part can be new. job NULL: the
 * job is new, too. */
uint64_t memory_of_job(const struct job *job, const struct part *part,
                       const struct reservation *reservation);

/* Gives the part of a job the reservation, whether it fits or not. */
void memory_reserve(struct memory *memory, struct part *part,
                    const struct reservation *reservation);

/* The part has left its job. What it still uses counts as borrowed. */
void memory_release(struct memory *memory, struct part *part);

/* What is neither reserved nor pinned. */
uint64_t memory_unreserved(const struct memory *memory);

/* True if reservations and pinned sums exceed the memory. */
bool memory_is_overcommitted(const struct memory *memory);

/* True if reserved and borrowed memory together exceed the limit. */
bool memory_is_overdrawn(const struct memory *memory);

/* -- Tensors -- */

enum use {
    USE_SUMS,
    USE_STAGING
};

/* True if the bytes fit the part's room for this use. */
bool memory_fits_reservation(const struct part *part, enum use use, uint64_t bytes);

/* True if the bytes can be borrowed or pinned. Otherwise notes that they are wanted. */
bool memory_can_lend(struct memory *memory, uint64_t bytes);

/* Counts the bytes for the part. Those beyond its reservation are borrowed. */
void memory_use(struct memory *memory, struct part *part, enum use use, uint64_t bytes);
void memory_end_use(struct memory *memory, struct part *part, enum use use, uint64_t bytes);

/* Moves sums out of the reservation of their part, and back. */
void memory_pin(struct memory *memory, struct part *part, uint64_t bytes);
void memory_unpin(struct memory *memory, struct part *part, uint64_t bytes);

/* Frees what the pool and malloc() keep beyond the memory. Call it after memory_use(), before
 * memory is allocated outside the pool. */
void memory_trim(struct memory *memory);

/* Returns a block of the pool for bytes that memory_use() has counted. NULL: the system has no
 * memory. */
void *memory_take_block(struct memory *memory, uint64_t bytes);
