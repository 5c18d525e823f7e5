/* Which setting would shorten the steps of an elastic job. The server asks with the times of all
 * workers, and a worker with its own. docs/performance.md states the estimates. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

enum {
    REMEDIES_TEXT_MAX = 400,
    /* The most replicas that the advice recommends for local steps: more learn less in a step. */
    REPLICAS_MAX = 4
};

struct step_costs {
    double step_s;       /* a whole step, as measured */
    double microbatch_s; /* the program's time for one micro-batch, without its push */
    double adding_s;     /* the time for which a push holds up the program, without sending */
    double computing_s;  /* what a worker spends on its micro-batches in a step, as measured */
    double exchange_s;   /* sending a sum and receiving the mean */
    double update_s;     /* the program's time outside of the micro-batches */
    uint64_t gradient_bytes;
    uint64_t planned_steps; /* of the job; 0: unknown */
    uint64_t steps_done;
    uint32_t microbatches;
    uint32_t workers;
    uint32_t local_steps; /* in a step of the job; 0: as 1 */
    bool is_rounded;
};

/* Writes a sentence for each setting that would save at least a fifth of the time. Each begins with
 * a space. Returns the seconds of a step that the best one would save, or 0 if there is none. */
double remedies_describe(const struct step_costs *costs, char text[static REMEDIES_TEXT_MAX]);
