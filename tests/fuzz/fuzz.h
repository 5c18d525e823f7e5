/* Functions for all fuzz targets. A target is a function that takes any bytes and returns. must()
 * checks what must be true, and sanitizers find other errors.
 *
 * tests/fuzz/run builds the targets with libFuzzer. Other builds link them with replay.c, which
 * runs the committed inputs as a test. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/must.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n);

/* A target can define this function. libFuzzer and replay.c call it first. */
int LLVMFuzzerInitialize(int *argc, char ***argv);

/* If a target defines the first function, libFuzzer calls it instead of the second. */
size_t LLVMFuzzerCustomMutator(uint8_t *data, size_t n, size_t max, unsigned seed);
size_t LLVMFuzzerMutate(uint8_t *data, size_t n, size_t max);

/* -- Reading an input from the front ---------------------------------------------------------- */

struct span {
    const uint8_t *at;
    size_t n;
};

/* Read little-endian numbers. Missing bytes are 0. */
uint8_t input_u8(struct span *in);
uint16_t input_u16(struct span *in);

/* Returns the next n bytes, or fewer at the end. */
struct span input_take(struct span *in, size_t n);

/* Returns a copy of exactly this size, so that a sanitizer notices a read beyond it. Free the
 * copy. */
void *input_copy(struct span in);

/* Returns a copy with a 0 at its end. Free the copy. */
char *input_text(struct span in);

/* -- Random numbers from a seed in the input -------------------------------------------------- */

struct noise {
    uint64_t state;
};

uint64_t noise_next(struct noise *noise);
