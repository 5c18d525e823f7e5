#include "core/elastic/witnesses.h"

#include <inttypes.h>
#include <stdio.h>

#include "core/elastic/presence.h"
#include "core/rounds/memory.h"

enum {
    /* Pushes that are under way can complete a step after a dispute, and workers then ask for the
     * next. A worker beyond that has continued on another coordinator, with the user's consent. */
    STEPS_AFTER_DISPUTE = 2
};

bool witness_is_due(const struct elastic_job *elastic, uint64_t now_ms)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    if (elastic_job_witness(elastic) != NULL || elastic_job_steps_done(elastic) > current->step)
        return false;
    for (size_t i = 0; i < elastic->n_workers; i++) {
        const struct worker *worker = worker_at(elastic, i);
        const bool has_state = worker->position.step == current->step && worker->state.is_known &&
                               worker->state.hash == current->hash;
        const bool computes_soon = worker->is_in_step || elastic->files.writer == worker;
        if (worker->gives_witness && has_state && computes_soon &&
            worker_is_responsive(worker, now_ms))
            return true;
    }
    return false;
}

void witness_take(struct core *core, struct elastic_job *elastic, const struct save_offer *offer)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    const struct save_order *save = &elastic->save;
    const bool is_of_current =
        current->blobs != NULL && current->step == offer->step && current->hash == offer->hash;
    const bool is_of_order = save->stage >= SAVE_ASSIGNED && save->position.step == offer->step &&
                             save->winner.hash == offer->hash;
    struct stored_witness *witness = is_of_current ? &elastic->witness : &elastic->next_witness;
    if (offer->witness == NULL || (!is_of_current && !is_of_order))
        return;
    if (stored_witness_is_of(witness, offer->step, offer->hash))
        return;
    witness->step = offer->step;
    witness->hash = offer->hash;
    snprintf(witness->text, sizeof witness->text, "%s", offer->witness);
    if (is_of_current && offer->step > 0)
        elastic_job_record(core, elastic);
}

void witness_follow_commit(struct elastic_job *elastic)
{
    if (elastic_job_witness(elastic) == NULL)
        elastic->witness = elastic->next_witness;
    elastic->next_witness.text[0] = '\0';
}

static void note_trait(struct worker_trait *trait, uint64_t value, uint64_t step)
{
    if (trait->is_known && trait->value != value)
        trait->equal_from = most(trait->equal_from, step + 1);
    trait->is_known = true;
    trait->value = value;
}

void witness_note_arithmetic(struct elastic_job *elastic, uint64_t step,
                             const struct claim_checks *claim)
{
    step = most(step, elastic_job_steps_done(elastic));
    note_trait(&elastic->hardware, claim->hardware, step);
    note_trait(&elastic->libraries, claim->libraries, step);
}

/* A server that is not the coordinator may have an older checkpoint, or none. */
static uint64_t newest_saved_step(const struct elastic_job *elastic)
{
    return most(elastic->checkpoints.current.step, elastic->saved_step);
}

uint64_t dispute_after(const struct elastic_job *elastic, uint64_t step,
                       const struct claim_checks *claim)
{
    const uint64_t until = elastic->disputed_until;
    if (claim->is_dispute)
        return most(step, elastic_job_steps_done(elastic)) + STEPS_AFTER_DISPUTE;
    const bool is_accepted = claim->has_accepted_step && claim->accepted_step <= until &&
                             claim->accepted_step >= elastic->checkpoints.current.step;
    return is_accepted || step > until ? 0 : until;
}

void dispute_describe(const struct elastic_job *elastic, struct error *why)
{
    const uint64_t step = newest_saved_step(elastic);
    error_set(why, CODE_CONFLICT,
              "the job has stopped, because its gradients could not be reproduced. See the log of "
              "the worker that found it. To continue from step %" PRIu64
              ", set GRADFOLD_CONTINUE_ANYWAY=%" PRIu64,
              step, step);
}
