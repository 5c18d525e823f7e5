/* The entries of the history in memory, by the name of their job. */
#pragma once

#include "admin/text.h"
#include "base/list.h"
#include "core/watch.h"

enum {
    HISTORY_BUCKETS = 1024
};

enum entry_kind {
    ENTRY_ROUND = 'R',
    ENTRY_EVENT = 'E'
};

struct history_entry {
    struct list link; /* job_history.entries */
    uint64_t id;      /* the time in microseconds, so that it also grows across restarts */
    uint64_t round;
    enum entry_kind kind;
    size_t bytes;  /* of this struct and its object */
    char object[]; /* JSON */
};

/* What the next server must know of a job, besides its entries. Times are ids; 0: unknown. */
struct job_facts {
    uint64_t created;
    uint64_t run;      /* of an elastic job */
    uint64_t finished; /* 0: the job is not finished */
    uint64_t waited;   /* 1 + the last round with an event about missing workers */
    uint64_t steps;    /* of an elastic job, when it had the `loss` */
    double loss;
};

struct job_history {
    struct list link;    /* history_store.jobs */
    struct list bucket;  /* history_store.buckets */
    struct list entries; /* ascending by id */
    size_t bytes;        /* of this struct and the entries */
    struct job_facts facts;
    double credit;       /* entries that may still be added */
    double credited_s;   /* when the credit was computed */
    uint64_t next_round; /* 1 + the last round that this server has added */
    uint64_t since_ms;   /* of the activity at the last review, to tell a new end from the last */
    char name[];
};

struct history_store {
    const struct core *core;
    struct list jobs; /* in the order of their creation */
    struct list buckets[HISTORY_BUCKETS];
    size_t n_jobs;
    size_t bytes;
    uint64_t last_id;
};

void history_store_init(struct history_store *store, const struct core *core);
void history_store_free(struct history_store *store);

/* Makes the job's history if it has none. NULL: no memory. */
struct job_history *history_store_job(struct history_store *store, const char *name);

/* Drops the entries and facts of an earlier job with the same name. */
void history_store_clear(struct history_store *store, struct job_history *job);

/* Does nothing without memory, or if the job has a later entry. */
void history_store_add(struct history_store *store, struct job_history *job, enum entry_kind kind,
                       uint64_t id, const char *object);

/* Keeps the store within its size. Ends the life of all pointers to jobs and entries. */
void history_store_trim(struct history_store *store);

/* See history_write(). */
bool history_store_write(const struct history_store *store, const char *name, uint64_t after,
                         struct text *out);

static inline struct history_entry *history_entry_of(const struct list *link)
{
    return list_entry(link, struct history_entry, link);
}

/* 0: the job has no entry. */
static inline uint64_t job_history_last_id(const struct job_history *job)
{
    return job->entries.prev == &job->entries ? 0 : history_entry_of(job->entries.prev)->id;
}
