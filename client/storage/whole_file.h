/* Writes a file that gets its name only when it is complete, also on a mounted bucket.
 *
 *   1. Write PATH.RANDOM.tmp from front to back, sync it and close it.
 *   2. Rename it. A program that has mapped the old file keeps the old content.
 *
 * What can go wrong:
 *   1  a bucket reports a failed upload only at close(): that is an error like any other
 *   2  the file system cannot refuse to replace a file: link() is used. If that is missing too, the
 *      name is tested first, so two writers at the same moment can both succeed
 *   2  the file system cannot rename: the temporary file is copied to the final name. If that
 *      fails, the temporary file stays, and the error names it */
#pragma once

#include <stdbool.h>
#include <stdio.h>

#include "base/error.h"

/* Writes the whole content. Returns false, with errno, if that fails. */
typedef bool whole_file_fill(FILE *file, const void *context);

/* Is called between the steps. Returns false to drop the new file. */
typedef bool whole_file_confirm(const void *context);

/* confirm: may be NULL. */
bool whole_file_write(const char *path, bool replaces, whole_file_fill *fill,
                      whole_file_confirm *confirm, const void *context, struct error *error);

/* Step 1 alone, under the final name. Returns 0 or an errno. Removes an incomplete file. */
int whole_file_write_directly(const char *path, bool replaces, whole_file_fill *fill,
                              const void *context);

/* Makes a new name survive a power failure, where the file system can. Changes the text `path`. */
void whole_file_sync_name(char *path);
