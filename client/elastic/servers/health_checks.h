/* The failure detector of a worker.
 *
 * - Each server gets a health check twice in a timeout. The worker reports its position and its
 *   tombstones, and learns of the server's run, checkpoint and workers.
 * - A worker that has a state *registers* its run on each server. So a new worker finds the run on
 *   any of them, and does not begin a second one.
 * - A server is *unresponsive* if it refuses the connection, or leaves a health check without an
 *   answer for the timeout. It is *excluded* if the worker's requests stall on it for that long.
 *
 * A timeout runs only while the worker waits and some other server answers, because the fault may
 * otherwise be the worker's own. It always runs for a worker that is copying its result or exiting,
 * because that worker can do without the server. */
#pragma once

#include "elastic/servers/server_list.h"

/* Takes the answers that have arrived, and sends the checks that are due. Does not wait. */
bool health_checks_turn(struct loop_job *job);

/* Checks all servers now, and waits until each has answered or is unresponsive. */
bool health_checks_run_all(struct loop_job *job);

/* Waits for a moment, in which the regular checks continue. */
bool health_checks_wait(struct loop_job *job);

/* Like health_checks_wait(), but waits for no answer beyond that moment. */
bool health_checks_poll(struct loop_job *job);

/* Submits the CreateJob for the job's checkpoint part. run: see the message CreateJob. job_id: 0,
 * or the run that the server must have. */
gf_code checkpoint_part_submit(struct loop_job *job, struct link *link, uint64_t run,
                               uint64_t job_id, gf_op **op, gf_error *error);
