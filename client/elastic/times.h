/* How long something has recently taken. The server assigns the work by these times. */
#pragma once

#include <stdint.h>

enum {
    RECENT_TIMES = 3
};

struct recent_times {
    uint64_t us[RECENT_TIMES];
    uint64_t count;
};

void recent_times_add(struct recent_times *times, uint64_t us);

/* Returns at least 1, or 0 if there is no time. One outlier does not change the usual time. */
uint64_t recent_times_usual(const struct recent_times *times);

/* Rounds up, and caps the result. */
uint32_t whole_ms(uint64_t us);
