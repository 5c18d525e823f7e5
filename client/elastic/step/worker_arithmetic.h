/* What a worker knows of its own way of computing. Two workers that agree in all of it must give
 * nearly the same gradient, and others may differ by much more: see elastic/step/recomputation.h. */
#pragma once

#include "elastic/step/fingerprints.h"
#include "elastic/step/step.h"

enum {
    LIBRARIES_BYTES = 700 + 1
};

struct arithmetic {
    bool is_described;
    uint64_t hardware; /* a hash of gf_arithmetic.hardware; 0: unknown */
    bool has_device;   /* also if that is unknown */
    bool has_16_bits;  /* in the last fingerprint */
    char libraries[LIBRARIES_BYTES];
    /* Of all fingerprints so far. A training that has converged gives far smaller results, which
     * can be all rounding. */
    struct extent largest;
};

/* Asks the program, unless that is done. */
bool arithmetic_describe(struct loop_job *job, struct arithmetic *arithmetic,
                         const gf_loop_args *args);

void arithmetic_note_sample(struct arithmetic *arithmetic, const struct fingerprint *sample,
                            uint32_t weight);

struct arithmetic_hashes arithmetic_hash(const struct arithmetic *arithmetic);

/* Returns the word of `other` that has another version than `own`, and sets its length. NULL: there
 * is none. A library that only one side has imported does not count. */
const char *arithmetic_other_library(const struct arithmetic *own, const struct arithmetic *other,
                                     int *length);
