/* Reads and writes the program's state, directly or through its callbacks. */
#pragma once

#include "elastic/loop.h"
#include "elastic/state_difference.h"

bool user_state_copy(gf_loop *loop, struct packed_state *to);

/* Hashes the state without a copy. The view is valid until the next function of this file, or until
 * the program continues. */
bool user_state_view(gf_loop *loop, struct packed_state *view);

/* Fails with GF_SHAPE_MISMATCH if the saved state does not fit the program's. */
bool user_state_set(gf_loop *loop, const struct packed_state *from);

/* Compares the state with a copy. If *differs is set, `text` tells how. */
bool user_state_compare(gf_loop *loop, const struct packed_state *copy, bool *differs,
                        char text[static DIFFERENCE_TEXT_MAX]);
