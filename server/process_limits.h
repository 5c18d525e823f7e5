/* Lowers what the server offers to what the limits of its process allow. */
#pragma once

#include "base/error.h"
#include "base/must.h"
#include "log/log.h"
#include "options/options.h"

/* Raises the soft limit of descriptors. Lowers max_connections if the hard limit is too low. */
void process_limits_fit_descriptors(struct server_options *options, struct log *log);

/* Under `ulimit -v` or `ulimit -d`, divides the address space among the jobs, the shared buffers of
 * clients and the write-ahead log. Call it before any thread starts. */
MUST_USE enum code process_limits_fit_memory(struct server_options *options, struct error *error);
