/* Cuts the arrays of a model into slices, for the elastic loop and for spread jobs. */
#pragma once

#include <stddef.h>
#include <stdint.h>

/* A range of the elements of one array. */
struct cut {
    size_t array;
    uint64_t first;
    uint64_t elements;
};

/* Takes the next slice, which has `most` elements unless its array ends earlier.
 * rest: where the slice begins; zeroed before the first call. all: the elements of rest->array. */
static inline struct cut cut_next(struct cut *rest, uint64_t all, uint64_t most)
{
    struct cut slice = *rest;
    slice.elements = all - slice.first < most ? all - slice.first : most;
    rest->first += slice.elements;
    if (rest->first == all)
        *rest = (struct cut){.array = slice.array + 1};
    return slice;
}
