/* Workers that prefetch their data. Only the seeds from 2,000,000 on have them. */
#pragma once

#include <stdint.h>

#include "gradfold/elastic.h"

/* Waits for the data of the micro-batch that the worker has just got, and reports that to its loop.
 * expected: the worker's forecast at its last micro-batch, which this call renews. */
void prefetch_load(gf_loop *loop, unsigned machine, uint32_t index, gf_forecast *expected);
