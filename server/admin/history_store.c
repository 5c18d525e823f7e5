#include "admin/history_store.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <xxhash.h>

enum {
    HISTORY_BYTES = 16 << 20,
    TRIMMED_BYTES = 14 << 20, /* a trim visits all jobs, so it makes room for many entries */
    ANSWER_BYTES = 1 << 20,   /* a longer answer keeps the core's mutex for too long */
    EVENTS_KEPT = 64          /* the newest events of a job outlast its rounds */
};

static size_t bucket_index(const char *name)
{
    return XXH3_64bits(name, strlen(name)) % HISTORY_BUCKETS;
}

static struct job_history *find_job(const struct history_store *store, const char *name)
{
    list_each (link, &store->buckets[bucket_index(name)])
        if (strcmp(list_entry(link, struct job_history, bucket)->name, name) == 0)
            return list_entry(link, struct job_history, bucket);
    return NULL;
}

struct job_history *history_store_job(struct history_store *store, const char *name)
{
    struct job_history *job = find_job(store, name);
    const size_t name_bytes = strlen(name) + 1;
    if (job != NULL || (job = malloc(sizeof *job + name_bytes)) == NULL)
        return job;
    *job = (struct job_history){.bytes = sizeof *job + name_bytes};
    memcpy(job->name, name, name_bytes);
    list_init(&job->entries);
    list_append(&store->jobs, &job->link);
    list_append(&store->buckets[bucket_index(name)], &job->bucket);
    store->n_jobs++;
    store->bytes += job->bytes;
    return job;
}

void history_store_add(struct history_store *store, struct job_history *job, enum entry_kind kind,
                       uint64_t id, const char *object)
{
    static const char key[] = "\"round\":";
    const char *round = strstr(object, key);
    const size_t object_bytes = strlen(object) + 1;
    const size_t bytes = sizeof(struct history_entry) + object_bytes;
    struct history_entry *entry = id > job_history_last_id(job) ? malloc(bytes) : NULL;
    if (entry == NULL)
        return;
    *entry = (struct history_entry){.id = id, .kind = kind, .bytes = bytes};
    entry->round = round != NULL ? strtoull(round + sizeof key - 1, NULL, 10) : 0;
    memcpy(entry->object, object, object_bytes);
    list_append(&job->entries, &entry->link);
    store->last_id = MAX(store->last_id, id);
    store->bytes += bytes;
    job->bytes += bytes;
}

/* -- Making room -- */

static void drop_entry(struct history_store *store, struct job_history *job,
                       struct history_entry *entry)
{
    store->bytes -= entry->bytes;
    job->bytes -= entry->bytes;
    list_remove(&entry->link);
    free(entry);
}

void history_store_clear(struct history_store *store, struct job_history *job)
{
    list_each (link, &job->entries)
        drop_entry(store, job, history_entry_of(link));
    job->facts = (struct job_facts){0};
    job->credited_s = 0;
    job->next_round = 0;
}

static void drop_job(struct history_store *store, struct job_history *job)
{
    history_store_clear(store, job);
    store->n_jobs--;
    store->bytes -= job->bytes;
    list_remove(&job->link);
    list_remove(&job->bucket);
    free(job);
}

/* Returns the distance of a round from the one before. Numbers fall when a job resumes. */
static double advance(uint64_t *round, const struct history_entry *entry)
{
    const double distance = entry->round > *round ? (double)(entry->round - *round) : 1;
    *round = entry->round;
    return distance;
}

/* Keeps the newest eighth of the rounds, and of the others at most half, evenly spaced. So the
 * beginning of a curve never gets thinner than its middle. */
static void thin_rounds(struct history_store *store, struct job_history *job)
{
    size_t n = 0;
    double span = 0;
    uint64_t round = UINT64_MAX;
    list_each (link, &job->entries) {
        if (history_entry_of(link)->kind != ENTRY_ROUND)
            continue;
        span += advance(&round, history_entry_of(link));
        n++;
    }
    const double spacing = 2 * span / (double)MAX(n, 1);
    double since_kept = spacing;
    size_t older = n - n / 8;
    round = UINT64_MAX;
    list_each (link, &job->entries) {
        if (history_entry_of(link)->kind != ENTRY_ROUND)
            continue;
        if (older-- == 0)
            return;
        since_kept += advance(&round, history_entry_of(link));
        if (since_kept >= spacing)
            since_kept = 0;
        else
            drop_entry(store, job, history_entry_of(link));
    }
}

/* NOLINTBEGIN(clang-analyzer-unix.Malloc): the entries that were freed have left the list */
static void drop_old_events(struct history_store *store, struct job_history *job)
{
    size_t n = 0;
    list_each (link, &job->entries)
        n += history_entry_of(link)->kind == ENTRY_EVENT;
    const size_t kept = MAX(n / 2, EVENTS_KEPT);
    list_each (link, &job->entries)
        if (history_entry_of(link)->kind == ENTRY_EVENT && n-- > kept)
            drop_entry(store, job, history_entry_of(link));
}
/* NOLINTEND(clang-analyzer-unix.Malloc) */

/* Always frees something. */
static void shrink_job(struct history_store *store, struct job_history *job)
{
    const size_t before = job->bytes;
    thin_rounds(store, job);
    drop_old_events(store, job);
    if (job->bytes < before)
        return;
    if (job_history_last_id(job) != 0)
        drop_entry(store, job, history_entry_of(job->entries.next));
    else
        drop_job(store, job);
}

void history_store_trim(struct history_store *store)
{
    if (store->bytes <= HISTORY_BYTES)
        return;
    list_each (link, &store->jobs) {
        struct job_history *job = list_entry(link, struct job_history, link);
        if (store->bytes > TRIMMED_BYTES && core_find_job(store->core, job->name) == NULL)
            drop_job(store, job);
    }
    while (store->bytes > TRIMMED_BYTES) {
        const size_t share = TRIMMED_BYTES / store->n_jobs;
        list_each (link, &store->jobs) {
            struct job_history *job = list_entry(link, struct job_history, link);
            if (store->bytes > TRIMMED_BYTES && job->bytes > share)
                shrink_job(store, job);
        }
    }
}

/* -- Reading -- */

/* Writes the entries of one kind, from the link `from` up to `end`. */
static void write_entries(enum entry_kind kind, const struct list *from, const struct list *end,
                          struct text *out)
{
    for (const char *separator = "\n"; from != end; from = from->next) {
        if (history_entry_of(from)->kind != kind)
            continue;
        text_add(out, separator);
        text_add(out, history_entry_of(from)->object);
        separator = ",\n";
    }
}

bool history_store_write(const struct history_store *store, const char *name, uint64_t after,
                         struct text *out)
{
    struct list none;
    list_init(&none);
    const struct job_history *job = find_job(store, name);
    const struct list *head = job != NULL ? &job->entries : &none;
    const struct list *from = head;
    while (from->prev != head && history_entry_of(from->prev)->id > after)
        from = from->prev;
    const struct list *end = from;
    for (size_t bytes = 0; end != head && bytes < ANSWER_BYTES; end = end->next)
        bytes += history_entry_of(end)->bytes;
    text_add(out, "{\"rounds\":[");
    write_entries(ENTRY_ROUND, from, end, out);
    text_add(out, "],\"events\":[");
    write_entries(ENTRY_EVENT, from, end, out);
    text_add(out, "]");
    text_number(out, "last",
                end != head ? history_entry_of(end->prev)->id : MAX(after, store->last_id));
    text_bool(out, "more", end != head);
    text_add(out, "}\n");
    return from != end || after > 0;
}

void history_store_init(struct history_store *store, const struct core *core)
{
    *store = (struct history_store){.core = core};
    list_init(&store->jobs);
    for (size_t i = 0; i < HISTORY_BUCKETS; i++)
        list_init(&store->buckets[i]);
}

void history_store_free(struct history_store *store)
{
    list_each (link, &store->jobs)
        drop_job(store, list_entry(link, struct job_history, link));
}
