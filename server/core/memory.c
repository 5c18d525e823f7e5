#include "core/memory.h"

enum {
    HEAP_TRIM_BYTES = 1 << 20 /* less free memory may stay with malloc() */
};

/* -- Reservations -- */

uint64_t room_bytes(const struct part *part, const struct room *room)
{
    return part->list_bytes + room->sums + room->staging + room->accumulators + room->keys +
           room->values;
}

/* The parts of a job, by what they do with room.further. */
struct job_total {
    uint64_t own;     /* parts that keep room for others, and expendable parts */
    uint64_t further; /* the room that they keep */
    uint64_t others;  /* parts that use this room first */
};

static void add_room(struct job_total *total, const struct part *part, const struct room *room)
{
    if (part->expendable || room->further > 0)
        total->own += room_bytes(part, room);
    else
        total->others += room_bytes(part, room);
    total->further += room->further;
}

uint64_t memory_of_job(const struct job *job, const struct part *part, const struct room *room)
{
    struct job_total total = {0};
    if (part != NULL)
        add_room(&total, part, room);
    if (job != NULL)
        list_each (link, &job->parts) {
            const struct part *other = list_entry(link, struct part, of_job);
            if (other != part)
                add_room(&total, other, &other->room);
        }
    return total.own + most(total.others, total.further);
}

/* What the part uses beyond its room. */
static uint64_t lent_to(const struct part *part)
{
    return left_of(part->sums_bytes, part->room.sums) +
           left_of(part->staged_bytes, part->room.staging);
}

/* own: what the part reserves for itself from now on */
static void set_room(struct memory *memory, struct part *part, const struct room *room,
                     uint64_t own)
{
    struct job *job = part->job;
    /* Nobody counts lists and accumulators while they grow, so all of their room is in use. */
    const uint64_t uncounted = part->reserved_bytes - part->room.sums - part->room.staging;
    memory->used -= uncounted;
    memory->freed += left_of(uncounted, own - room->sums - room->staging);
    memory->lent -= lent_to(part);
    if (part->expendable)
        job->expendable_bytes += own - part->reserved_bytes;
    part->room = *room;
    part->reserved_bytes = own;
    memory->used += part->reserved_bytes - part->room.sums - part->room.staging;
    memory->lent += lent_to(part);

    memory->reserved -= job->reserved_bytes;
    job->reserved_bytes = memory_of_job(job, NULL, NULL);
    memory->reserved += job->reserved_bytes;
    memory_trim(memory);
}

void memory_reserve(struct memory *memory, struct part *part, const struct room *room)
{
    set_room(memory, part, room, room_bytes(part, room));
}

void memory_release(struct memory *memory, struct part *part)
{
    set_room(memory, part, &(struct room){0}, 0);
}

uint64_t memory_unreserved(const struct memory *memory)
{
    return left_of(memory->max, memory->reserved + memory->pinned);
}

bool memory_is_overbooked(const struct memory *memory)
{
    return memory->reserved + memory->pinned > memory->max;
}

bool memory_is_overdrawn(const struct memory *memory)
{
    return memory->lent > memory_unreserved(memory);
}

/* -- Tensors -- */

bool memory_fits_room(const struct part *part, enum use use, uint64_t bytes)
{
    return use == USE_SUMS ? part->sums_bytes + bytes <= part->room.sums
                           : part->staged_bytes + bytes <= part->room.staging;
}

bool memory_can_lend(struct memory *memory, uint64_t bytes)
{
    if (memory->lent + bytes <= memory_unreserved(memory))
        return true;
    memory->wanted = most(memory->wanted, bytes);
    return false;
}

/* bytes: modulo 2^64 */
static void add_use(struct memory *memory, struct part *part, enum use use, uint64_t bytes)
{
    memory->lent -= lent_to(part);
    *(use == USE_SUMS ? &part->sums_bytes : &part->staged_bytes) += bytes;
    memory->lent += lent_to(part);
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
