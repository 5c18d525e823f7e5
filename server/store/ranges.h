/* Which ranges of the file `tensors` are in use, and which gaps go back to the file system. */
#pragma once

#include <stdint.h>

#include "base/list.h"

struct range {
    struct list place; /* entry in ranges.all */
    uint64_t offset;
    uint64_t bytes;
};

struct ranges {
    struct list all;   /* ascending */
    struct list *next; /* where the search for space begins */
    uint64_t bytes;
    uint64_t unfit_bytes; /* no gap has so many */

    /* A *sweep* goes through the gaps between two offsets. */
    struct range gap; /* the one whose space is being freed. It is in `all`, so no range gets it */
    uint64_t sweep_end;
    uint64_t due_begin, due_end; /* of the next sweep; due_end 0: none is due */
};

void ranges_init(struct ranges *ranges);

/* Where the last range ends. */
uint64_t ranges_end(const struct ranges *ranges);

/* Gives the range, which has its `bytes`, an offset. */
void ranges_place(struct ranges *ranges, struct range *range);

/* Adds a range that has its offset. Returns false if it overlaps another. */
bool ranges_claim(struct ranges *ranges, struct range *range);

void ranges_remove(struct ranges *ranges, struct range *range);

/* The next sweep covers these bytes of the file. */
void ranges_sweep(struct ranges *ranges, uint64_t offset, uint64_t bytes);

static inline bool ranges_are_swept(const struct ranges *ranges)
{
    return ranges->due_end == 0 && list_empty(&ranges->gap.place);
}

/* Moves ranges->gap to the next gap of the sweeps. Returns false if they have ended. */
bool ranges_next_gap(struct ranges *ranges);
