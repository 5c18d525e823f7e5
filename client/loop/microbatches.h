/* One step as a worker sees it: claims and pushes, until the mean is there.
 *
 * 1. The worker asks for the mean of the step, and reads the claims. If the mean comes first, the
 *    step is a replay.
 * 2. The worker does what claims_decide() says. A gradient leaves only after the next claim has its
 *    answer, because that answer would otherwise wait behind the gradient.
 * 3. In a step with a checkpoint, micro-batch 0 is pushed only after the checkpoint. So that step
 *    cannot end without its checkpoint, whoever dies.
 *
 * What can go wrong:
 *   1  the server has dropped the mean     the step is lost, and the caller loads a checkpoint
 *   2  a restarted server has no claims    the worker creates their part again */
#pragma once

#include "loop/checkpoints.h"
#include "loop/outbox.h"

enum step_outcome {
    STEP_OPEN,
    STEP_HAS_MEAN,
    STEP_LOST /* `means` has zeros */
};

struct microbatches {
    struct claims claims;
    char name[CLAIM_NAME_BYTES]; /* of this worker */
    uint64_t keys_version;       /* of the last read of the claims */
    uint64_t puts;               /* number of claims that this worker has tried */
    bool has_claim;              /* this worker has got a micro-batch of this step */
    struct recent_times computing, saving;
    struct outbox outbox;
    struct checkpoint_save save;
    uint64_t save_began_ms;
    struct packed_state *checkpoint; /* of this step, borrowed; NULL: the step has none */

    gf_op *pull; /* NULL unless the step is open */
    gf_gradient *wanted;
    struct gradients means;
    enum step_outcome outcome;
};

/* like: must outlive the structure. Call microbatches_free() in any case. */
bool microbatches_init(struct loop_job *job, struct microbatches *all, uint32_t n,
                       const gf_state *like);
void microbatches_free(struct microbatches *all);

/* Step 1. checkpoint: borrowed until the step has its outcome; NULL: the step has none. */
bool microbatches_begin_step(struct loop_job *job, struct microbatches *all, uint64_t step,
                             struct packed_state *checkpoint);

/* Returns with a claimed index, or when the step has its outcome. */
bool microbatches_claim(struct loop_job *job, struct microbatches *all, uint32_t *index);
