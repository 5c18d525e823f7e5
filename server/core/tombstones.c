#include "core/tombstones.h"

#include <string.h>
#include <xxhash.h>

#include "core/state.h"

static uint64_t name_hash(const char *job)
{
    return XXH3_64bits(job, strlen(job));
}

/* age 0 is the newest. NULL: there are not so many. */
static const struct record *noted_before(const struct tombstones *all, uint64_t age)
{
    return age < least(all->count, LIMIT_TOMBSTONES)
               ? &all->ring[(all->count - 1 - age) % LIMIT_TOMBSTONES]
               : NULL;
}

uint64_t tombstones_at(const struct core *core, uint64_t age)
{
    const struct record *noted = noted_before(&core->tombstones, age);
    return noted != NULL ? noted->round : 0;
}

bool tombstones_have(const struct core *core, const char *job, uint64_t run)
{
    const uint64_t name = name_hash(job);
    const struct record *noted;
    for (uint64_t age = 0; (noted = noted_before(&core->tombstones, age)) != NULL; age++)
        if (noted->round == run && noted->part == name)
            return true;
    return false;
}

static struct record *append(struct tombstones *all, uint64_t name, uint64_t run)
{
    struct record *record = &all->ring[all->count++ % LIMIT_TOMBSTONES];
    *record = (struct record){.kind = RECORD_DELETED_RUN, .part = name, .round = run};
    return record;
}

void tombstones_note(struct core *core, const char *job, uint64_t run)
{
    if (run == 0 || tombstones_have(core, job, run))
        return;
    struct record *record = append(&core->tombstones, name_hash(job), run);
    if (core->config.records)
        list_append(&core->records, &record->link);
}

void tombstones_note_rivals(struct core *core, const struct job *job)
{
    const struct training *training = job->training;
    const uint64_t count_max = core->tombstones.count + LIMIT_NAMED_RUNS - 1;
    if (core->store_is_full)
        return;
    if (training != NULL)
        tombstones_note(core, job->name, training->replaced_run);
    list_each (link, &job->parts) {
        const struct part *part = list_entry(link, struct part, of_job);
        if (part_is_placed(part) && core->tombstones.count < count_max)
            tombstones_note(core, job->name, part->placement.run);
    }
    for (size_t i = 0;
         training != NULL && i < training->n_workers && core->tombstones.count < count_max; i++)
        tombstones_note(core, job->name, training->workers[i]->state.run);
}

void tombstones_restore(struct core *core, const struct record *record)
{
    append(&core->tombstones, record->part, record->round);
}

size_t tombstones_of(const struct core *core, const char *job, uint64_t to[static LIMIT_NAMED_RUNS])
{
    const uint64_t name = name_hash(job);
    const struct record *noted;
    size_t n = 0;
    for (uint64_t age = 0;
         n < LIMIT_NAMED_RUNS && (noted = noted_before(&core->tombstones, age)) != NULL; age++)
        if (noted->part == name)
            to[n++] = noted->round;
    return n;
}

static void remove_run(struct core *core, struct update *update, struct job *job, uint64_t run)
{
    const bool is_coordinator = job->training != NULL && job->training->part->uid == run;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (part_is_placed(part) ? part->placement.run == run : is_coordinator)
            remove_part_in_use(core, update, part, "the job was deleted");
    }
}

enum code tombstones_learn(struct core *core, struct update *update, const char *job,
                           const uint64_t *runs, size_t n, struct error *error)
{
    if (n > LIMIT_NAMED_RUNS)
        return error_set(error, CODE_INVALID_ARGUMENT, "a request names at most %d deleted runs",
                         LIMIT_NAMED_RUNS);
    for (size_t i = n; i-- > 0;) {
        struct job *found = core_find_job(core, job);
        if (!core->store_is_full)
            tombstones_note(core, job, runs[i]);
        if (found != NULL)
            remove_run(core, update, found, runs[i]);
    }
    return CODE_OK;
}

enum code tombstones_meet(struct core *core, struct update *update, const struct part_spec *spec,
                          struct error *error)
{
    if (tombstones_learn(core, update, spec->job, spec->tombstones, spec->n_tombstones, error) !=
        CODE_OK)
        return error->code;
    if (tombstones_have(core, spec->job, spec->has_training ? spec->run : spec->placement.run))
        return error_set(error, CODE_NOT_FOUND, "job '%.200s' was deleted", spec->job);
    return CODE_OK;
}
