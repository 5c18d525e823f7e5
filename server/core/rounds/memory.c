#include "core/rounds/memory.h"

enum {
    HEAP_TRIM_BYTES = 1 << 20 /* less free memory may stay with malloc() */
};

/* -- Reservations -- */

uint64_t reservation_bytes(const struct part *part, const struct reservation *reservation)
{
    return part->list_bytes + reservation->sums + reservation->staging + reservation->accumulators +
           reservation->keys + reservation->values;
}

uint64_t memory_of_job(const struct job *job, const struct part *part,
                       const struct reservation *reservation)
{
    uint64_t total = part == NULL ? 0 : reservation_bytes(part, reservation);
    if (job != NULL)
        list_each (link, &job->parts) {
            const struct part *other = list_entry(link, struct part, of_job);
            if (other != part)
                total += reservation_bytes(other, &other->reservation);
        }
    return total;
}

/* What the part uses beyond its reservation. */
static uint64_t borrowed_by(const struct part *part)
{
    return left_of(part->sums_bytes, part->reservation.sums) +
           left_of(part->staged_bytes, part->reservation.staging);
}

/* own: what the part reserves for itself from now on */
static void set_reservation(struct memory *memory, struct part *part,
                            const struct reservation *reservation, uint64_t own)
{
    struct job *job = part->job;
    /* Nobody counts lists and accumulators while they grow, so all of their reservation is in
     * use. */
    const uint64_t uncounted =
        part->reserved_bytes - part->reservation.sums - part->reservation.staging;
    memory->used -= uncounted;
    memory->freed += left_of(uncounted, own - reservation->sums - reservation->staging);
    memory->borrowed -= borrowed_by(part);
    part->reservation = *reservation;
    part->reserved_bytes = own;
    memory->used += part->reserved_bytes - part->reservation.sums - part->reservation.staging;
    memory->borrowed += borrowed_by(part);

    memory->reserved -= job->reserved_bytes;
    job->reserved_bytes = memory_of_job(job, NULL, NULL);
    memory->reserved += job->reserved_bytes;
    memory_trim(memory);
}

void memory_reserve(struct memory *memory, struct part *part, const struct reservation *reservation)
{
    set_reservation(memory, part, reservation, reservation_bytes(part, reservation));
}

void memory_release(struct memory *memory, struct part *part)
{
    set_reservation(memory, part, &(struct reservation){0}, 0);
}

uint64_t memory_unreserved(const struct memory *memory)
{
    return left_of(memory->max, memory->reserved + memory->pinned);
}

bool memory_is_overcommitted(const struct memory *memory)
{
    return memory->reserved + memory->pinned > memory->max;
}

bool memory_is_overdrawn(const struct memory *memory)
{
    return memory->borrowed > memory_unreserved(memory);
}

/* -- Tensors -- */

bool memory_fits_reservation(const struct part *part, enum use use, uint64_t bytes)
{
    return use == USE_SUMS ? part->sums_bytes + bytes <= part->reservation.sums
                           : part->staged_bytes + bytes <= part->reservation.staging;
}

bool memory_can_lend(struct memory *memory, uint64_t bytes)
{
    if (memory->borrowed + bytes <= memory_unreserved(memory))
        return true;
    memory->wanted = most(memory->wanted, bytes);
    return false;
}

/* bytes: modulo 2^64 */
static void add_use(struct memory *memory, struct part *part, enum use use, uint64_t bytes)
{
    memory->borrowed -= borrowed_by(part);
    *(use == USE_SUMS ? &part->sums_bytes : &part->staged_bytes) += bytes;
    memory->borrowed += borrowed_by(part);
}

void memory_use(struct memory *memory, struct part *part, enum use use, uint64_t bytes)
{
    add_use(memory, part, use, bytes);
    memory->used += bytes;
    if (bytes <= POOL_SMALL_BYTES)
        memory->freed = left_of(memory->freed, bytes);
}

void memory_end_use(struct memory *memory, struct part *part, enum use use, uint64_t bytes)
{
    add_use(memory, part, use, -bytes);
    memory->used -= bytes;
    if (bytes <= POOL_SMALL_BYTES)
        memory->freed += bytes;
}

void memory_pin(struct memory *memory, struct part *part, uint64_t bytes)
{
    add_use(memory, part, USE_SUMS, -bytes);
    part->job->pinned_bytes += bytes;
    memory->pinned += bytes;
}

void memory_unpin(struct memory *memory, struct part *part, uint64_t bytes)
{
    add_use(memory, part, USE_SUMS, bytes);
    part->job->pinned_bytes -= bytes;
    memory->pinned -= bytes;
}

void memory_trim(struct memory *memory)
{
    if (memory->freed >= HEAP_TRIM_BYTES && memory->used + memory->freed > memory->max) {
        pool_trim_heap(&memory->pool);
        memory->freed = 0;
    }
    pool_trim(&memory->pool, left_of(memory->max, memory->used + memory->freed));
}

void *memory_take_block(struct memory *memory, uint64_t bytes)
{
    void *block = pool_take(&memory->pool, bytes);
    memory_trim(memory); /* a new block has no pages yet */
    return block;
}
