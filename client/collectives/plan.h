/* Cuts a collective into chunks. All ranks get the same chunks in the same order.
 *
 * The first chunk is the call, which the ranks compare. Then the segments take turns, so that the
 * links of all their sources are busy. */
#pragma once

#include "collectives/collective.h"

/* On whose machine a chunk is best summed, if each machine has a server. */
enum locality {
    LOCALITY_ANYWHERE,
    /* Sum on the source's machine, as in an all-gather: a chunk then leaves it once for each other
     * machine. */
    LOCALITY_AT_SOURCE,
    LOCALITY_AT_TARGET /* sum on the target's machine, as in a reduce-scatter */
};

struct chunk {
    gf_collective *collective;
    const gf_segment *segment; /* NULL: the call */
    uint64_t index;            /* index among the chunks of its segment */
    uint64_t offset;           /* bytes, in the segment */
    size_t count;              /* elements */
    size_t bytes;
    bool is_last;  /* this is the last chunk of the collective */
    bool is_small; /* the collective uses only the main server, and the first lane */
};

struct plan {
    struct chunk next;  /* collective NULL: there is none */
    size_t chunk_count; /* elements of a full chunk */
    uint64_t left;      /* chunks after `next` */
    enum locality locality;
};

void plan_begin(struct plan *plan, gf_collective *collective);
void plan_advance(struct plan *plan);
