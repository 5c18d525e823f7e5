#include "core/elastic/tombstones.h"

#include <string.h>
#include <xxhash.h>

#include "core/rounds/memory.h"
#include "core/state.h"

static uint64_t name_hash(const char *job)
{
    return XXH3_64bits(job, strlen(job));
}

const struct tombstone *tombstones_next(const struct core *core, const struct tombstone *previous)
{
    const struct tombstones *all = &core->tombstones;
    for (const struct tombstone *t = previous != NULL ? previous + 1 : all->slots;
         t < all->slots + all->n_slots; t++)
        if (t->serial != 0)
            return t;
    return NULL;
}

/* The last tombstones of one job name, the newest first. */
struct named_tombstones {
    const struct tombstone *at[LIMIT_NAMED_RUNS + 1]; /* the last entry is scratch for sorting */
    size_t n;
};

static struct named_tombstones find_named(const struct core *core, const char *job)
{
    const uint64_t hash = name_hash(job);
    struct named_tombstones named = {.n = 0};
    for (const struct tombstone *t = NULL; (t = tombstones_next(core, t)) != NULL;) {
        if (t->name_hash != hash || strcmp(t->job, job) != 0)
            continue;
        size_t i = named.n;
        for (; i > 0 && named.at[i - 1]->serial < t->serial; i--)
            named.at[i] = named.at[i - 1];
        named.at[i] = t;
        named.n = least(named.n + 1, LIMIT_NAMED_RUNS);
    }
    return named;
}

size_t tombstones_count(const struct core *core, const char *job)
{
    return find_named(core, job).n;
}

bool tombstones_have(const struct core *core, const char *job, uint64_t run)
{
    const struct named_tombstones named = find_named(core, job);
    for (size_t i = 0; i < named.n; i++)
        if (named.at[i]->run == run)
            return true;
    return false;
}

size_t tombstones_of(const struct core *core, const char *job, enum tombstone_kind kind,
                     uint64_t to[static LIMIT_NAMED_RUNS])
{
    const struct named_tombstones named = find_named(core, job);
    size_t n = 0;
    for (size_t i = 0; i < named.n; i++)
        if (named.at[i]->kind == kind)
            to[n++] = named.at[i]->run;
    return n;
}

/* Returns the slot for a new tombstone of the job. NULL: there is none. */
static const struct tombstone *choose_slot(const struct core *core, struct name_scope scope,
                                           const char *job)
{
    const struct named_tombstones named = find_named(core, job);
    if (named.n == LIMIT_NAMED_RUNS) /* a name that is reused often must not evict other names */
        return named.at[named.n - 1];
    const struct tombstone *unused = NULL, *oldest = NULL;
    size_t n_in_scope = 0;
    for (size_t i = least(core->tombstones.n_slots + 1, LIMIT_TOMBSTONES); i-- > 0;) {
        const struct tombstone *t = &core->tombstones.slots[i];
        if (t->serial == 0) {
            unused = t;
        } else if (name_is_in_scope(t->job, scope)) {
            n_in_scope++;
            if (oldest == NULL || t->serial < oldest->serial)
                oldest = t;
        }
    }
    /* One token must not fill the table, and leave the jobs of others without tombstones. */
    return unused != NULL && n_in_scope < LIMIT_TOKEN_TOMBSTONES ? unused : oldest;
}

static struct tombstone *fill_slot(struct tombstones *all, size_t slot, const char *job,
                                   uint64_t run, enum tombstone_kind kind)
{
    struct tombstone *t = &all->slots[slot];
    must(strlen(job) <= LIMIT_NAME);
    memcpy(t->job, job, strlen(job) + 1);
    t->name_hash = name_hash(job);
    t->serial = ++all->last_serial;
    t->run = run;
    t->kind = kind;
    all->n_slots = most(all->n_slots, slot + 1);
    return t;
}

void tombstones_note(struct core *core, struct name_scope scope, const char *job, uint64_t run,
                     enum tombstone_kind kind)
{
    if (run == 0 || tombstones_have(core, job, run))
        return;
    const struct tombstone *chosen = choose_slot(core, scope, job);
    if (chosen == NULL)
        return;
    const size_t slot = (size_t)(chosen - core->tombstones.slots);
    struct tombstone *t = fill_slot(&core->tombstones, slot, job, run, kind);
    if (!core->config.records)
        return;
    if (t->record_step == core->steps) /* the slot's record is in this step's list already */
        list_remove(&t->record.link);
    t->record_step = core->steps;
    t->record =
        (struct record){.kind = RECORD_TOMBSTONE, .round = slot, .tombstone = {t->job, run, kind}};
    list_append(&core->records, &t->record.link);
}

bool tombstones_restore(struct core *core, const struct record *record)
{
    if (record->round >= LIMIT_TOMBSTONES || !job_name_is_valid(record->tombstone.job))
        return false;
    fill_slot(&core->tombstones, record->round, record->tombstone.job, record->tombstone.run,
              record->tombstone.kind);
    return true;
}
