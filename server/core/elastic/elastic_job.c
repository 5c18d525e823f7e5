#include "core/elastic/elastic_job.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/utf8.h"
#include "core/elastic/checkpoint.h"
#include "core/elastic/presence.h"
#include "core/rounds/jobs.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/rounds/recording.h"
#include "core/state.h"
#include "fold/rounding.h"

struct elastic_job *elastic_job_new(struct part *part, const struct elastic_spec *spec)
{
    struct elastic_job *elastic = calloc(1, sizeof *elastic);
    if (elastic == NULL)
        return NULL;
    char *settings = strdup(spec->settings);
    if (settings == NULL) {
        free(elastic);
        return NULL;
    }
    elastic->part = part;
    elastic->spec = *spec;
    elastic->spec.settings = settings;
    list_init(&elastic->users);
    checkpoints_init(&elastic->checkpoints);
    part->list_bytes += sizeof *elastic + strlen(settings);
    return elastic;
}

void elastic_job_record(struct core *core, struct elastic_job *elastic)
{
    struct elastic_change change = {.is_replica = elastic->is_replica,
                                    .saved_step = elastic->saved_step,
                                    .has_spec = elastic->has_adopted,
                                    .spec = elastic->spec,
                                    .planned_steps = elastic->planned_steps,
                                    .has_finish = elastic->has_finish,
                                    .finish_step = elastic->finish_step,
                                    .disputed_until = elastic->disputed_until};
    if (elastic->checkpoints.current.step > 0)
        change.witness = elastic_job_witness(elastic);
    checkpoints_describe(&elastic->checkpoints, &change);
    if (elastic->record_step == core->steps) /* the record is in this step's list already */
        elastic->record.elastic = change;
    else
        record_add(core, elastic->part, &elastic->record,
                   (struct record){.kind = RECORD_ELASTIC_JOB, .elastic = change});
    elastic->record_step = core->steps;
}

bool elastic_job_set_spec(struct elastic_job *elastic, const struct elastic_spec *spec)
{
    char *settings = strdup(spec->settings);
    if (settings == NULL)
        return false;
    free((void *)(uintptr_t)elastic->spec.settings);
    elastic->spec = *spec;
    elastic->spec.settings = settings;
    elastic->has_adopted = true;
    elastic->checkpoints.spec_bytes = RECORD_OWN_BYTES + strlen(settings);
    return true;
}

enum code elastic_job_adopt(struct core *core, struct elastic_job *elastic,
                            const struct elastic_spec *spec, struct error *error)
{
    if (elastic->spec.microbatches > 0 || spec->microbatches == 0)
        return CODE_OK;
    if (record_check_room(core, elastic->part, error) != CODE_OK)
        return error->code;
    if (!elastic_job_set_spec(elastic, spec))
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    elastic_job_record(core, elastic);
    return CODE_OK;
}

/* Shows both texts from the line of their first difference. Of a text with one line, the part
 * before the difference may be long. */
static enum code refuse_settings(const char *is, const char *asked, struct error *error)
{
    enum {
        CONTEXT = 40,
        SHOWN = 100
    };
    size_t equal = 0, line = 0;
    while (is[equal] == asked[equal])
        line = is[equal++] == '\n' ? equal : line;
    const size_t from = equal - line < SHOWN - CONTEXT / 2 && strchr(is, '\n') != NULL
                            ? line
                            : most(left_of(equal, CONTEXT), line);
    const char *dots = from > line ? "..." : "";
    error_set(error, CODE_ALREADY_EXISTS, "its settings %s '%s%.*s', not '%s%.*s'",
              strchr(is, '\n') != NULL ? "have" : "are", dots,
              (int)least(strcspn(is + from, "\n"), SHOWN), is + from, dots,
              (int)least(strcspn(asked + from, "\n"), SHOWN), asked + from);
    utf8_clean(error->message);
    return CODE_ALREADY_EXISTS;
}

enum code elastic_job_compare(const struct elastic_spec *is, const struct elastic_spec *asked,
                              struct error *error)
{
    /* The settings come first, because they name the cause of the other differences. */
    if (is->microbatches > 0 && asked->microbatches > 0 &&
        strcmp(is->settings, asked->settings) != 0)
        return refuse_settings(is->settings, asked->settings, error);
    if (is->microbatches != asked->microbatches)
        return error_set(error, CODE_ALREADY_EXISTS,
                         "it has %" PRIu32 " micro-batches, not %" PRIu32, is->microbatches,
                         asked->microbatches);
    if (is->reduction != asked->reduction)
        return error_set(error, CODE_ALREADY_EXISTS, "it has the other reduction");
    if (is->rounding != asked->rounding)
        return error_set(error, CODE_ALREADY_EXISTS, "it has the rounding '%s', not '%s'",
                         rounding_name((enum rounding)is->rounding),
                         rounding_name((enum rounding)asked->rounding));
    if (is->gradients_hash != asked->gradients_hash)
        return error_set(error, CODE_ALREADY_EXISTS, "it has other gradients%s",
                         is->rounding != ROUNDING_OFF ? ", or rounds other ones" : "");
    return CODE_OK;
}

enum code elastic_job_admit_part(const struct job *job, const struct part *part,
                                 struct error *error)
{
    const struct elastic_job *elastic = job != NULL ? job->elastic : NULL;
    if (part->is_elastic && part->kind == PART_PLAIN)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "an elastic part needs `elastic_spec` or `chunks`");
    if (part->kind == PART_CHECKPOINT && job != NULL && part_takes_partial_sums(job_main_part(job)))
        return error_set(
            error, CODE_CONFLICT,
            "it has gradients, but no checkpoint. `gradfoldctl delete` frees the name");
    if (part->kind == PART_CHECKPOINT && job != NULL)
        return error_set(error, CODE_CONFLICT, "it is not an elastic job. Choose a different name");
    if (!part_takes_partial_sums(part)) {
        /* The part without a name is missing between two placements, but is not free. */
        if (elastic != NULL && part->name[0] == '\0')
            return error_set(error, CODE_ALREADY_EXISTS, "an elastic job has this name");
        return CODE_OK;
    }
    if (elastic == NULL)
        return error_set(error, CODE_NOT_FOUND, "the job has no part '" CHECKPOINT_PART "'");
    if (part->rules.world_size != elastic->spec.microbatches)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the gradient part needs a worker for each micro-batch");
    /* A delayed request must not bring an old placement back. Only the coordinator can know that. */
    const bool is_current = elastic_job_has_placement(elastic) &&
                            part->placement.id == elastic->placement.id &&
                            part->placement.first_step == elastic->placement.base.step;
    if (part->placement.run != elastic->part->uid || (part->kind == PART_GRADIENTS && !is_current))
        return error_set(error, CODE_NOT_FOUND, "the placement has been replaced");
    return CODE_OK;
}

void elastic_job_end(struct core *core, struct elastic_job *elastic)
{
    for (size_t i = 0; i < elastic->n_workers; i++)
        worker_at(elastic, i)->elastic = NULL;
    elastic->n_workers = 0;
    elastic->part->job->n_waiting_claims = 0;
    elastic->save.saver = elastic->reporter = NULL;
    presence_end_all(elastic);
    heap_remove(&core->elastic_wakes, &elastic->wake);
    checkpoints_end(core, &elastic->checkpoints);
}

void elastic_job_free(struct elastic_job *elastic)
{
    free((void *)(uintptr_t)elastic->spec.settings);
    free(elastic->workers);
    free(elastic->scratch);
    free(elastic);
}

void elastic_job_wake(struct core *core, struct elastic_job *elastic)
{
    if (elastic == NULL)
        return;
    heap_remove(&core->elastic_wakes, &elastic->wake);
    heap_insert(&core->elastic_wakes, &elastic->wake, core->now_ms);
}

struct part *elastic_job_gradients(const struct elastic_job *elastic)
{
    struct part *part = job_find_part(elastic->part->job, "");
    return part != NULL && part_takes_partial_sums(part) && elastic->spec.microbatches > 0 ? part
                                                                                           : NULL;
}

bool elastic_job_has_placement(const struct elastic_job *elastic)
{
    return elastic->placement.id != 0 &&
           (!elastic->placement.has_part || elastic_job_gradients(elastic) != NULL);
}

uint64_t elastic_job_steps_done(const struct elastic_job *elastic)
{
    const struct part *means = elastic_job_gradients(elastic);
    if (means != NULL)
        return round_open(means)->number - means->n_closing;
    return elastic_job_has_placement(elastic) ? elastic->placement.base.step
                                              : elastic->checkpoints.current.step;
}

bool elastic_job_has_ended(const struct elastic_job *elastic)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    return elastic->has_finish && current->blobs != NULL && current->step >= elastic->finish_step;
}

bool elastic_job_is_finished(const struct elastic_job *elastic)
{
    const uint64_t done = elastic_job_steps_done(elastic);
    const struct checkpoint *current = &elastic->checkpoints.current;
    /* A former coordinator's checkpoint is no result if the job has gone on elsewhere. */
    const bool is_newest = current->step >= done && current->step >= elastic->saved_step;
    const bool ends_plan = elastic->planned_steps > 0 && current->step >= elastic->planned_steps;
    if (elastic_job_has_ended(elastic))
        return true;
    return current->blobs != NULL && is_newest && ends_plan;
}

const char *elastic_job_witness(const struct elastic_job *elastic)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    const bool exists = current->blobs != NULL &&
                        stored_witness_is_of(&elastic->witness, current->step, current->hash);
    return exists ? elastic->witness.text : NULL;
}

const struct death *elastic_job_worst_death(const struct elastic_job *elastic)
{
    const struct death *worst = NULL;
    for (const struct death *d = elastic->deaths; d < elastic->deaths + REMEMBERED_DEATHS; d++) {
        if (d->count == 0 || d->step < elastic_job_steps_done(elastic))
            continue;
        if (worst == NULL || d->count > worst->count)
            worst = d;
    }
    return worst;
}

/* Refusals of late or repeated pushes are not kept: they are normal with speculative execution. */
void elastic_job_note_refusal(struct elastic_job *elastic, const struct reply *reply,
                              uint64_t now_ms)
{
    const enum code code = reply->error.code;
    const bool is_fault_of_server = code == CODE_UNAVAILABLE || code == CODE_RESOURCE_EXHAUSTED;
    const bool is_fault_of_data = code == CODE_NON_FINITE || code == CODE_CHECKSUM_MISMATCH;
    if (!is_fault_of_server && !is_fault_of_data)
        return;
    elastic->refusal = reply->error;
    elastic->refusal_ms = now_ms;
}

struct elastic_job *elastic_job_need(const struct core *core, const char *job, struct reply *reply)
{
    const struct job *found = core_find_job(core, job);
    if (parts_need(core, job, found != NULL && found->elastic ? CHECKPOINT_PART : NULL, reply) ==
        NULL)
        return NULL;
    if (reply->part->elastic == NULL)
        error_set(&reply->error, CODE_NOT_FOUND,
                  "job '%.200s' has no checkpoint of an elastic loop", job);
    return reply->part->elastic;
}
