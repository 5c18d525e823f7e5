/* The state of the core, which its three layers share. server/README.md has a map of the layers. */
#pragma once

#include "base/heap.h"
#include "core/core.h"
#include "core/elastic/members.h"
#include "core/elastic/tombstones.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/rounds/pushes.h"
#include "core/rounds/round.h"

enum {
    JOB_BUCKETS = 1024,
    SEGMENT_BUCKETS = 64,
    REMEMBERED_LOSSES = 32,
    RETRY_MS = 10 /* pause before a new attempt after memory was exhausted */
};

/* A part that the server has deleted for its memory. Its workers may come back and ask. */
struct lost_part {
    char job[LIMIT_NAME + 1];
    char name[LIMIT_NAME + 1];
    const char *why; /* why the part was deleted, a static string; NULL: the entry is not in use */
};

struct core {
    struct core_config config;
    uint64_t now_ms; /* time of this step */
    uint64_t steps;  /* number of this step */

    struct memory memory;
    /* struct job.waiting_for_memory: jobs whose reserved memory other jobs have borrowed. */
    struct list waiting_jobs;
    bool has_stuck_borrower; /* a borrower cannot free the memory that `waiting_jobs` need */
    bool has_too_many_jobs;  /* the next step deletes an expendable job: see LIMIT_JOBS */
    /* Ring buffer of the parts that were deleted last. */
    struct lost_part losses[REMEMBERED_LOSSES];
    unsigned n_losses;
    uint64_t gone_at_ms; /* when the next job may be gone: see job_is_gone() */
    uint64_t age_at_ms;  /* when the pool next frees its unused blocks: see POOL_AGE_MS */
    uint64_t lost_bytes; /* bytes of sums whose views were lost: see LOST_VIEW_MS */
    uint64_t lost_until_ms;
    /* Bytes kept free in a store for the records that end parts and rounds. */
    uint64_t kept_record_bytes;
    struct list segments[SEGMENT_BUCKETS]; /* struct segment.link, by number */
    uint64_t n_segments;
    uint64_t segments_made;
    uint64_t parts_made;
    uint64_t placements_made;

    struct list records;     /* struct record.link, of this step */
    struct update restoring; /* actions of folds before the first step */

    struct list jobs;                     /* struct job.link, oldest first */
    struct list job_buckets[JOB_BUCKETS]; /* struct job.bucket, by name */
    struct list parts;                    /* struct part.link, oldest first */

    struct list staging_queue; /* struct part.queued: parts with pushes that wait for staging */
    struct list interrupted;   /* struct interrupted.link */
    struct list disputes;      /* struct intake.link: conflicts that wait, the oldest first */
    struct list due_rounds;    /* struct round.due: rounds that may have something to fold */
    struct list ready_pulls;   /* struct pull.link: pulls whose sums are ready; ticks answer them */
    struct list changed_jobs;  /* struct job.changed: see job_mark_changed() */
    struct heap pull_deadlines;
    struct heap graces;         /* struct round.grace: when the round starts to close */
    struct heap in_place_waits; /* struct in_place.deadline */
    struct heap elastic_wakes;  /* struct elastic_job.wake */

    struct tombstones tombstones;
    struct members members;

    /* Named by actions of the last step; the next step frees them. */
    struct list refused_pulls;  /* struct pull.link */
    struct list retired_rounds; /* struct round.link */
    struct list deleted_parts;  /* struct part.link */

    bool store_is_full;           /* event.store_is_full of this step */
    bool store_is_deleted;        /* event.store_is_deleted of this step */
    uint64_t store_room;          /* event.store_room of this step; UINT64_MAX: unknown */
    uint64_t store_room_in_doubt; /* as in the event of this step */
    bool is_just_restored;        /* the next step is the first after core_end_restore() */
    bool stopping;
    unsigned closing;        /* number of rounds that are closing */
    struct core_stats stats; /* core_stats() adds the state of the memory */
};
