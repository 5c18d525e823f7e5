#include "prefetch.h"

#include "tasks.h"
#include "world.h"

enum {
    FIRST_PREFETCHING_SEED = 2000000
};

/* A load takes twice as long as the computing, so one loader is the bottleneck, and three are not.
 * A machine without loaders does not prefetch. If a history checks the exact time of a step, a load
 * takes no time. */
void prefetch_load(gf_loop *loop, unsigned machine, uint32_t index, gf_forecast *expected)
{
    const uint32_t loaders = (uint32_t)((world.seed + machine) % 4);
    if (world.seed < FIRST_PREFETCHING_SEED || world.seed >= FIRST_CROWD_SEED || loaders == 0)
        return;
    const uint64_t load_time = world.has_exact_times ? 0 : 2 * world.microbatch_time[machine];
    const bool is_prefetched = expected->part_begin <= index && index < expected->part_end;
    const uint64_t wait = is_prefetched ? 0 : load_time;
    *expected = gf_loop_forecast(loop);
    if (expected->part_end > world.microbatches || expected->assignment_end > world.microbatches)
        broken("a forecast exceeds the step");
    task_sleep(wait);
    gf_loop_report_load(loop, wait, load_time, loaders);
}
