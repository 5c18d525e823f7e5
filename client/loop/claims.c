#include "loop/claims.h"

#include <sys/param.h>

enum {
    SLACK_MS = 20,     /* the scheduler and the network make short times uncertain */
    UNKNOWN_MS = 1000, /* the guess for a micro-batch if neither worker has computed one */
    DOUBLINGS_MAX = 6,
    GROWTH_MAX = 3 /* a new time counts as at most so many times the longest recent one */
};

void recent_times_add(struct recent_times *times, uint64_t ms)
{
    /* A time can include a freeze or an outage of the server. If the next claim expected as much,
     * the others would wait that long for a dead worker. */
    const uint64_t longest_ms = recent_times_longest(times);
    if (longest_ms != 0)
        ms = MIN(ms, GROWTH_MAX * longest_ms + SLACK_MS);
    /* The first time often includes a compilation, so the second one replaces it. */
    const uint64_t place = times->count == 0 ? 0 : times->count - 1;
    times->ms[place % RECENT_TIMES] = (uint32_t)MIN(MAX(ms, 1), UINT32_MAX / 4);
    times->count++;
}

uint32_t recent_times_longest(const struct recent_times *times)
{
    uint32_t longest = 0;
    for (size_t i = 0; i < RECENT_TIMES; i++)
        longest = MAX(longest, times->ms[i]);
    return longest;
}

void claims_begin_step(struct claims *claims, uint64_t step)
{
    claims->step = step;
    claims->checked_ms = 0;
    for (uint32_t i = 0; i < claims->n; i++)
        claims->microbatches[i].is_pushed = false;
}

/* The claim was made since the last read. A wrong clock cannot move it out of that time. */
void claims_note(struct claims *claims, uint32_t index, const struct claim *claim, uint64_t version,
                 uint64_t now_ms, uint64_t wall_ms)
{
    struct microbatch *known = &claims->microbatches[index];
    if (known->version == version && known->claim.worker == claim->worker &&
        known->claim.began_ms == claim->began_ms)
        return;
    const uint64_t age_ms = wall_ms > claim->began_ms ? wall_ms - claim->began_ms : 0;
    known->claim = *claim;
    known->version = version;
    known->seen_ms = now_ms;
    known->since_ms = now_ms - MIN(age_ms, now_ms - claims->read_ms);
}

static bool is_claimed(const struct claims *claims, const struct microbatch *microbatch)
{
    return microbatch->version != 0 && microbatch->claim.step >= claims->step;
}

/* The patience doubles with each takeover. Otherwise all idle workers would soon compute a
 * micro-batch that merely takes long. The time counts from the first read, because a claim from a
 * clock that is behind seems older than it is. */
static uint64_t overdue_at_ms(const struct microbatch *microbatch, uint32_t own_ms)
{
    uint64_t expected_ms = microbatch->claim.expected_ms;
    if (expected_ms == 0 && own_ms != 0)
        expected_ms = own_ms;
    if (expected_ms == 0)
        expected_ms = UNKNOWN_MS;
    expected_ms <<= MIN(microbatch->claim.takeovers, DOUBLINGS_MAX);
    return microbatch->seen_ms + expected_ms * 3 / 2 + SLACK_MS;
}

/* The time from which a check must be, so that the claim may be taken over. */
static uint64_t takeover_at_ms(const struct microbatch *microbatch, uint32_t own_ms,
                               uint64_t now_ms)
{
    const uint64_t their_end_ms = microbatch->since_ms + microbatch->claim.expected_ms;
    const bool is_sooner =
        own_ms != 0 && now_ms + (uint64_t)own_ms * 13 / 10 + SLACK_MS < their_end_ms;
    return is_sooner ? microbatch->since_ms : overdue_at_ms(microbatch, own_ms);
}

struct claims_decision claims_decide(const struct claims *claims, uint32_t own_ms, uint64_t now_ms)
{
    struct claims_decision decision = {.kind = CLAIMS_WAIT, .until_ms = UINT64_MAX};
    for (uint32_t k = 0; k < claims->n; k++) {
        const uint32_t i = (claims->first_choice + k) % claims->n;
        const struct microbatch *microbatch = &claims->microbatches[i];
        if (microbatch->is_pushed)
            continue;
        if (!is_claimed(claims, microbatch))
            return (struct claims_decision){.kind = CLAIMS_CLAIM, .index = i};
        if (microbatch->claim.worker == claims->worker || microbatch->claim.step > claims->step)
            continue;
        const uint64_t at_ms = takeover_at_ms(microbatch, own_ms, now_ms);
        if (at_ms < decision.until_ms) {
            decision.until_ms = at_ms;
            decision.index = i;
            decision.takeovers = microbatch->claim.takeovers + 1;
        }
    }
    if (decision.until_ms <= now_ms)
        decision.kind = claims->checked_ms >= decision.until_ms ? CLAIMS_CLAIM : CLAIMS_CHECK;
    return decision;
}
