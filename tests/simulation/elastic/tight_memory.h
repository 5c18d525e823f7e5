/* Replaces the client's estimate of the host memory, which must not depend on the real machine. */
#pragma once

#include <stdint.h>

/* From the seed 1,000,000 on, memory is mostly tight, so a worker has a single sum. */
void tight_memory_choose(uint64_t seed);
