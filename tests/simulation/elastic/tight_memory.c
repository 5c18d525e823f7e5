#include "tight_memory.h"

#include "elastic/state/memory_estimate.h"

enum {
    FIRST_TIGHT_SEED = 1000000
};

static bool is_mostly_tight;

void tight_memory_choose(uint64_t seed)
{
    is_mostly_tight = seed >= FIRST_TIGHT_SEED;
}

bool __wrap_memory_estimate_init(gf_loop *loop);
bool __wrap_memory_estimate_init(gf_loop *loop)
{
    (void)loop;
    return true;
}

/* Every fourth span of five steps has enough memory, as after the end of another worker. */
bool __wrap_memory_estimate_update(gf_loop *loop);
bool __wrap_memory_estimate_update(gf_loop *loop)
{
    const bool has_enough = loop->job.position.step / 5 % 4 == 3;
    loop->work.is_alone_on_machine = true;
    loop->work.is_memory_tight = is_mostly_tight && !has_enough;
    return true;
}
