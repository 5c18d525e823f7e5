/* An elastic job on several servers. docs/design/elastic.md has the rules.
 *
 * The job's *coordinator* has its scheduler and checkpoints, and the mean gradients of some chunks
 * in the part without a name. Each other server of the *placement* has the mean gradients of
 * further chunks in a *gradient shard*. No server talks to another, so the workers relay all
 * information:
 *
 * 1. Each claim lists the other servers that its worker can use. The coordinator tells all workers
 *    which of them some worker has lately not listed. Those are excluded from the next placement.
 * 2. Each worker sends a health check to all servers of its list periodically. It tells them of
 *    tombstones, and of mean gradients that are of no use any more. */
#pragma once

#include "core/core.h"
#include "core/limits.h"

/* Which servers the workers can reach. This is only a hint, so it is not persisted. */
struct server_uses {
    struct server_use {
        uint32_t server_id;
        uint64_t from_step; /* the server is excluded before this step */
        uint64_t listed_ms; /* when a worker last listed it */
    } list[LIMIT_SERVERS];
    size_t n;
};

struct elastic_job;

/* Writes the servers that are excluded, and returns their number. */
size_t placement_excluded(const struct elastic_job *elastic, uint32_t to[static LIMIT_SERVERS]);

/* The mean gradients of a placement that this server has of the job. NULL: it has none. */
const struct part *placement_find(const struct job *job, uint64_t id);

/* -- For the core's own files -- */

/* Step 1. */
void placement_note_claim(struct elastic_job *elastic, const struct claim_offer *claim,
                          uint64_t now_ms);

/* The coordinator has got the mean gradients of a new placement. None of its servers is excluded
 * any more. */
void placement_begin(struct elastic_job *elastic, const struct placement *placement);
