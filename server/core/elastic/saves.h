/* Decides when an elastic job saves a checkpoint, and which worker's state it saves.
 *
 * 1. When a checkpoint is due and the first worker reaches a step, the coordinator *orders* the
 *    checkpoint. A job has at most one such order.
 * 2. Each worker reports the hash of its state. The first hash that two workers report wins.
 *    With fewer than three workers, or after a timeout, one report is enough. A state with fewer
 *    NaNs always beats one with more.
 * 3. One worker with the winning hash uploads its state, preferably one on the coordinator's
 *    machine. Workers with the same hash continue to compute. The others wait, and then load the
 *    checkpoint.
 * 4. The checkpoint is committed when its step has a mean, which shows that the state gives
 *    finite gradients. It is committed at once if it is the job's result, if it is the first
 *    after the timer has restarted, or if an export or a leaving worker waits for it.
 *
 * Unless the workers set checkpoint_every, a checkpoint is due after 20 times the duration of a
 * save, so that saving takes about 5 % of the time. The wait of workers that have lost a vote
 * counts towards that duration, because workers with different arithmetic lose every vote.
 *
 * After a failover or a time without workers, a checkpoint is due at once, and the interval then
 * doubles up to its usual length. Short-lived workers would otherwise never save. A new job
 * saves its first step and then uses the usual interval, because the doubling is costly on a
 * slow link.
 *
 * If an export or a worker needs a checkpoint, it is due after 4 times the duration of a save.
 * That factor doubles each time the worker fails to catch up.
 *
 * A leaving worker waits for a checkpoint of its step even if others stay, because they may be
 * about to leave too.
 *
 * An order is cancelled if its uploader leaves, becomes unresponsive or keeps retrying, or if no
 * worker holds the state any more. */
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
void saves_note_claim(struct worker *worker, const struct claim_saves *claim, uint64_t now_ms);
