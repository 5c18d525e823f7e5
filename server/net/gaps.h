/* The gaps between the blocks of malloc(). The C library keeps their memory, and a client can
 * choose sizes that fit no gap. So their pages go back to the system whenever the process has
 * grown. Any thread can call gaps_release(). */
#pragma once

#include <stdatomic.h>
#include <stdint.h>

struct gaps {
    int statm;               /* descriptor of /proc/self/statm; -1: there is none */
    _Atomic uint64_t due_ms; /* time of the next check; UINT64_MAX during a check */
    uint64_t least_bytes;    /* the least private memory of the process since the last release */
};

void gaps_init(struct gaps *gaps);
void gaps_free(struct gaps *gaps);

/* Call it in each pass of a loop. gaps may be NULL. */
void gaps_release(struct gaps *gaps, uint64_t now_ms);
