/* Divides the time of an I/O loop between the owners of its connections (crowd.h). A token can have
 * thousands of connections, and one request can take as long as many megabytes of a body.
 *
 * 1. The coarse clock ticks during the turn of a connection. Its owner owes this time to the
 *    others, and all its connections rest until the next pass of the loop. Short turns are seldom
 *    hit by a tick, so on average each owner owes what it has used.
 * 2. An owner that owes more than a little also rests in the following passes.
 * 3. Time for which nobody owes is taken off all debts: the loop has slept, or has served clients
 *    that need no token.
 * 4. After a pass in which no connection was served, all debts fall. So the loop does not wait
 *    while an owner has work, and the owner that owes least continues first.
 * 5. A client that has got an answer often sends its next request at once. So after an answer to a
 *    client without debts, step 4 pauses for a millisecond or two. Else each of these requests
 *    would wait for a turn of a busy owner.
 *
 * What can go wrong:
 *   1  the system stops the thread during a turn: a debt has a limit
 *   3  the turns of other owners pay nothing: else a token and its reader would pay for each
 *      other */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <time.h>

#include "access/crowd.h"

enum {
    STRANGERS = CROWD_OWNERS /* the entry of rests.owners for all unauthenticated clients */
};

struct rest {
    bool is_on; /* the owner's connections get no turn */
    uint8_t debt_ms;
};

/* Nobody rests when zeroed. */
struct rests {
    struct rest owners[STRANGERS + 1];
    bool has_debts;
    bool has_served;      /* a connection has had a turn since the last pass */
    bool has_answered;    /* a turn has ended as in step 5 since the last pass */
    bool skips_strangers; /* the strangers get no turn in this pass */
    uint64_t counted_ms;  /* the time of the last pass, plus the debts made since then */
    uint64_t awaits_ms;   /* step 4 pauses until this time of the loop's clock */
};

static inline uint64_t coarse_now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

/* Step 1. */
void rests_begin(struct rests *rests, struct rest *owner, uint64_t took_ms);

/* Steps 2 to 5. Call it in each pass of the loop while connections wait for a turn. now_ms is from
 * the coarse clock, and loop_ms from the loop's clock. */
void rests_pass(struct rests *rests, uint64_t now_ms, uint64_t loop_ms);
