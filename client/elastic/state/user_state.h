/* Reads and writes the program's state, directly or through its callbacks. */
#pragma once

#include "elastic/job/state_difference.h"
#include "elastic/state/loop_state.h"

bool user_state_copy(gf_loop *loop, struct packed_state *to);

/* Hashes the state without a copy. The view is valid until the next function of this file, or until
 * the program continues. */
bool user_state_view(gf_loop *loop, struct packed_state *view);

/* Fails with GF_SHAPE_MISMATCH if the saved state does not fit the program's. */
bool user_state_set(gf_loop *loop, const struct packed_state *from);

/* See state_hash_arrays(). */
bool user_state_hash_arrays(gf_loop *loop, struct packed_state *hashes);

/* Compares the state with such hashes. If *differs is set, `text` tells how. */
bool user_state_compare(gf_loop *loop, const struct packed_state *hashes, bool *differs,
                        char text[static DIFFERENCE_TEXT_MAX]);

/* Replaces the program's state by loop.fetched. */
bool user_state_take_fetched(gf_loop *loop);

/* For a program that leaves its loop after it has taken the zeros of a lost step: loads
 * loop.fetched into its state, once. If that is impossible, the loop fails. */
void user_state_undo_zeros(gf_loop *loop);

struct state_size {
    uint64_t bytes;
    bool is_on_device; /* some array is not in the host's memory */
};

/* Reads no array. */
bool user_state_measure(gf_loop *loop, struct state_size *size);
