/* What a coordinator keeps so that workers can check each other. It compares nothing itself.
 *
 * - A *witness* is a text about one gradient of a checkpoint's state. Any worker with that state may
 *   give it, before or after the commit, and the first one stays. The witness of step 0 is not
 *   stored: a restart drops all gradients of that step, so a corrected program may take the job over.
 * - Workers compare gradients more leniently if their hardware or libraries differ. So the
 *   coordinator notes until which step that has been the case.
 * - A *dispute* stops the job, after a worker has found that its gradients differ grossly from the
 *   job's. It tells each server, which then refuses all claims until one accepts the step of the
 *   job's checkpoint. */
#pragma once

#include "core/elastic/elastic_job.h"

/* Does a responsive worker compute the witness that the current checkpoint lacks? */
bool witness_is_due(const struct elastic_job *elastic, uint64_t now_ms);

/* Keeps the witness of a Save, unless it is of no checkpoint, or not the first. */
void witness_take(struct core *core, struct elastic_job *elastic, const struct save_offer *offer);

/* Call it after a commit, and before its record. */
void witness_follow_commit(struct elastic_job *elastic);

/* For a worker's claim. */
void witness_note_arithmetic(struct elastic_job *elastic, uint64_t step,
                             const struct claim_checks *claim);

/* The value of elastic_job.disputed_until after this claim. */
uint64_t dispute_after(const struct elastic_job *elastic, uint64_t step,
                       const struct claim_checks *claim);

/* Tells why the job has stopped, and how it can continue. */
void dispute_describe(const struct elastic_job *elastic, struct error *why);
