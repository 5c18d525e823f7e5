#include "elastic/times.h"

#include <sys/param.h>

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

uint32_t whole_ms(uint64_t us)
{
    return (uint32_t)MIN(howmany(us, 1000), UINT32_MAX);
}
