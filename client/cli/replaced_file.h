/* Decides whether `export --force` may replace a file, which may be the only copy of a model. */
#pragma once

#include "output.h"
#include "storage/checkpoint_file.h"

/* Prints its refusal. next: what would replace the file. */
enum exit_status replaced_file_check(struct storage *storage, const char *path,
                                     const struct checkpoint_summary *next, bool has_overflowed);
