/* How a worker finds the run of its job, or begins one.
 *
 * On a server, a name has one run, and nothing overwrites it. A worker that has a state stays with
 * its run. A new worker takes the run that the servers know, and is refused if they know two. A run
 * begins only if all servers answer, and none knows one. */
#pragma once

#include "elastic/job/layout.h"

/* Connects, sets job.run, and chooses a coordinator. Waits until that is possible. job.run is 0
 * afterwards if the name is free. may_begin false: waits for a run instead. */
bool job_join(struct loop_job *job, bool may_begin);

/* Sets job.run to the one run that the answering servers have, or to 0. Fails if they have two. */
bool job_find_run(struct loop_job *job);

/* Fails if the run has other settings than job.spec. Changes nothing on the server. */
bool job_check_spec(struct loop_job *job, const struct layout *layout);

/* Begins a run with this state on the coordinator. *is_own false: another worker was first. The
 * caller must join again afterwards. */
bool job_begin_run(struct loop_job *job, uint64_t step, const struct packed_state *state,
                   bool *is_own);

/* Has the worker trained so much that it should outwait a refusal with this code? Otherwise its end
 * loses nothing, and its owner should hear of the error at once. */
bool job_outwaits(const struct loop_job *job, gf_code code);

/* For a loop that has failed: deletes a job that is in its first steps and has no other worker.
 * Returns false if the job stays. Keeps the failure, and waits only for a while. */
bool job_abandon(struct loop_job *job);
