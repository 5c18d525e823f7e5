/* Writes arrays in NumPy's format .npz: a zip file without compression, with one .npy for each. */
#pragma once

#include <gradfold/elastic.h>
#include <stdio.h>

#define NPY_SUFFIX ".npy"

/* The dtype for a type of NumPy, such as GF_F32 for "<f4". 0: gradfold has none. */
gf_dtype npy_dtype(const char *typestr);

/* Sets the size of one element. false: NumPy has no such type of plain data. */
bool npy_item_bytes(const char *typestr, size_t *bytes);

/* Returns NULL, or why the arrays cannot be written. bfloat16 is written as uint16. The caller
 * flushes the file and checks it for errors. */
const char *npz_write(FILE *file, const gf_array *arrays, size_t n);
