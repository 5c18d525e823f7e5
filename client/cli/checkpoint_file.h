/* The checkpoint of an elastic job as a .npz file. The arrays of the state come first, in their
 * order. The entries below follow. They are arrays too, so numpy.savez() keeps them.
 *
 * If an array of the state has the name of such an entry, with or without further "_" at its end,
 * it gets one more "_" in the file. */
#pragma once

#include <stdio.h>

#include "npz_reader.h"

#define STEP_ENTRY "__step__" /* a scalar of int64 */
#define TREE_ENTRY "__tree__" /* gf_state.tree_definition, in uint8 */
/* Two lists of the arrays whose type in the file does not tell their dtype. Each name ends with a
 * zero byte. An empty list is omitted. */
#define BFLOAT16_ENTRY "__bfloat16__" /* GF_BF16, written as uint16 */
#define UNTYPED_ENTRY  "__untyped__"  /* the dtype 0, with a typestr such as "<f4" */

struct checkpoint_file {
    gf_checkpoint checkpoint; /* its tree_definition is NULL if the file has no TREE_ENTRY */
    struct npz npz;           /* has the memory of the arrays, and the error */
};

/* Returns as npz_write(). */
const char *checkpoint_file_write(FILE *file, const gf_checkpoint *checkpoint);

/* false: file->npz.error tells why. Call checkpoint_file_free() after both results. */
bool checkpoint_file_read(struct checkpoint_file *file, const char *path);
void checkpoint_file_free(struct checkpoint_file *file);
