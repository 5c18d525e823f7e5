#include "store/ranges.h"

#include <sys/param.h>

constexpr uint64_t GAPS_SHARE = 32; /* the file grows without a search while gaps are less of it */

void ranges_init(struct ranges *ranges)
{
    *ranges = (struct ranges){.next = &ranges->all, .unfit_bytes = UINT64_MAX};
    list_init(&ranges->all);
    list_init(&ranges->gap.place);
}

static struct range *range_at(struct list *place)
{
    return list_entry(place, struct range, place);
}

/* Where the gap in front of the place begins and ends. The place can be the head of the list. */
static uint64_t gap_begin(const struct ranges *ranges, const struct list *place)
{
    struct list *before = place->prev;
    return before == &ranges->all ? 0 : range_at(before)->offset + range_at(before)->bytes;
}

static uint64_t gap_end(const struct ranges *ranges, struct list *place)
{
    return place == &ranges->all ? UINT64_MAX : range_at(place)->offset;
}

uint64_t ranges_end(const struct ranges *ranges)
{
    return gap_begin(ranges, &ranges->all);
}

static void insert(struct ranges *ranges, struct range *range, struct list *after)
{
    list_append(after, &range->place);
    ranges->bytes += range->bytes;
}

/* The first place from `place` on that has so many bytes in front of it. */
static struct list *find_gap(const struct ranges *ranges, struct list *place, uint64_t bytes)
{
    while (gap_end(ranges, place) - gap_begin(ranges, place) < bytes)
        place = place->next;
    return place;
}

/* Bodies come and go in about the same order. So the space behind the newest one is likely to be
 * free, and the search is short. */
void ranges_place(struct ranges *ranges, struct range *range)
{
    const uint64_t end = ranges_end(ranges);
    struct list *after = find_gap(ranges, ranges->next->next, range->bytes);
    if (after == &ranges->all && end - ranges->bytes > end / GAPS_SHARE &&
        range->bytes < ranges->unfit_bytes) {
        after = find_gap(ranges, ranges->all.next, range->bytes);
        if (after == &ranges->all)
            ranges->unfit_bytes = range->bytes;
    }
    range->offset = gap_begin(ranges, after);
    insert(ranges, range, after);
    ranges->next = &range->place;
}

bool ranges_claim(struct ranges *ranges, struct range *range)
{
    struct list *after = ranges->next->next; /* most bodies lie behind the one before */
    while (after->prev != &ranges->all && range_at(after->prev)->offset >= range->offset)
        after = after->prev;
    while (gap_end(ranges, after) < range->offset)
        after = after->next;
    if (gap_begin(ranges, after) > range->offset ||
        range->offset + range->bytes > gap_end(ranges, after))
        return false;
    insert(ranges, range, after);
    ranges->next = &range->place;
    return true;
}

void ranges_remove(struct ranges *ranges, struct range *range)
{
    if (ranges->next == &range->place)
        ranges->next = range->place.prev;
    ranges->bytes -= range->bytes;
    ranges->unfit_bytes = UINT64_MAX;
    list_remove(&range->place);
}

/* -- Sweeps -- */

void ranges_sweep(struct ranges *ranges, uint64_t offset, uint64_t bytes)
{
    ranges->due_begin = ranges->due_end == 0 ? offset : MIN(ranges->due_begin, offset);
    ranges->due_end = MAX(ranges->due_end, offset + bytes);
}

/* Takes the first gap of the sweep that lies behind `offset`, and not before the place. */
static bool take_gap(struct ranges *ranges, struct list *place, uint64_t offset)
{
    for (; gap_begin(ranges, place) < ranges->sweep_end; place = place->next) {
        const uint64_t begin = MAX(gap_begin(ranges, place), offset);
        const uint64_t end = MIN(gap_end(ranges, place), ranges->sweep_end);
        if (begin < end) {
            ranges->gap.offset = begin;
            ranges->gap.bytes = end - begin;
            insert(ranges, &ranges->gap, place);
            return true;
        }
        if (place == &ranges->all)
            break;
    }
    return false;
}

bool ranges_next_gap(struct ranges *ranges)
{
    struct range *gap = &ranges->gap;
    if (!list_empty(&gap->place)) {
        struct list *after = gap->place.next;
        ranges_remove(ranges, gap);
        if (take_gap(ranges, after, gap->offset + gap->bytes))
            return true;
    }
    ranges->sweep_end = ranges->due_end;
    ranges->due_end = 0;
    return take_gap(ranges, ranges->all.next, ranges->due_begin);
}
