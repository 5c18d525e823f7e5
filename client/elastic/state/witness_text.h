/* The stored form of a witness: one line of JSON, which docs/reference/protocol.md describes. */
#pragma once

#include "elastic/step/worker_arithmetic.h"

struct witness {
    uint64_t subject; /* a hash of the state, its step and the job's settings */
    uint32_t index;
    uint32_t weight;
    struct fingerprint fingerprint;
    struct arithmetic arithmetic;
};

/* Returns false without memory. */
bool witness_format(const struct witness *witness, char text[static WITNESS_BYTES]);

/* Returns false for a text that is damaged, or of another format. */
bool witness_parse(const char *text, struct witness *witness);
