#include "state_hash.h"

#include "base/checked.h"
#include "elastic/job/packed_state.h"

uint64_t state_hash(const gf_state *state)
{
    struct packed_state view = {0};
    gf_error error;
    must(packed_state_view(&view, state, &error) == GF_OK);
    const uint64_t hash = view.hash;
    packed_state_free(&view);
    return hash;
}
