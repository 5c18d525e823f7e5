/* What `status` and `top` print about the workers of a job that is not elastic. */
#pragma once

#include "output.h"

/* The server has restored the job, and no worker has pushed since. */
bool job_awaits_return(const json_t *job);

/* One line for a job with a quorum, whose open round says little about its workers. */
void print_worker_counts(FILE *out, const json_t *job, const char *label);

/* The workers for which the job waits, and with a quorum a table of all workers. */
void print_workers(const json_t *job);
