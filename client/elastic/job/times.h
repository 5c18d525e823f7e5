/* How long something has recently taken. The server assigns the work by these times. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/step_phases.h"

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

/* An average that changes rarely. The server divides each step by the workers' paces, and a new
 * division wastes the data that they have prefetched. */
struct pace {
    uint64_t us; /* 0: unknown */
    uint64_t average_us;
    uint64_t count; /* of the times in the average */
};

/* usual_us: from recent_times_usual(), so that one outlier does not count as a new speed. */
void pace_add(struct pace *pace, uint64_t usual_us);

/* Rounds up, and caps the result. */
uint32_t whole_ms(uint64_t us);

/* Divides all time of a worker among the phases of its steps, for status reports. */
struct stopwatch {
    enum step_phase phase;
    uint64_t since_us;
    uint64_t us[STEP_PHASES];     /* of the current step */
    bool is_undisturbed;          /* false in the worker's first step, and after a failure */
    uint64_t lap_us[STEP_PHASES]; /* of the previous step */
    bool has_lap;                 /* lap_us is still to be reported */
};

void stopwatch_switch(struct stopwatch *watch, enum step_phase next);

/* Counts the time from the last switch until end_us, or at most until now, for `phase`. */
void stopwatch_charge(struct stopwatch *watch, enum step_phase phase, uint64_t end_us);

/* Counts the time since the last switch, charge or read for no phase. */
void stopwatch_discard(struct stopwatch *watch);

/* The time that the current step has spent in a phase until now. */
uint64_t stopwatch_read(struct stopwatch *watch, enum step_phase phase);

/* Ends a step. is_typical false: its times are discarded. */
void stopwatch_lap(struct stopwatch *watch, bool is_typical);
