/* A copy of a state as one run of bytes that describes itself. This is what a checkpoint stores.
 *
 * All numbers have 64 bits, little-endian. A text is its length with the final 0, and its bytes.
 * Texts and data are padded with zeros to a multiple of 8 bytes.
 *
 *     number of arrays, tree definition
 *     for each array: name, dtype, typestr, item bytes, ndim, dimensions, data */
#pragma once

#include "gradfold/elastic.h"

struct packed_state {
    uint8_t *data;
    uint64_t bytes;
    uint64_t room;  /* bytes that are allocated for `data` */
    uint64_t hash;  /* of the first `bytes` */
    gf_state state; /* points into `data`, and owns its list of arrays */
};

/* Sets the bytes of an array's data. Returns false if the array is not valid. */
bool array_bytes(const gf_array *array, uint64_t *bytes);

/* NULL: the state has no array with this name. hint: the index at which it probably is. */
const gf_array *state_find(const gf_state *state, const char *name, size_t hint);

/* GF_INVALID_ARGUMENT: an array lacks a name, a type, a shape or data. */
gf_code state_check(const gf_state *state, gf_error *error);

/* Replaces the content by a copy of the state, which must lie elsewhere. */
gf_code packed_state_copy(struct packed_state *packed, const gf_state *state, gf_error *error);

/* Gives `data` so much room, at least `bytes`. Keeps the content, if there is one, and sets the
 * bytes behind it to 0. */
gf_code packed_state_reserve(struct packed_state *packed, uint64_t room, gf_error *error);

/* Sets `hash` and `state` from the first `bytes` of `data`. GF_MALFORMED: they are no state. */
gf_code packed_state_parse(struct packed_state *packed, gf_error *error);

/* Leaves an empty structure. */
void packed_state_free(struct packed_state *packed);
