#include "elastic/job/times.h"

#include <string.h>
#include <sys/param.h>

#include "link/clock.h"

enum {
    PACE_TIMES = 32,       /* in the moving average of a pace */
    NEW_PACE_PERCENT = 10, /* a pace follows its average only after such a change */
    NEW_SPEED_PERCENT = 60 /* such a change is no jitter, so the average forgets the older times */
};

void recent_times_add(struct recent_times *times, uint64_t us)
{
    times->us[times->count++ % RECENT_TIMES] = MAX(us, 1);
}

/* The median. Of two times, it is the shorter one: the first may have included a compilation. */
uint64_t recent_times_usual(const struct recent_times *times)
{
    const uint64_t a = times->us[0], b = times->us[1], c = times->us[2];
    _Static_assert(RECENT_TIMES == 3, "times that are missing are 0");
    return times->count == 1 ? a : MAX(MIN(a, b), MIN(MAX(a, b), c));
}

static bool differ_by(uint64_t a, uint64_t b, unsigned percent)
{
    return 100 * MAX(a, b) > (100 + percent) * MIN(a, b);
}

void pace_add(struct pace *pace, uint64_t usual_us)
{
    if (differ_by(usual_us, pace->average_us, NEW_SPEED_PERCENT))
        pace->count = 0;
    pace->count = MIN(pace->count + 1, PACE_TIMES);
    pace->average_us = ((pace->count - 1) * pace->average_us + usual_us) / pace->count;
    if (differ_by(pace->average_us, pace->us, NEW_PACE_PERCENT))
        pace->us = pace->average_us;
}

uint32_t whole_ms(uint64_t us)
{
    return (uint32_t)MIN(howmany(us, 1000), UINT32_MAX);
}

void stopwatch_charge(struct stopwatch *watch, enum step_phase phase, uint64_t end_us)
{
    const uint64_t now_us = clock_now_us();
    end_us = MAX(MIN(end_us, now_us), watch->since_us);
    watch->us[phase] += end_us - watch->since_us;
    watch->since_us = end_us;
}

void stopwatch_switch(struct stopwatch *watch, enum step_phase next)
{
    stopwatch_charge(watch, watch->phase, UINT64_MAX);
    watch->phase = next;
}

void stopwatch_discard(struct stopwatch *watch)
{
    watch->since_us = clock_now_us();
}

uint64_t stopwatch_read(struct stopwatch *watch, enum step_phase phase)
{
    stopwatch_charge(watch, watch->phase, UINT64_MAX);
    return watch->us[phase];
}

void stopwatch_lap(struct stopwatch *watch, bool is_typical)
{
    stopwatch_switch(watch, TIME_WAITING);
    memcpy(watch->lap_us, watch->us, sizeof watch->us);
    memset(watch->us, 0, sizeof watch->us);
    watch->has_lap = is_typical && watch->is_undisturbed;
    watch->is_undisturbed = true;
}
