#include "core/elastic/tombstones.h"

#include <string.h>
#include <xxhash.h>

#include "core/elastic/elastic_job.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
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
    *record = (struct record){.kind = RECORD_TOMBSTONE, .part = name, .round = run};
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

void tombstones_note_related(struct core *core, const struct job *job)
{
    const struct elastic_job *elastic = job->elastic;
    const uint64_t count_max = core->tombstones.count + LIMIT_NAMED_RUNS - 1;
    if (core->store_is_full)
        return;
    if (elastic != NULL)
        tombstones_note(core, job->name, elastic->replaced_run);
    list_each (link, &job->parts) {
        const struct part *part = list_entry(link, struct part, of_job);
        if (part->kind == PART_GRADIENT_SHARD && core->tombstones.count < count_max)
            tombstones_note(core, job->name, part->placement.run);
    }
    for (size_t i = 0;
         elastic != NULL && i < elastic->n_workers && core->tombstones.count < count_max; i++)
        tombstones_note(core, job->name, elastic->workers[i]->state.run);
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
