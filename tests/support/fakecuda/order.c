/* The order of the work of streams. A real GPU works late. The stand-in does all work at once, and
 * shows a missing wait in two other ways:
 *
 * - Each stream has a vector clock. If two streams access the same device memory, one of them
 *   writes, and no event or wait of the host orders them, the log gets a line "race".
 * - A copy to pinned memory arrives only when the host waits for it.
 *
 * Not found: races with an access that has left its stream's ring, and a host that changes pinned
 * memory before a copy to the device has read it. */
#include "runtime.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum {
    RING_LENGTH = 1024,
    LOGGED_RACES_MAX = 20
};

struct access {
    const char *begin, *end;
    uint32_t tick; /* of the stream that has made the access */
    bool writes;
    const char *name;
};

/* A copy to pinned memory for which the host has not waited yet. */
struct late_copy {
    struct late_copy *next;
    int slot; /* of the stream that has made the copy */
    uint32_t tick;
    char *target;
    size_t size;
    char bytes[];
};

static struct CUstream_st default_streams[DEVICES_MAX];
static cudaStream_t streams[STREAMS_MAX]; /* by slot */
static int slot_count = 1;                /* no stream has the slot 0 */
static struct clock host_clock;           /* the work for which the host has waited */
static struct late_copy *late_copies;     /* the oldest first */
static struct late_copy **late_copies_end = &late_copies;

cudaStream_t order_stream(cudaStream_t handle)
{
    cudaStream_t stream = handle;
    if (!handle || handle == cudaStreamLegacy || handle == cudaStreamPerThread) {
        stream = &default_streams[device_current()];
        stream->device = device_current();
    }
    if (!stream->slot) {
        if (slot_count == STREAMS_MAX) {
            fputs("fakecuda: too many streams\n", stderr);
            abort();
        }
        stream->slot = slot_count++;
        stream->accesses = calloc(RING_LENGTH, sizeof(struct access));
        streams[stream->slot] = stream;
    }
    return stream;
}

void order_join(struct clock *into, const struct clock *other)
{
    for (int slot = 1; slot < slot_count; slot++)
        if (other->ticks[slot] > into->ticks[slot])
            into->ticks[slot] = other->ticks[slot];
}

/* -- Races ------------------------------------------------------------------------------------ */

/* Returns the latest access of `other` after `ordered_tick` that conflicts with `access`. */
static const struct access *find_conflict(const struct access *access, cudaStream_t other,
                                          uint32_t ordered_tick)
{
    for (unsigned age = 1; age <= other->access_count && age <= RING_LENGTH; age++) {
        const struct access *old = &other->accesses[(other->access_count - age) % RING_LENGTH];
        if (old->tick <= ordered_tick)
            break;
        if (old->begin < access->end && access->begin < old->end && (access->writes || old->writes))
            return old;
    }
    return NULL;
}

static const char *verb_of(const struct access *access)
{
    return access->writes ? "writes" : "reads";
}

void order_record_access(cudaStream_t stream, const char *begin, size_t size, bool writes,
                         const char *name)
{
    order_join(&stream->clock, &host_clock);
    struct access access = {begin, begin + size, ++stream->clock.ticks[stream->slot], writes, name};
    if (size == 0)
        return;
    for (int slot = 1; slot < slot_count; slot++) {
        const struct access *old = find_conflict(&access, streams[slot], stream->clock.ticks[slot]);
        if (old && counters.races++ < LOGGED_RACES_MAX)
            fakecuda_note("race %s %s %zu bytes in stream %d; before, %s %s in stream %d", name,
                          verb_of(&access), size, stream->slot, old->name, verb_of(old), slot);
    }
    stream->accesses[stream->access_count++ % RING_LENGTH] = access;
}

/* -- Waits of the host, and late copies ------------------------------------------------------- */

bool order_is_complete(const struct clock *clock)
{
    for (int slot = 1; slot < slot_count; slot++)
        if (clock->ticks[slot] > host_clock.ticks[slot])
            return false;
    return true;
}

void order_complete(const struct clock *clock)
{
    order_join(&host_clock, clock);
    struct late_copy **link = &late_copies;
    while (*link) {
        struct late_copy *copy = *link;
        if (copy->tick > host_clock.ticks[copy->slot]) {
            link = &copy->next;
            continue;
        }
        memcpy(copy->target, copy->bytes, copy->size);
        *link = copy->next;
        free(copy);
    }
    late_copies_end = link;
}

void order_complete_device(int device)
{
    for (int slot = 1; slot < slot_count; slot++)
        if (streams[slot]->device == device)
            order_complete(&streams[slot]->clock);
}

void *order_delay_copy(cudaStream_t stream, void *target, size_t size)
{
    struct late_copy *copy = malloc(sizeof *copy + size);
    *copy = (struct late_copy){NULL, stream->slot, stream->clock.ticks[stream->slot], target, size};
    *late_copies_end = copy;
    late_copies_end = &copy->next;
    return copy->bytes;
}

void order_deliver_copies(cudaStream_t stream, const char *begin, size_t size)
{
    for (struct late_copy *copy = late_copies; copy; copy = copy->next) {
        bool overlaps = copy->target < begin + size && begin < copy->target + copy->size;
        if (overlaps && copy->tick <= stream->clock.ticks[copy->slot])
            memcpy(copy->target, copy->bytes, copy->size);
    }
}
