/* What the server knows of an elastic job: its plan, its workers and its checkpoints.
 * docs/design/elastic.md tells one step as a sequence of messages.
 *
 * An elastic job has two parts. CHECKPOINT_PART has this structure. The part without a name has the
 * mean gradients: a round for each step, which core/rounds/partial_sums.h fills. */
#pragma once

#include "base/heap.h"
#include "core/core.h"
#include "core/elastic/checkpoint.h"
#include "core/elastic/scheduler.h"
#include "core/elastic/statistics.h"

enum {
    REMEMBERED_DEATHS = 4
};

/* A micro-batch in which connections of workers were lost. */
struct death {
    uint64_t step;
    uint32_t microbatch;
    uint32_t count; /* 0: the entry is not in use */
    uint64_t at_ms; /* of the last loss that was counted */
};

/* The placement that this server coordinates: see core/elastic/placements.h. */
struct coordination {
    uint64_t id;                /* 0: there is none */
    struct state_position base; /* the state before its first step */
    uint32_t servers[LIMIT_SERVERS];
    size_t n_servers;
    size_t most_servers;    /* of this placement and all earlier ones, with the coordinator */
    uint64_t dropped_steps; /* steps after `base` that the job had done before */
    bool is_by_choice;      /* the old placement could have gone on, but other servers are better */
    bool has_part;          /* a worker has created the gradient part */
    uint32_t kept_means;    /* means for which the servers reserve memory */
    uint32_t cached_means;  /* so many of the newest stay although no worker needs them */
    uint64_t first_mean;    /* the means of earlier steps may be retired */
    uint64_t reached_step;  /* the highest step that a worker on the placement has asked for */
    uint64_t started_steps; /* no worker has got ORDER_START for this step or a later one */
    uint64_t united_step;   /* the last step before which no worker was behind */
    uint32_t successor;     /* the server to which the workers are sent; 0: none */
    uint64_t successor_ms;  /* when the successor was chosen */
};

/* When the next checkpoint is due: see core/elastic/saves.h. */
struct save_timer {
    uint64_t started_ms;
    uint64_t saved_ms;    /* when the last checkpoint was committed; 0: not by this process */
    bool has_saved;       /* a checkpoint was committed since started_ms */
    bool was_interrupted; /* the job had steps before started_ms, so the interval doubles */
    uint32_t last_ms;     /* duration of the last save; 0: unknown */
    uint64_t cost_ms;     /* that duration, without the effect of a freeze */
    uint64_t stall_ms;    /* how long the losers of the last vote have waited; 0: there were none */
    uint64_t wanted_step; /* an export waits for a checkpoint of this step */
};

/* What workers have reported of their checkpoint folder. */
struct folder_report {
    uint64_t step;         /* of the newest file; 0: none is known */
    uint64_t reported_ms;  /* when that file was first reported */
    uint32_t age_s;        /* of the file, at reported_ms */
    uint64_t written_ms;   /* when a worker last reported a write; 0: never */
    uint32_t cost_ms;      /* the shorter of the last two writes */
    uint32_t last_ms;      /* the duration of the last write */
    struct worker *writer; /* has got ORDER_WRITE, and has not claimed since; NULL: none */
};

/* A checkpoint between its order and its commit: see core/elastic/saves.h. */
struct save_order {
    enum save_stage {
        SAVE_NONE,
        SAVE_VOTING,
        SAVE_ASSIGNED, /* `saver` was told to upload */
        SAVE_LISTED    /* checkpoints.pending belongs to this order */
    } stage;
    struct state_position position;
    uint64_t ordered_ms;
    bool lacks_room;            /* the saver's last list was refused, because the disk is full */
    uint64_t retries_end_ms;    /* 0: the saver has not tried to upload yet */
    struct state_report winner; /* from SAVE_ASSIGNED on */
    struct worker *saver;       /* NULL: none is chosen, it has left, or its upload is complete */
};

/* See core/elastic/witnesses.h. */
struct stored_witness {
    uint64_t step; /* of the state that the witness is about */
    uint64_t hash;
    char text[LIMIT_WITNESS_BYTES]; /* "": there is none */
};

static inline bool stored_witness_is_of(const struct stored_witness *witness, uint64_t step,
                                        uint64_t hash)
{
    return witness->text[0] != '\0' && witness->step == step && witness->hash == hash;
}

/* A hash that each worker reports of itself. */
struct worker_trait {
    bool is_known;
    uint64_t value;      /* in the last claim */
    uint64_t equal_from; /* the first step from which on all workers have reported `value` */
};

/* 0: the workers have differed since this step. */
static inline uint64_t worker_trait_since(const struct worker_trait *trait, uint64_t step)
{
    return step >= trait->equal_from ? trait->value : 0;
}

struct elastic_job {
    struct part *part;        /* its uid is the run */
    bool is_replica;          /* the run has begun on a different server, or on a lost disk */
    uint64_t saved_step;      /* the newest checkpoint of any server that a worker has reported */
    struct elastic_spec spec; /* owns `settings` */
    bool has_adopted;         /* the part was imported, and a worker has set `spec` */
    uint64_t planned_steps;   /* 0: no worker has reported a number */
    bool has_finish;          /* the first checkpoint from finish_step on is the last one */
    uint64_t finish_step;
    struct checkpoints checkpoints;

    /* See core/elastic/witnesses.h. */
    struct stored_witness witness;      /* of checkpoints.current */
    struct stored_witness next_witness; /* of the state that has won the vote of `save` */
    struct worker_trait hardware;
    struct worker_trait libraries;
    uint64_t disputed_until; /* the last step that a stopped worker can have; 0: no dispute */

    struct worker_status **workers;  /* each is that of a struct worker, in the order of joining */
    struct held_assignment *scratch; /* for struct scheduler */
    size_t n_workers;
    size_t capacity;
    struct worker *reporter;  /* the worker that logs for the job; NULL: none */
    uint64_t unreported_step; /* earlier steps belong to former reporters */
    struct heap_node wake;    /* core.elastic_wakes: when claims that wait are looked at again */

    struct coordination placement;
    struct save_order save;
    struct save_timer timer;
    struct folder_report files;
    bool lacks_memory; /* a placement was discarded, so later ones keep the fewest means */
    struct list users; /* struct presence.link */

    /* A worker that gets a micro-batch in which others have died is told so with its order. */
    struct death deaths[REMEMBERED_DEATHS];

    /* For status reports only. */
    struct elastic_statistics statistics;
    struct error refusal; /* the last error that blocks the training; CODE_OK: none */
    uint64_t refusal_ms;
    uint64_t left_ms; /* when the last worker left, or the part was created or restored */

    struct record record; /* RECORD_ELASTIC_JOB */
    uint64_t record_step; /* core.steps when `record` was last listed */
};

/* -- For all folders: see core/watch.h -- */

static inline struct worker *worker_at(const struct elastic_job *elastic, size_t i)
{
    return list_entry(elastic->workers[i], struct worker, status);
}

/* The part with the mean gradients. NULL: it is not created yet, or was deleted. */
struct part *elastic_job_gradients(const struct elastic_job *elastic);

/* False: the part waits for the first state of a new run, and any other run may replace it. */
static inline bool elastic_job_has_begun(const struct elastic_job *elastic)
{
    return elastic->is_replica || elastic->checkpoints.current.blobs != NULL;
}

/* A placement ends when its gradient part is deleted, for whatever reason. */
bool elastic_job_has_placement(const struct elastic_job *elastic);

/* The number of steps that have their mean. */
uint64_t elastic_job_steps_done(const struct elastic_job *elastic);

/* True if a worker has called finish(), and the final checkpoint is committed. */
bool elastic_job_has_ended(const struct elastic_job *elastic);

/* Are the planned steps done, or has a program ended the training? And is the result saved? */
bool elastic_job_is_finished(const struct elastic_job *elastic);

/* The witness of the current checkpoint. NULL: it has none. */
const char *elastic_job_witness(const struct elastic_job *elastic);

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

/* Keeps the error of a reply for status reports, unless workers handle it themselves. */
void elastic_job_note_refusal(struct elastic_job *elastic, const struct reply *reply,
                              uint64_t now_ms);

/* Finds an elastic job, and sets reply->part to its checkpoint part. NULL: see reply->error. */
struct elastic_job *elastic_job_need(const struct core *core, const char *job, struct reply *reply);
