/* How a worker finds its job on the server, or creates it. */
#pragma once

#include "loop/layout.h"

/* Opens the loop's own connections. given: borrowed; NULL for the server of the environment. */
bool job_connect(struct loop_job *job, gf_client *given);

/* Creates the job, or checks that it has these arguments. Sets job.id. */
bool job_join(struct loop_job *job, const gf_loop_args *args, const struct layout *layout,
              bool *created);

/* -- For a loop that has failed. These functions set no failure, and wait only for a while. -- */

/* Also true if the server does not answer. */
bool job_has_checkpoint(struct loop_job *job);

/* Deletes a job that is in its first steps. Returns false if it is still there. */
bool job_abandon(struct loop_job *job);
