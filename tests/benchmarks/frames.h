/* All requests and replies of a run with small pushes, as bytes. The numbers in them are chosen so
 * that all frames have the same size. */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "small.h"

struct frames {
    uint8_t *at;
    size_t each;
    size_t bytes;
};

void frames_prepare(const struct small *small, struct frames *requests, struct frames *replies);

/* Explains the first reply that differs from the expected one. got: received bytes, which begin at
 * offset `at`. Returns static memory. */
const char *frames_explain(const struct frames *replies, size_t at, const uint8_t *got, size_t n);
