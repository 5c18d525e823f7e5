/* The options with which `gradfoldctl import` changes the settings of a file's job. */
#pragma once

#include "command.h"

bool changed_settings_are_given(const struct command_line *line);

/* Prints its error. of_job: the memory of args->optimizer. of_nodes: that of each node's optimizer.
 * The server checks the ranges of an optimizer's numbers. */
enum exit_status changed_settings_apply(const struct command_line *line, gf_job_args *args,
                                        gf_optimizer *of_job, gf_optimizer *of_nodes);
