/* Writes arrays in NumPy's format .npz: a zip file without compression, with one .npy for each. */
#pragma once

#include <gradfold/elastic.h>
#include <stdio.h>

/* Returns NULL, or why the arrays cannot be written. bfloat16 is written as uint16. The caller
 * flushes the file and checks it for errors. */
const char *npz_write(FILE *file, const gf_array *arrays, size_t n);
