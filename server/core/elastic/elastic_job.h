/* What the server knows of an elastic job: its plan, its workers and its checkpoints.
 * docs/design/elastic.md tells one step as a sequence of messages.
 *
 * An elastic job has two parts. TRAINING_PART has this structure. The part without a name has the
 * means: a round for each step, which core/rounds/partial_sums.h fills. */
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

struct training {
    struct part *part;
    struct training_spec spec; /* owns `settings` */
    bool has_adopted;          /* the part was imported, and a worker has set `spec` */
    uint64_t planned_steps;    /* 0: no worker has told them */
    bool has_finish;           /* the first checkpoint from finish_step on is the last one */
    uint64_t finish_step;
    struct checkpoints checkpoints;
    uint64_t replaced_run; /* the last one that a worker has replaced by its own; 0: none */

    struct worker_facts **workers; /* each is that of a struct worker, in the order of joining */
    struct held_share *scratch;    /* for struct dealing */
    size_t n_workers;
    size_t capacity;
    struct worker *saver;    /* the worker that was told to save a checkpoint; NULL: none */
    struct worker *reporter; /* the worker that logs for the job; NULL: none */
    unsigned save_takeovers; /* how often a saver was replaced since the last checkpoint */
    struct heap_node wake;   /* core.training_wakes: when claims that wait are looked at again */

    struct server_uses server_uses;

    /* For people. */
    bool is_outdated; /* a visitor has told of a newer checkpoint, and no worker has come since */
    struct death deaths[REMEMBERED_DEATHS];
    struct error refusal; /* the last refusal that keeps the training from going on; else CODE_OK */
    uint64_t refusal_ms;
    uint64_t left_ms; /* when the last worker left, or the part was created or restored */

    struct record record; /* RECORD_TRAINING */
    uint64_t record_step; /* core.steps when `record` was last listed */
};

/* -- For all folders: see core/watch.h -- */

static inline const struct worker *training_worker(const struct training *training, size_t i)
{
    return list_entry(training->workers[i], struct worker, facts);
}

/* The part with the means. NULL: it is not created yet, or was deleted. */
struct part *training_means_part(const struct training *training);

/* The number of steps that have their mean. */
uint64_t training_steps_done(const struct training *training);

/* Has a program ended the training for good, with the checkpoint that the job has? */
bool training_has_ended(const struct training *training);

/* Are the planned steps done, or has a program ended the training? And is the result saved? */
bool training_is_finished(const struct training *training);

/* The micro-batch of an unfinished step in which most workers were lost. NULL: there is none. */
const struct death *training_worst_death(const struct training *training);

/* -- For the core's own files -- */

/* Makes the training of a new part. NULL: there is no memory. */
struct training *training_new(struct part *part, const struct training_spec *spec);

/* Returns CODE_ALREADY_EXISTS and the first difference, in the words of the elastic loop. */
MUST_USE enum code training_compare(const struct training_spec *is,
                                    const struct training_spec *asked, struct error *error);

/* An imported job takes the spec of its first worker. Does nothing for other jobs. */
MUST_USE enum code training_adopt(struct core *core, struct training *training,
                                  const struct training_spec *spec, struct error *error);

/* Replaces the spec of an imported job. False: there is no memory. */
MUST_USE bool training_set_spec(struct training *training, const struct training_spec *spec);

/* Adds the RECORD_TRAINING to the records of this step, or updates it there. */
void training_record(struct core *core, struct training *training);

/* May the job get this new part, as far as elastic jobs are concerned? job NULL: it is new, too. */
MUST_USE enum code training_admit_part(const struct job *job, const struct part *part,
                                       struct error *error);

/* The part is deleted: its workers leave it, and its checkpoints are dropped. */
void training_end(struct core *core, struct training *training);

void training_free(struct training *training);

/* Something has happened that may end a step or a checkpoint. NULL is allowed. */
void training_wake(struct core *core, struct training *training);

/* Refuses a push to a round that would retire a mean which the checkpoint still needs. */
MUST_USE enum code training_admit_round(const struct job *job, uint64_t round, struct error *error);

/* Notes a refusal of a request about the job, if it concerns people. */
void training_note_refusal(struct training *training, const struct reply *reply, uint64_t now_ms);

/* Sets reply->part to the part with the training. NULL: see reply->error. */
struct training *training_need(const struct core *core, const char *job, struct reply *reply);
