/* The job, the arguments and the report of all variants with small pushes. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "words.h"

enum {
    SMALL_ELEMENTS = 16, /* 64 bytes of f32 */
};

struct small {
    const char *address;
    uint64_t pushes;
    uint64_t round;  /* pushes in each round; `pushes` is a multiple of it */
    uint64_t window; /* pipelined: the number of pushes without an answer */
    bool one_at_a_time;
    char job[64];
};

#define SMALL_KEYS  "address", "pushes", "round", "window", "mode"
#define SMALL_USAGE "pushes=N [round=N] [window=N] [mode=pipelined|one]"

struct small small_read(const struct words *words);

/* Creates a job with one worker and one node. */
void small_create(const struct small *small);

/* Checks the sums of the last round: each push added 1 to each element. Ends the process if one is
 * wrong. Deletes the job. */
void small_finish(const struct small *small);

/* Prints one line of JSON. taken: total seconds. seconds: the time of each push, if they were sent
 * one at a time. */
void small_report(const struct small *small, double taken, double *seconds);
