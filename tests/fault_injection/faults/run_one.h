/* Runs one scenario with one fault. */
#pragma once

#include "plan.h"
#include "scenario.h"

struct injection {
    const struct fault *fault; /* NULL: none, every call must succeed */
    enum plan_side side;
    unsigned n; /* number of the first call that fails */
    enum plan_mode mode;
};

/* Runs the scenario until everything is freed. Returns how often the fault happened. failure: the
 * first error; "": none. */
unsigned run_one(const struct scenario *scenario, const struct injection *injection,
                 char failure[static 600]);
