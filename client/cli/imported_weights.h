/* Creates a job from a file with held weights, which it sends in pieces as it reads them. The job
 * comes to exist only after the checksum at the file's end has been found right. */
#pragma once

#include "command.h"
#include "storage/checkpoint_file.h"

/* Prints its error. file: from checkpoint_file_open(). */
enum exit_status import_weights(gf_client *client, const char *job, const char *path,
                                struct checkpoint_file *file);
