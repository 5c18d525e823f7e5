/* What the server knows of an elastic job: its plan, its workers and its checkpoints.
 * docs/design/elastic.md tells one step as a sequence of messages.
 *
 * An elastic job has two parts. CHECKPOINT_PART has this structure. The part without a name has the
 * mean gradients: a round for each step, which core/rounds/partial_sums.h fills. */
#pragma once

#include "base/heap.h"
#include "core/core.h"
#include "core/elastic/checkpoint.h"
#include "core/elastic/placements.h"
#include "core/elastic/scheduler.h"

enum {
    REMEMBERED_DEATHS = 4
};

/* A micro-batch in which connections of workers were lost. */
struct death {
    uint64_t step;
    uint32_t microbatch;
    uint32_t count; /* 0: the entry is not in use */
};

struct elastic_job {
    struct part *part;
    struct elastic_spec spec; /* owns `settings` */
    bool has_adopted;         /* the part was imported, and a worker has set `spec` */
    uint64_t planned_steps;   /* 0: no worker has reported a number */
    bool has_finish;          /* the first checkpoint from finish_step on is the last one */
    uint64_t finish_step;
    struct checkpoints checkpoints;

    struct worker_status **workers;  /* each is that of a struct worker, in the order of joining */
    struct held_assignment *scratch; /* for struct scheduler */
    size_t n_workers;
    size_t capacity;
    struct worker *saver;        /* the worker that was told to save a checkpoint; NULL: none */
    struct worker *reporter;     /* the worker that logs for the job; NULL: none */
    unsigned save_reassignments; /* how often a saver was replaced since the last checkpoint */
    struct heap_node wake;       /* core.elastic_wakes: when claims that wait are looked at again */

    struct server_uses server_uses;

    /* For status reports only. */
    /* A health check reported a newer checkpoint, and no worker has joined since. */
    bool is_outdated;
    struct death deaths[REMEMBERED_DEATHS];
    struct error refusal; /* the last error that blocks the training; CODE_OK: none */
    uint64_t refusal_ms;
    uint64_t left_ms; /* when the last worker left, or the part was created or restored */

    struct record record; /* RECORD_ELASTIC_JOB */
    uint64_t record_step; /* core.steps when `record` was last listed */
};

/* -- For all folders: see core/watch.h -- */

static inline const struct worker *elastic_job_worker(const struct elastic_job *elastic, size_t i)
{
    return list_entry(elastic->workers[i], struct worker, status);
}

/* The part with the mean gradients. NULL: it is not created yet, or was deleted. */
struct part *elastic_job_gradients(const struct elastic_job *elastic);

/* The number of steps that have their mean. */
uint64_t elastic_job_steps_done(const struct elastic_job *elastic);

/* True if a worker has called finish(), and the final checkpoint is committed. */
bool elastic_job_has_ended(const struct elastic_job *elastic);

/* Are the planned steps done, or has a program ended the training? And is the result saved? */
bool elastic_job_is_finished(const struct elastic_job *elastic);

/* The micro-batch of an unfinished step in which most workers were lost. NULL: there is none. */
const struct death *elastic_job_worst_death(const struct elastic_job *elastic);

/* -- For the core's own files -- */

/* Allocates the state of a new elastic job. NULL: there is no memory. */
struct elastic_job *elastic_job_new(struct part *part, const struct elastic_spec *spec);

/* Returns CODE_ALREADY_EXISTS and the first difference, in the words of the elastic loop. */
MUST_USE enum code elastic_job_compare(const struct elastic_spec *is,
                                       const struct elastic_spec *asked, struct error *error);

/* An imported job takes the spec of its first worker. Does nothing for other jobs. */
MUST_USE enum code elastic_job_adopt(struct core *core, struct elastic_job *elastic,
                                     const struct elastic_spec *spec, struct error *error);

/* Replaces the spec of an imported job. False: there is no memory. */
MUST_USE bool elastic_job_set_spec(struct elastic_job *elastic, const struct elastic_spec *spec);

/* Adds the RECORD_ELASTIC_JOB to the records of this step, or updates it there. */
void elastic_job_record(struct core *core, struct elastic_job *elastic);

/* May the job get this new part, as far as elastic jobs are concerned? job NULL: it is new, too. */
MUST_USE enum code elastic_job_admit_part(const struct job *job, const struct part *part,
                                          struct error *error);

/* The part is deleted: its workers leave it, and its checkpoints are dropped. */
void elastic_job_end(struct core *core, struct elastic_job *elastic);

void elastic_job_free(struct elastic_job *elastic);

/* Schedules a review of the job's waiting claims and pending checkpoint. NULL is allowed. */
void elastic_job_wake(struct core *core, struct elastic_job *elastic);

/* Refuses a push to a round that would retire a mean which the checkpoint still needs. */
MUST_USE enum code elastic_job_admit_round(const struct job *job, uint64_t round,
                                           struct error *error);

/* Keeps the error of a reply for status reports, unless workers handle it themselves. */
void elastic_job_note_refusal(struct elastic_job *elastic, const struct reply *reply,
                              uint64_t now_ms);

/* Finds an elastic job, and sets reply->part to its checkpoint part. NULL: see reply->error. */
struct elastic_job *elastic_job_need(const struct core *core, const char *job, struct reply *reply);
