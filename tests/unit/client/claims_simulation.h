/* Workers of an elastic job and their server, in virtual time. The decisions are those of
 * loop/claims.c, and the requests are those of loop/microbatches.c. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

enum {
    SIMULATED_WORKERS_MAX = 200,
    SIMULATED_MICROBATCHES_MAX = 128,
    SIMULATED_STEPS = 16,
    SIMULATED_FAULTS_MAX = 8
};

struct simulated_fault {
    enum {
        FAULT_KILL,
        FAULT_FREEZE,
        FAULT_FREEZE_ALL, /* for example, the machine sleeps */
        FAULT_REPLACE,    /* a new worker joins, in place of this one if it is still there */
        FAULT_LOSE_CLAIMS /* the server restarts */
    } kind;
    uint32_t worker;
    uint32_t step;
    uint32_t after_ms; /* since the step began */
    uint32_t freeze_ms;
};

struct scenario {
    uint64_t seed;
    uint32_t workers, microbatches;
    uint32_t compute_ms;     /* for a micro-batch, on the fastest worker */
    uint32_t slower_percent; /* each worker is slower by up to so much */
    uint32_t first_ms;       /* the first micro-batch of a worker takes so much longer */
    uint32_t heavy_ms;       /* micro-batch 0 of the last step takes so much longer */
    uint32_t latency_ms;     /* of each message; at least 1 */
    uint32_t travel_ms;      /* a gradient needs so much longer than another message */
    uint32_t skew_ms;        /* wall clocks differ by up to so much */
    struct simulated_fault faults[SIMULATED_FAULTS_MAX];
    uint32_t n_faults;
};

struct simulated_step {
    uint64_t ms;       /* UINT64_MAX: the step has not ended within a day */
    uint32_t computed; /* micro-batches that workers have begun, with backups */
};

/* A number from 0 to `most`. */
uint32_t simulation_draw(uint64_t *seed, uint32_t most);

void simulate_claims(const struct scenario *scenario,
                     struct simulated_step steps[static SIMULATED_STEPS]);
