/* How a worker creates its elastic job, or finds that the job is the one that it means. */
#pragma once

#include "loop/checkpoints.h"

/* Sets job->id. like: the gradients. *created: the job is new. */
bool job_join(struct loop_job *job, const gf_loop_args *args, const gf_state *like, bool *created);

/* Reads the newest checkpoint, and checks that the server has all means after it. head->format is 0
 * if the job has not begun. *steps_done: the number of steps that have their mean. */
bool job_load(struct loop_job *job, struct checkpoint_head *head, struct packed_state *state,
              uint64_t *steps_done);

/* Deletes a job that this worker has created and could not begin. Keeps job->failure. */
void job_abandon(struct loop_job *job);
