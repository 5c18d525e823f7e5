/* Decides which micro-batch a worker computes next. The decision is a pure function.
 *
 * 1. A worker claims a micro-batch that nobody has claimed in this step.
 * 2. If there is none, it takes over a claim that is overdue, or that it would finish clearly
 *    sooner. These are the backup tasks of MapReduce. The new claim replaces the old one, so other
 *    idle workers leave that micro-batch alone.
 * 3. Nobody marks a claim as done. Before a takeover, the worker asks the server which pushes it has.
 *
 * No result depends on a claim: if two workers push a micro-batch, it counts once. */
#pragma once

#include "base/claim.h"

enum {
    RECENT_TIMES = 4
};

/* How long something has recently taken. */
struct recent_times {
    uint32_t ms[RECENT_TIMES];
    uint64_t count;
};

void recent_times_add(struct recent_times *times, uint64_t ms);

/* The longest recent time, at least 1. 0: there is none. */
uint32_t recent_times_longest(const struct recent_times *times);

/* What a worker knows about one index. */
struct microbatch {
    struct claim claim;
    uint64_t version;  /* of the claim's key; 0: there is no key */
    uint64_t since_ms; /* when the claim was made, by this worker's clock */
    uint64_t seen_ms;  /* when this worker first read the claim */
    bool is_pushed;    /* the server had the push of this step at `checked_ms` */
};

/* Times are those of the worker's monotonic clock. */
struct claims {
    struct microbatch *microbatches;
    uint32_t n;
    uint64_t worker; /* claim.worker of this worker */
    uint64_t step;
    uint32_t first_choice; /* the index from which this worker searches a free one */
    uint64_t read_ms;      /* when the keys were last read */
    uint64_t checked_ms;   /* when the server was last asked for this step's pushes; 0: never */
};

void claims_begin_step(struct claims *claims, uint64_t step);

/* Notes a key that was read. Set read_ms after the last key. wall_ms: now, since 1970. */
void claims_note(struct claims *claims, uint32_t index, const struct claim *claim, uint64_t version,
                 uint64_t now_ms, uint64_t wall_ms);

struct claims_decision {
    enum {
        CLAIMS_CLAIM, /* put a claim for `index`, if its key still has the known version */
        CLAIMS_CHECK, /* ask the server for the pushes, and set is_pushed and checked_ms */
        CLAIMS_WAIT   /* wait for the mean, for a change of the keys, or until `until_ms` */
    } kind;
    uint32_t index;
    uint32_t takeovers; /* for the new claim */
    uint64_t until_ms;  /* UINT64_MAX: no limit */
};

/* own_ms: how long this worker expects to need for a micro-batch; 0: unknown. */
struct claims_decision claims_decide(const struct claims *claims, uint32_t own_ms, uint64_t now_ms);
