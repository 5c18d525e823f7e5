/* Tells people how two states differ. */
#pragma once

#include "elastic/job/packed_state.h"

enum {
    DIFFERENCE_TEXT_MAX = 200
};

/* Returns false if the states are equal. Otherwise writes a text such as "2 of 6 arrays differ,
 * for example 'head.bias' by 3.1e-02 of its largest value". All arrays must be valid. One that
 * cannot be read counts as different. */
bool state_difference(const gf_state *a, const gf_state *b, char text[static DIFFERENCE_TEXT_MAX]);

/* Makes a small state in which each array is replaced by a hash of its type, shape and data. Two
 * such states differ in the same arrays as their originals. */
gf_code state_hash_arrays(struct packed_state *hashes, const gf_state *state, gf_error *error);

/* The norm of the difference of all floats, relative to the larger of their norms. Infinite: the
 * states have other arrays, or differ in something that is no finite float. */
double state_distance(const gf_state *a, const gf_state *b);

/* The first array of `other` that has a NaN or an infinity where `own` has a finite value, or NULL. */
const char *state_non_finite_array(const gf_state *other, const gf_state *own);
