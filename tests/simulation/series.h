/* Many histories, one after the other. */
#pragma once

#include "sim.h"

struct series {
    uint64_t seeds;
    uint64_t events;
    uint64_t simulated_ms;
    double seconds;
    uint64_t accepted, duplicates, refused, rounds, pulls, cuts, deaths, repeats, crashes;
    uint64_t early_folds, early_pulls, discarded, continued;
    uint64_t piles, replaced, versions, logged_versions, overtaken_pins;
    uint64_t tight, recalls, jobs_refused;
    uint64_t shared, folds_in_place, in_place, views, views_lost;
};

/* Plays the seeds from … from + seeds - 1. Stops at the first failure, prints its seed and reason,
 * and returns false. A crash prints the seed, too. */
bool series_run(struct series *series, uint64_t from, uint64_t seeds, bool trace);

void series_print(const struct series *series);
