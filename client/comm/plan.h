/* Cuts a collective into chunks. All ranks get the same chunks in the same order.
 *
 * The first chunk is the call, which the ranks compare. Then the segments take turns, so that the
 * links of all their sources are busy. */
#pragma once

#include "comm/collective.h"

/* On whose machine a chunk is best summed, if each machine has a server. */
enum home {
    HOME_ANYWHERE,
    HOME_AT_SOURCE, /* as in an all-gather: each chunk then leaves a machine once for each other */
    HOME_AT_TARGET  /* as in a reduce-scatter */
};

struct chunk {
    gf_collective *collective;
    const gf_segment *segment; /* NULL: the call */
    uint64_t index;            /* among the chunks of its segment */
    uint64_t offset;           /* bytes, in the segment */
    size_t count;              /* elements */
    size_t bytes;
    bool is_last;  /* of the collective */
    bool is_small; /* the collective uses only the main server, and the first lane */
};

struct plan {
    struct chunk next;  /* collective NULL: there is none */
    size_t chunk_count; /* elements of a full chunk */
    uint64_t left;      /* chunks after `next` */
    enum home home;
};

void plan_begin(struct plan *plan, gf_collective *collective);
void plan_advance(struct plan *plan);
