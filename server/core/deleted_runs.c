#include "core/deleted_runs.h"

#include <string.h>
#include <xxhash.h>

#include "core/state.h"

static uint64_t name_hash(const char *job)
{
    return XXH3_64bits(job, strlen(job));
}

/* age 0 is the newest. NULL: there are not so many. */
static const struct record *noted_before(const struct deleted_runs *all, uint64_t age)
{
    return age < least(all->count, LIMIT_DELETED_RUNS)
               ? &all->ring[(all->count - 1 - age) % LIMIT_DELETED_RUNS]
               : NULL;
}

uint64_t deleted_runs_at(const struct core *core, uint64_t age)
{
    const struct record *noted = noted_before(&core->deleted_runs, age);
    return noted != NULL ? noted->round : 0;
}

bool deleted_runs_have(const struct core *core, const char *job, uint64_t run)
{
    const uint64_t name = name_hash(job);
    const struct record *noted;
    for (uint64_t age = 0; (noted = noted_before(&core->deleted_runs, age)) != NULL; age++)
        if (noted->round == run && noted->part == name)
            return true;
    return false;
}

static struct record *append(struct deleted_runs *all, uint64_t name, uint64_t run)
{
    struct record *record = &all->ring[all->count++ % LIMIT_DELETED_RUNS];
    *record = (struct record){.kind = RECORD_DELETED_RUN, .part = name, .round = run};
    return record;
}

void deleted_runs_note(struct core *core, const char *job, uint64_t run)
{
    if (run == 0 || deleted_runs_have(core, job, run))
        return;
    struct record *record = append(&core->deleted_runs, name_hash(job), run);
    if (core->config.records)
        list_append(&core->records, &record->link);
}

void deleted_runs_note_rivals(struct core *core, const struct job *job)
{
    const struct training *training = job->training;
    const uint64_t count_max = core->deleted_runs.count + LIMIT_NAMED_RUNS - 1;
    if (core->store_is_full)
        return;
    if (training != NULL)
        deleted_runs_note(core, job->name, training->replaced_run);
    list_each (link, &job->parts) {
        const struct part *part = list_entry(link, struct part, of_job);
        if (part_is_placed(part) && core->deleted_runs.count < count_max)
            deleted_runs_note(core, job->name, part->placement.run);
    }
    for (size_t i = 0;
         training != NULL && i < training->n_workers && core->deleted_runs.count < count_max; i++)
        deleted_runs_note(core, job->name, training->workers[i]->state.run);
}

void deleted_runs_restore(struct core *core, const struct record *record)
{
    append(&core->deleted_runs, record->part, record->round);
}

size_t deleted_runs_of(const struct core *core, const char *job,
                       uint64_t to[static LIMIT_NAMED_RUNS])
{
    const uint64_t name = name_hash(job);
    const struct record *noted;
    size_t n = 0;
    for (uint64_t age = 0;
         n < LIMIT_NAMED_RUNS && (noted = noted_before(&core->deleted_runs, age)) != NULL; age++)
        if (noted->part == name)
            to[n++] = noted->round;
    return n;
}

static void remove_run(struct core *core, struct update *update, struct job *job, uint64_t run)
{
    const bool is_home = job->training != NULL && job->training->part->uid == run;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (part_is_placed(part) ? part->placement.run == run : is_home)
            remove_part_in_use(core, update, part, "the job was deleted");
    }
}

enum code deleted_runs_learn(struct core *core, struct update *update, const char *job,
                             const uint64_t *runs, size_t n, struct error *error)
{
    if (n > LIMIT_NAMED_RUNS)
        return error_set(error, CODE_INVALID_ARGUMENT, "a request names at most %d deleted runs",
                         LIMIT_NAMED_RUNS);
    for (size_t i = n; i-- > 0;) {
        struct job *found = core_find_job(core, job);
        if (!core->store_is_full)
            deleted_runs_note(core, job, runs[i]);
        if (found != NULL)
            remove_run(core, update, found, runs[i]);
    }
    return CODE_OK;
}

enum code deleted_runs_meet(struct core *core, struct update *update, const struct part_spec *spec,
                            struct error *error)
{
    if (deleted_runs_learn(core, update, spec->job, spec->deleted_runs, spec->n_deleted_runs,
                           error) != CODE_OK)
        return error->code;
    if (deleted_runs_have(core, spec->job, spec->has_training ? spec->run : spec->placement.run))
        return error_set(error, CODE_NOT_FOUND, "job '%.200s' was deleted", spec->job);
    return CODE_OK;
}
