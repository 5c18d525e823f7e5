#include "net/rests.h"

enum {
    FREE_DEBT_MS = 10, /* an owner that owes no more than one tick rests for one pass only */
    DEBT_MS_MAX = 100,
    EMPTY_PASS_MS = 4, /* what a pass without a turn takes off all debts */
    AWAIT_MS = 2
};

void rests_begin(struct rests *rests, struct rest *owner, uint64_t took_ms)
{
    const uint64_t debt_ms = owner->debt_ms + took_ms;
    *owner = (struct rest){true, debt_ms < DEBT_MS_MAX ? (uint8_t)debt_ms : DEBT_MS_MAX};
    rests->counted_ms += took_ms;
    rests->has_debts = true;
}

void rests_pass(struct rests *rests, uint64_t now_ms, uint64_t loop_ms)
{
    if (rests->has_answered)
        rests->awaits_ms = loop_ms + AWAIT_MS;
    const bool is_empty = !rests->has_served && loop_ms >= rests->awaits_ms;
    const uint64_t paid_ms = now_ms - rests->counted_ms + (is_empty ? EMPTY_PASS_MS : 0);
    rests->counted_ms = now_ms;
    rests->has_served = rests->has_answered = false;
    if (!rests->has_debts)
        return;
    rests->has_debts = false;
    for (struct rest *owner = rests->owners; owner <= &rests->owners[STRANGERS]; owner++) {
        if (owner->debt_ms == 0)
            continue;
        owner->debt_ms = owner->debt_ms > paid_ms ? (uint8_t)(owner->debt_ms - paid_ms) : 0;
        owner->is_on = owner->debt_ms > FREE_DEBT_MS;
        rests->has_debts = true;
    }
    rests->skips_strangers = rests->owners[STRANGERS].is_on;
}
