/* How a worker finds its job on the server, or creates it. */
#pragma once

#include "elastic/placement.h"

/* Opens the loop's own connections. given: borrowed; NULL for the server of the environment. */
bool job_connect(struct loop_job *job, gf_client *given);

void job_disconnect(struct loop_job *job);

/* Creates the job on the coordinator without its means, or checks that it has these arguments. Sets job.id. */
bool job_join(struct loop_job *job, const gf_loop_args *args, const struct layout *layout,
              bool *created);

/* Creates the coordinator's part of the means, or checks it. A new placement begins with the step of the
 * checkpoint. Sets job.placement. */
bool job_join_means(struct loop_job *job, const gf_loop_args *args, const struct layout *layout);

/* Creates the parts of the other shard servers, or checks them. The worker must reach all of them. */
bool job_join_shards(struct loop_job *job, const gf_loop_args *args, const struct layout *layout);

/* Creates a job without arguments, whose name must be free. */
bool job_create_for_import(struct loop_job *job);

/* -- For a loop that has failed. These functions set no failure, and wait only for a while. -- */

/* Also true if the server does not answer. */
bool job_has_checkpoint(struct loop_job *job);

/* Deletes a job that is in its first steps. Returns false if it is still there. */
bool job_abandon(struct loop_job *job);
