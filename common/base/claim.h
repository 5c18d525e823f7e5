/* A claim says which worker of an elastic job computes a micro-batch. Workers write claims, and the
 * server shows them to people.
 *
 * The part CLAIMS_PART has one key for each micro-batch: its index as a decimal number. The value is
 * the newest claim of that index, so it can be one of an earlier step. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define CLAIMS_PART "claims"

enum {
    CLAIM_NAME_BYTES = 80
};

/* The value of a key is this structure, in little-endian order. */
struct claim {
    uint64_t step;
    uint64_t worker;             /* a random number of the process */
    uint64_t began_ms;           /* since 1970, by the worker's clock */
    uint32_t expected_ms;        /* until the gradient is on the server; 0: unknown */
    uint32_t takeovers;          /* earlier claims of this micro-batch in this step */
    char name[CLAIM_NAME_BYTES]; /* "HOST:PID"; printable ASCII without quotes, 0-terminated */
};

/* Returns false if the value is no claim. Any worker can write any value. */
bool claim_read(const void *value, size_t bytes, struct claim *claim);
