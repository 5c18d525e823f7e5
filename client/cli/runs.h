/* The runs of `gradfold run`. Their launchers write the sentences, and this file only prints them.
 *
 * A run is the JSON of /v1/jobs/NAME/run. It comes from a server, or from the file that each
 * launcher of this user keeps on this machine. */
#pragma once

#include "output.h"

/* Returns the runs of this machine, those with a launcher first, then the newest. name: the only
 * one to return; NULL: all. */
json_t *runs_of_this_machine(const char *name);

/* is_long: not only the line with the state. */
void run_print(FILE *out, const json_t *run, bool is_long);

/* Prints the first run, and those with a launcher, at length. */
void runs_print(FILE *out, const json_t *runs);
