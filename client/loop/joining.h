/* How a worker finds its job on the server, or creates it. */
#pragma once

#include "loop/layout.h"

/* Opens the loop's own connections. given: borrowed; NULL for the server of the environment. */
bool job_connect(struct loop_job *job, gf_client *given);

/* Creates the job, or checks that it has these arguments. Sets job.id. */
bool job_join(struct loop_job *job, const gf_loop_args *args, const struct layout *layout,
              bool *created);

/* Deletes a job that this worker has created, and that has no checkpoint. */
void job_abandon(struct loop_job *job);
