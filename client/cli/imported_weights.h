/* Creates a job from a file with held weights, which it sends in pieces as it reads them. The job
 * comes to exist only after the checksum at the file's end has been found right. */
#pragma once

#include "command.h"
#include "storage/checkpoint_file.h"

/* Prints its result or its error. line: of `gradfoldctl import`. file: from checkpoint_file_open(). */
enum exit_status import_weights(const struct command_line *line, gf_client *client,
                                struct checkpoint_file *file);
