/* When an elastic job saves a checkpoint, and whose state that is.
 *
 * 1. The first worker that arrives at a step finds a checkpoint due, and the coordinator *orders*
 *    it. A job has one order at a time.
 * 2. Each worker reports the hash of its state. The first hash that two workers report wins. With
 *    fewer than three workers, or after a timeout, any hash does. Fewer NaNs always win.
 * 3. One worker with that hash uploads its state, if possible one on the coordinator's machine.
 *    Those that agree compute meanwhile. The others wait, and then load the checkpoint.
 * 4. The checkpoint is committed when its step has a mean, because then the state has given finite
 *    gradients. It is committed at once if it is a result, if it is the first after a restart of
 *    the timer, or if an export or a leaving worker waits for it.
 *
 * Checkpoints go by time, unless the workers set checkpoint_every. One is due after 20 times the
 * duration of a save, so saves take about 5 % of the time. A worker with a short life would never
 * see one. So the timer restarts with each failover, and after a time without workers: the first
 * checkpoint is due at once, and the interval then doubles up to that limit. A new job saves its
 * first step, and then has the usual interval: nothing has shown yet that its workers' lives are
 * short, and on a slow link the doubling would take much of its first minutes.
 *
 * An export, or a worker that needs a checkpoint, waits for 4 saves. That doubles each time the
 * worker fails to catch up.
 *
 * Workers with unequal arithmetic lose each vote, and so miss the step of each checkpoint. Their wait
 * counts like the duration of a save. Otherwise the winner would compute each second step alone.
 *
 * A worker that leaves waits for a checkpoint of its step, also if others stay. They may be about to
 * leave, too, and one that has begun the next step could not finish it alone in time.
 *
 * The order lapses if its saver leaves, is unresponsive or keeps retrying, or if no worker has the
 * state any more. */
#pragma once

#include "core/elastic/elastic_job.h"

/* Advances the order: lets it lapse, chooses its saver, or commits it. */
void saves_review(struct core *core, struct elastic_job *elastic);
/* When the order can advance without a further claim, or NO_WAKE. */
uint64_t saves_next_review_ms(const struct core *core, const struct elastic_job *elastic);

/* What a waiting worker must do next, unless it wants work. May order a checkpoint. */
enum order saves_direct(struct core *core, struct worker *worker);

/* True while the checkpoint before this step is being chosen or uploaded. The step does not end
 * meanwhile, so the saver does not fall behind. */
bool saves_hold_step(const struct elastic_job *elastic, uint64_t step);

/* The saver has sent a list, accepted or not. If it still retries after its timeout, as on a full
 * disk, the order lapses and no longer holds the step. A slow upload has only one attempt. */
void saves_note_attempt(struct core *core, struct worker *saver);

/* The saver has listed checkpoints.pending. */
void saves_note_list(struct elastic_job *elastic);

/* Could a worker get an order about its state before the open step? */
bool saves_need_claim(const struct core *core, const struct elastic_job *elastic);

void saves_restart_timer(struct elastic_job *elastic, uint64_t now_ms);

/* For a change of servers without a fault: the means since the last checkpoint are dropped, so the
 * job needs one checkpoint. But nothing shows that its workers' lives are short. */
void saves_make_due(struct elastic_job *elastic);

/* The duration of the worker's last save, or else of the job's; 0: unknown. Workers can differ much:
 * one on the coordinator's machine needs no network. */
uint32_t saves_expected_ms(const struct worker *worker);

/* Takes from a claim what the timer needs. */
void saves_note_claim(struct worker *worker, const struct claim_offer *claim, uint64_t now_ms);
