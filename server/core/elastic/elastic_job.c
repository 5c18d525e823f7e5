#include "core/elastic/elastic_job.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/utf8.h"
#include "core/elastic/checkpoint.h"
#include "core/rounds/jobs.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/rounds/recording.h"
#include "core/state.h"

struct training *training_new(struct part *part, const struct training_spec *spec)
{
    struct training *training = calloc(1, sizeof *training);
    char *settings = training != NULL ? strdup(spec->settings) : NULL;
    if (settings == NULL) {
        free(training);
        return NULL;
    }
    training->part = part;
    training->spec = *spec;
    training->spec.settings = settings;
    checkpoints_init(&training->checkpoints);
    part->list_bytes += sizeof *training + strlen(settings);
    return training;
}

void training_record(struct core *core, struct training *training)
{
    struct training_change change = {.run = training->part->uid,
                                     .has_spec = training->has_adopted,
                                     .spec = training->spec,
                                     .planned_steps = training->planned_steps,
                                     .has_finish = training->has_finish,
                                     .finish_step = training->finish_step};
    checkpoints_describe(&training->checkpoints, &change);
    if (training->record_step == core->steps)
        training->record.training = change;
    else
        record_add(core, training->part, &training->record,
                   (struct record){.kind = RECORD_TRAINING, .training = change});
    training->record_step = core->steps;
}

bool training_set_spec(struct training *training, const struct training_spec *spec)
{
    char *settings = strdup(spec->settings);
    if (settings == NULL)
        return false;
    free((void *)(uintptr_t)training->spec.settings);
    training->spec = *spec;
    training->spec.settings = settings;
    training->has_adopted = true;
    training->checkpoints.spec_bytes = RECORD_OWN_BYTES + strlen(settings);
    return true;
}

enum code training_adopt(struct core *core, struct training *training,
                         const struct training_spec *spec, struct error *error)
{
    if (training->spec.microbatches > 0 || spec->microbatches == 0)
        return CODE_OK;
    if (training->checkpoints.current.pieces == NULL)
        return error_set(error, CODE_CONFLICT,
                         "its import has not ended. Wait for that, or delete the job and import it "
                         "again");
    if (record_check_room(core, training->part, error) != CODE_OK)
        return error->code;
    if (!training_set_spec(training, spec))
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    training_record(core, training);
    return CODE_OK;
}

/* Shows both texts from the line of their first difference. Of a text with one line, the part before
 * the difference may be long. */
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

enum code training_compare(const struct training_spec *is, const struct training_spec *asked,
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
    if (is->checkpoint_every != asked->checkpoint_every)
        return error_set(error, CODE_ALREADY_EXISTS,
                         "its checkpoint_every is %" PRIu32 ", not %" PRIu32, is->checkpoint_every,
                         asked->checkpoint_every);
    if (is->gradients_hash != asked->gradients_hash)
        return error_set(error, CODE_ALREADY_EXISTS, "it has other gradients");
    return CODE_OK;
}

static bool has_only_placed_parts(const struct job *job)
{
    list_each (link, &job->parts)
        if (list_entry(link, struct part, of_job)->kind != PART_GRADIENT_SHARD)
            return false;
    return true;
}

enum code training_admit_part(const struct job *job, const struct part *part, struct error *error)
{
    if (job != NULL && has_only_placed_parts(job)) {
        if (!part->elastic)
            return error_set(error, CODE_ALREADY_EXISTS, "an elastic job has this name");
        job = NULL;
    }
    const struct training *training = job != NULL ? job->training : NULL;
    if (part->elastic && part->kind == PART_PLAIN)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "an elastic part needs `training` or `chunks`");
    if (part->kind == PART_CHECKPOINT && job != NULL && part_takes_partial_sums(job_main_part(job)))
        return error_set(error, CODE_CONFLICT,
                         "it has means, but no checkpoint. `gradfoldctl delete` frees the name");
    if (part->kind == PART_CHECKPOINT && job != NULL)
        return error_set(error, CODE_CONFLICT, "it is no elastic job. Take another name");
    if (part->kind == PART_GRADIENT_SHARD)
        return job == NULL || training != NULL
                   ? CODE_OK
                   : error_set(error, CODE_CONFLICT, "it is no elastic job on this server");
    if (!part_takes_partial_sums(part))
        return training == NULL || part->name[0] != '\0'
                   ? CODE_OK
                   : error_set(error, CODE_ALREADY_EXISTS, "an elastic job has this name");
    if (training == NULL)
        return error_set(error, CODE_NOT_FOUND, "the job has no part '" TRAINING_PART "'");
    if (part->rules.world_size != training->spec.microbatches ||
        part->rules.retain_rounds <= training->spec.checkpoint_every)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the means need a worker for each micro-batch, and more retained rounds "
                         "than checkpoint_every");
    if (part->placement.id != 0 && (part->placement.run != training->part->uid ||
                                    part->placement.first_step != training_steps_done(training)))
        return error_set(error, CODE_NOT_FOUND,
                         "a placement begins with the checkpoint, which has been replaced");
    return CODE_OK;
}

void training_end(struct core *core, struct training *training)
{
    for (size_t i = 0; i < training->n_workers; i++)
        list_entry(training->workers[i], struct worker, facts)->training = NULL;
    training->n_workers = 0;
    training->part->job->n_waiting_claims = 0;
    training->saver = training->reporter = NULL;
    heap_remove(&core->training_wakes, &training->wake);
    checkpoints_end(core, &training->checkpoints);
}

void training_free(struct training *training)
{
    free((void *)(uintptr_t)training->spec.settings);
    free(training->workers);
    free(training->scratch);
    free(training);
}

void training_wake(struct core *core, struct training *training)
{
    if (training == NULL)
        return;
    heap_remove(&core->training_wakes, &training->wake);
    heap_insert(&core->training_wakes, &training->wake, core->now_ms);
}

struct part *training_means_part(const struct training *training)
{
    struct part *part = job_find_part(training->part->job, "");
    return part != NULL && part_takes_partial_sums(part) && training->spec.microbatches > 0 ? part
                                                                                            : NULL;
}

uint64_t training_steps_done(const struct training *training)
{
    const struct part *means = training_means_part(training);
    return means == NULL ? training->checkpoints.current.step
                         : round_open(means)->number - means->n_closing;
}

bool training_has_ended(const struct training *training)
{
    const struct checkpoint *current = &training->checkpoints.current;
    return training->has_finish && current->pieces != NULL &&
           current->step >= training->finish_step;
}

bool training_is_finished(const struct training *training)
{
    const uint64_t done = training_steps_done(training);
    const struct checkpoint *current = &training->checkpoints.current;
    return training_has_ended(training) ||
           (current->pieces != NULL && current->step >= done && training->planned_steps > 0 &&
            done >= training->planned_steps);
}

const struct death *training_worst_death(const struct training *training)
{
    const struct death *worst = NULL;
    for (const struct death *d = training->deaths; d < training->deaths + REMEMBERED_DEATHS; d++)
        if (d->count > 0 && d->step >= training_steps_done(training) &&
            (worst == NULL || d->count > worst->count))
            worst = d;
    return worst;
}

enum code training_admit_round(const struct job *job, uint64_t round, struct error *error)
{
    const struct training *training = job->training;
    if (training == NULL || training->checkpoints.current.pieces == NULL)
        return error_set(error, CODE_NOT_FOUND, "the elastic job has no checkpoint");
    const uint64_t step = training->checkpoints.current.step;
    if (round > step + training->spec.checkpoint_every)
        return error_set(error, CODE_FUTURE_ROUND,
                         "step %" PRIu64 " needs a newer checkpoint than that of step %" PRIu64,
                         round, step);
    return CODE_OK;
}

/* The other codes are normal when two workers do the same work. */
void training_note_refusal(struct training *training, const struct reply *reply, uint64_t now_ms)
{
    const enum code code = reply->error.code;
    if (code != CODE_UNAVAILABLE && code != CODE_RESOURCE_EXHAUSTED && code != CODE_NON_FINITE &&
        code != CODE_CHECKSUM_MISMATCH)
        return;
    training->refusal = reply->error;
    training->refusal_ms = now_ms;
}

struct training *training_need(const struct core *core, const char *job, struct reply *reply)
{
    const struct job *found = core_find_job(core, job);
    if (parts_need(core, job, found != NULL && found->training ? TRAINING_PART : NULL, reply) ==
        NULL)
        return NULL;
    if (reply->part->training == NULL)
        error_set(&reply->error, CODE_NOT_FOUND,
                  "job '%.200s' has no checkpoint of an elastic loop", job);
    return reply->part->training;
}
