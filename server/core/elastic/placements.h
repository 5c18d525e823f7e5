/* The coordinator's side of a failover. docs/design/elastic.md explains the rules.
 *
 * A *placement* is a set of servers that sum the gradients of consecutive steps. The coordinator
 * stores its chunks in the job's unnamed part, and each other server in a part called a
 * *gradient shard*. The workers create these parts, because servers never talk to each other.
 *
 * After any failure, the coordinator opens an empty placement at the most recent position that a
 * responsive worker holds or can load. No state moves, and only the open step is lost.
 *
 * Without a failure, a job changes its servers between two steps, if
 * core/elastic/server_choice.h chooses different ones. Before a server is added, the first
 * workers wait for the others, so that no work is repeated. Nobody waits before a server is
 * dropped. A coordinator that is itself dropped sends all workers to one *successor*. */
#pragma once

#include "core/elastic/elastic_job.h"

/* Can a state at this position reach the open step, with the means that the placement has? */
bool placement_continues(const struct elastic_job *elastic, struct state_position position);

/* Like placement_continues() for the worker's position. Also true for a worker that has kept the
 * mean of the last step, and is making that update. */
bool placement_continues_worker(const struct worker *worker);

/* There is a checkpoint, and the placement continues it. */
bool placement_continues_checkpoint(const struct elastic_job *elastic);

/* The checkpoint would bring the worker onto the placement, and would not take it back. */
bool placement_offers_checkpoint(const struct elastic_job *elastic, const struct worker *worker);

/* Is a responsive worker on the placement? */
bool placement_has_worker(const struct elastic_job *elastic, uint64_t now_ms);

/* Advances placement.reached_step and placement.united_step after a claim. */
void placement_note_position(const struct worker *worker, uint64_t now_ms);

/* Decides after a claim whether a new placement is needed. If so, returns true and sets *next. */
bool placement_plan(const struct core *core, const struct worker *asker,
                    const struct claim_placement *claim, struct coordination *next);

/* Decides after a claim whether the workers should move to a successor. */
void placement_plan_handover(const struct core *core, const struct worker *asker);

/* Must the worker wait before the open step? True while the job is about to add servers, and other
 * responsive workers are still finishing the last step. */
bool placement_holds_start(const struct core *core, const struct worker *worker);

/* Would the worker's claim for the next step leave the servers as they are? */
bool placement_is_settled(const struct core *core, const struct worker *asker);

/* Can the answer to the worker's last claim begin a step? */
bool worker_may_begin_step(const struct worker *worker);

/* Are the workers being sent to a successor? */
bool placement_is_handed_over(const struct elastic_job *elastic, uint64_t now_ms);

/* Should this worker move to placement.successor now? */
bool placement_sends_away(const struct worker *worker, uint64_t now_ms);

/* Advances placement.first_mean past the means that no worker needs, and that are not cached. The
 * workers' pushes tell that step to all shard servers. */
void placement_retire_means(struct elastic_job *elastic, uint64_t now_ms);
