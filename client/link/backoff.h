/* Exponential backoff with jitter for reconnects. After each failure, the longest pause doubles, up
 * to a limit. The pause is random, between half of that and all of it, so that workers do not
 * connect at the same moment. */
#pragma once

#include <stdint.h>

struct backoff {
    uint32_t min_ms;
    uint32_t max_ms;
    unsigned failures; /* failures since the last success */
    uint64_t random;   /* state of the random numbers that vary the pauses */
};

void backoff_init(struct backoff *backoff, uint32_t min_ms, uint32_t max_ms, uint64_t seed);

/* An attempt has failed. Returns the pause before the next one. */
uint32_t backoff_next_ms(struct backoff *backoff);

/* The server has answered. The next pause is short again. */
void backoff_reset(struct backoff *backoff);
