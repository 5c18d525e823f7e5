/* What gradfoldctl status and top show of elastic jobs. Each `job` is an answer of
 * /v1/jobs/NAME. */
#pragma once

#include "output.h"

bool is_elastic_job(const json_t *job);

/* Prints a table with one line for each elastic job in the list, and then their problems. Prints
 * nothing if there is no such job. rates: of snapshot_rates(), or NULL. */
void print_elastic_jobs(FILE *out, const json_t *jobs, const json_t *rates);

/* Prints the open micro-batches and the live workers of an elastic job. */
void print_elastic_step(FILE *out, const json_t *job);
