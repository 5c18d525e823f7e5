/* Chooses the coordinator, and notices when a worker must leave a server.
 *
 * Each worker ranks the servers by itself, from the answers to its health checks. All workers
 * that share a server see the same answers, so they choose the same coordinator without an
 * election. */
#pragma once

#include "elastic/servers/server_list.h"

/* Keeps the coordinator if it is still good, and else chooses another. If all servers are excluded,
 * ends the exclusions. Returns false, without a failure, if no server can be used. */
bool failover_choose(struct loop_job *job);

/* Fails if the run has ended, if a server in use is lost, or if a different server has been the
 * better coordinator for a timeout. This function is loop_job.watch. */
bool failover_watch(struct loop_job *job);

/* After ORDER_MOVE: fails, so that the next join chooses the server with this id. */
bool failover_follow_handover(struct loop_job *job, uint32_t successor);

/* After a failure with CAUSE_REFUSAL: excludes the server that has refused. */
void failover_exclude_refuser(struct loop_job *job);
