/* The kinds of load of soak.c. Each runs in a thread until `stopping` is true. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>

#include "gradfoldd.h"

struct load {
    const struct gradfoldd *server;
    atomic_bool stopping;
    atomic_ulong rounds;    /* rounds of the large and the small job */
    atomic_ulong visits;    /* short jobs */
    atomic_ulong nuisances; /* bad clients */
    atomic_ulong scrapes;
    atomic_ulong wrong; /* failed requests and wrong sums */
};

/* Fills the dashboard's history up to its limit. The history also keeps rounds of deleted jobs,
 * so under the other loads it would grow for a quarter of an hour, and look like a leak. */
void load_fill_history(struct load *load);

/* Thread functions. data: a struct load. */
void *load_large(void *data);
void *load_small(void *data);
void *load_visitors(void *data);
void *load_nuisances(void *data);
void *load_admin(void *data);
