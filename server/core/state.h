/* The state of the core, and the functions of its files that have no header of their own.
 *
 * The files call each other in one direction, downwards in this list:
 *   core.c                                    runs the phases of a step
 *   restore.c                                 takes back the records of an earlier core
 *   reclaim.c                                 takes memory from jobs whose workers are gone
 *   offer.c, staging.c, removal.c             answer requests
 *   claims.c, piece_pushes.c                  answer requests of the workers of elastic jobs
 *   key_requests.c, jobs.c                    answer requests about keys, and about jobs
 *   schedule.c                                decides what is folded, and closes rounds
 *   commit.c, pulls.c, interrupted.c          count a push, answer a pull, continue a push
 *   intake.c, in_place.c, batch.c             the ways of a push to its fold
 *   training.c, checkpoint.c, shares.c        what an elastic job has
 *   admission.c, dealing.c                    decide who gets memory, and who gets work
 *   push_check.c, round.c, pushes.c, results.c, record.c, reply.c, memory.c, key_table.c */
#pragma once

#include "base/heap.h"
#include "core/core.h"
#include "core/key_requests.h"
#include "core/memory.h"
#include "core/part.h"
#include "core/pulls.h"
#include "core/pushes.h"
#include "core/round.h"
#include "core/tombstones.h"
#include "core/training.h"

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
    struct list creditors; /* struct job.creditor: jobs whose reservation is still lent to others */
    bool has_stuck_loan;   /* jobs in `creditors` would wait for ever for their lent memory */
    bool has_too_many_jobs; /* the next step deletes an expendable job: see LIMIT_JOBS */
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

    struct list records;     /* struct record.link, of this step */
    struct update restoring; /* actions of folds before the first step */

    struct list jobs;                     /* struct job.link, oldest first */
    struct list job_buckets[JOB_BUCKETS]; /* struct job.bucket, by name */
    struct list parts;                    /* struct part.link, oldest first */

    struct list staging_queue; /* struct part.queued: parts with pushes that wait for staging */
    struct list interrupted;   /* struct interrupted.link */
    struct list due_rounds;    /* struct round.due: rounds that may have something to fold */
    struct list ready_pulls;   /* struct pull.link: pulls whose sums are ready; ticks answer them */
    struct heap pull_deadlines;
    struct heap graces;         /* struct round.grace: when the round starts to close */
    struct heap in_place_waits; /* struct in_place.deadline */
    struct heap training_wakes; /* struct training.wake */

    struct key_state key_state;
    struct tombstones tombstones;

    /* Named by actions of the last step; the next step frees them. */
    struct list refused_pulls;  /* struct pull.link */
    struct list retired_rounds; /* struct round.link */
    struct list deleted_parts;  /* struct part.link */

    bool store_is_full;    /* event.store_is_full of this step */
    bool is_just_restored; /* the next step is the first after core_end_restore() */
    bool stopping;
    unsigned closing;        /* number of rounds that are closing */
    struct core_stats stats; /* core_stats() adds the state of the memory */
};

/* False: no store hears of the part. */
static inline bool is_recorded(const struct core *core, const struct part *part)
{
    return core->config.records && part->rules.durability == DURABILITY_SERVER;
}

/* Adds a record of the part to those of this step, if there is a store. `at`: memory for the
 * record, valid until the next step. */
static inline void record_add(struct core *core, const struct part *part, struct record *at,
                              struct record record)
{
    if (!is_recorded(core, part))
        return;
    *at = record;
    at->part = part->id;
    list_append(&core->records, &at->link);
}

/* -- reply.c -- */

void reply_begin(struct reply *reply, const struct event *event);

/* The reply to the event itself. Fill it in, then call reply_send(). */
struct reply *reply_to(struct update *update, const struct event *event);

/* The reply to a push that the peer offered in an earlier step: peer->intake.reply. */
struct reply *reply_to_push(struct peer *peer, const struct push *push);

void reply_send(struct core *core, struct update *update, struct action *action,
                struct reply *reply);

/* Begins reply->error with the push that is refused. */
void reply_name_push(struct reply *reply, uint32_t worker);

/* Answers a push that is not added. repeated: the key of the same push, sent earlier. NULL: the
 * push is refused with reply->error. */
void reply_not_counted(struct core *core, struct update *update, struct reply *reply,
                       uint32_t worker, uint64_t round, const struct idempotency_key *repeated);

/* -- record.c -- */

/* The store has no space. Returns CODE_UNAVAILABLE. */
enum code record_refuse(struct error *error);

/* CODE_UNAVAILABLE: the part is recorded, and the store has no space for the event of this step. */
enum code record_check_room(const struct core *core, const struct part *part, struct error *error);

/* The space for the records of a new part, and for the record of a push. */
uint64_t record_room_of_part(const struct part *part);
uint64_t record_room_of_push(const struct push *push);

/* Adds the RECORD_RESERVATION of the part to the records of this step, or updates it there. */
void record_reservation(struct core *core, struct part *part);

/* The part whose records tell about the whole job. NULL: no store hears of the job. */
struct part *record_part_of(const struct core *core, const struct job *job);

/* The space for the records that end a round of the part: CLOSING, SUMS and RESIDUALS. */
uint64_t record_room_of_end(const struct part *part);

/* The space that is kept for the end of the part and of its open round. */
uint64_t record_room_kept(const struct part *part);

/* -- traces.c -- */

/* What the traces of a round need at most. */
uint64_t traces_bytes(const struct part *part);

struct traces *traces_new(const struct part *part); /* NULL: no memory */
void traces_free(struct traces *traces);            /* NULL is allowed */

/* Returns the place of the worker in traces.workers, or TRACED_WORKERS if it has none. */
uint32_t traces_place(struct traces *traces, const struct part *part, uint32_t worker);

/* The peer has offered a push as this worker: updates part.members. */
void traces_heard(struct part *part, const struct peer *peer, uint32_t worker, uint64_t now_ms);

/* The push is added to its round. Takes its scalars, unless there is no memory for them. */
void traces_push(struct traces *traces, struct push *push, uint64_t now_ms);

/* The worker has repeated a push, which counts only once. */
void traces_repeat(const struct part *part, uint32_t worker);

MUST_USE enum code scalars_check(const struct push_offer *offer, struct error *error);

/* Copies the scalars of an offer, after scalars_check(). Returns false without memory. */
MUST_USE bool scalars_copy(struct push *push, const struct push_offer *offer);

/* Forgets the norms of the workers, because all tensors will be folded and measured again. */
void traces_reset_squares(struct traces *traces);

/* Adds to a number that several threads may change. */
void add_squares(_Atomic double *to, double squares);

/* -- push_check.c -- */

/* Gives an any_round push the round in which its key was used before, or else the open round. */
void push_choose_round(struct push *push);

/* Returns CODE_CONFLICT: the key was used for a different push. */
enum code push_refuse_key(const struct push *push, struct error *error);

/* Checks the round, the key and the worker of a push. Sets *repeated if the same push was accepted
 * before, else *round. Before the push is hashed, its tensors are not compared. */
enum code push_check_round(const struct part *part, const struct push *push, struct round **round,
                           const struct idempotency_key **repeated, struct error *error);

/* Counts one more contribution of the push to the node in slot.offered, and checks that the node
 * has room for it and for its weight. */
enum code push_check_node(struct round *round, const struct push *push, uint32_t id,
                          struct error *error);

/* Checks that each node may get one more contribution, together with all that are counted in
 * slot.offered. Adds the push to these; slots_forget_offered() takes them back. */
enum code push_check_expected(const struct push *push, struct round *round, struct error *error);

/* -- admission.c -- */

/* Sets part.needs of a new part. Any thread can call it. */
void admission_plan(struct part *part);

/* The reservation with which the open round of the part can take one more push, and close. */
struct reservation admission_reservation_for_round(const struct part *part);

/* The next larger reservation for a push of this cost, beside open_bytes of pushes in the open
 * round. */
struct reservation admission_reservation_for_pushes(const struct part *part, uint64_t open_bytes,
                                                    uint64_t cost);

/* The reservation of the part, with so many bytes for the keys that clients put. */
struct reservation admission_reservation_for_keys(const struct part *part, uint64_t bytes);

/* The reservation that the part needs as long as no request comes. */
struct reservation admission_used_reservation(const struct part *part);

/* May the part have the reservation? Else returns CODE_RESOURCE_EXHAUSTED in the reply. job: as for
 * memory_of_job() */
MUST_USE enum code admission_check(const struct core *core, const struct job *job,
                                   const struct part *part, const struct reservation *reservation,
                                   struct reply *reply);

/* Gives the part the reservation without a check, and records that. */
void admission_set_reservation(struct core *core, struct part *part,
                               const struct reservation *reservation);

/* The part has got more memory. Notes what others have to give up or give back for that. */
void admission_collect(struct core *core, struct part *part);

/* The three functions above, for a part that exists. */
MUST_USE enum code admission_grow(struct core *core, struct part *part,
                                  const struct reservation *reservation, struct reply *reply);

/* Makes sure of admission_reservation_for_round(). CODE_UNAVAILABLE: too many rounds are
 * closing. */
MUST_USE enum code admission_continue(struct core *core, struct part *part, struct reply *reply);

/* True if the job has ended and has no worker. Also true if it has one of the two, and no worker
 * has made a request for core_config.job_timeout_ms. */
bool job_is_gone(const struct core *core, const struct job *job);

/* May the server delete the part for its memory? Its job must be gone, and either the job has ended
 * or the part is only in memory. A job is expendable if all of its parts are. */
bool part_is_expendable(const struct core *core, const struct part *part);
bool job_is_expendable(const struct core *core, const struct job *job);

/* -- intake.c -- */

/* The push has its staging: its body can be read. */
void intake_grant(struct core *core, struct update *update, struct peer *peer);

/* Ends the intake and returns its push. */
struct push *intake_take(struct core *core, struct peer *peer);

/* Ends the intake, if there is one, and frees its push. */
void intake_end(struct core *core, struct peer *peer);

/* Refuses the push, unless that has happened before. A granted intake ends with
 * EVENT_BODY_DROPPED. */
void intake_refuse(struct core *core, struct update *update, struct peer *peer, enum code code,
                   const char *why);

/* Refuses a waiting or granted push with the error in peer->intake.reply. */
void intake_refuse_with_reply(struct core *core, struct update *update, struct peer *peer);

/* -- commit.c -- */

void push_body_complete(struct core *core, const struct event *event, struct update *update);

/* Commits all pushes of the round's in-place fold. */
void push_commit_in_place(struct core *core, struct update *update, struct round *round,
                          uint64_t now_ms);

/* -- schedule.c -- */

/* Starts all folds that are due and have memory; closes rounds without a fold. */
void schedule_run(struct core *core, struct update *update, uint64_t now_ms);

/* Folds the staged pushes of the open round, if the part has room for accumulators. False: neither
 * that nor anything in progress can free staging of the part. */
bool schedule_early(struct core *core, struct update *update, struct part *part);

void schedule_folded(struct core *core, const struct event *event, struct update *update);
void schedule_stored(struct core *core, const struct event *event, struct update *update);

/* Folds before the first step. The restored pushes of the open round exceed its staging: folds
 * what can be folded. */
void schedule_restored_push(struct core *core, struct round *round, uint64_t now_ms);

/* The round was closed: closes it again. If memory is lacking, a later step does that. */
void schedule_restored_sums(struct core *core, struct round *round, uint64_t now_ms);

/* -- offer.c -- */

void push_offer(struct core *core, const struct event *event, struct update *update);

/* -- piece_pushes.c -- */

/* Checks the push of a piece, and describes it in *probe, which has its part. *is_stored: the part
 * has the piece already. */
MUST_USE enum code piece_push_check(const struct push_offer *offer, struct push *probe,
                                    bool *is_stored, struct error *error);

/* The body of the peer's push is complete: stores the piece, and answers. */
void piece_push_complete(struct core *core, struct update *update, struct peer *peer);

/* -- staging.c -- */

/* Lets the push wait for staging. */
void staging_wait(struct core *core, struct intake *intake);

/* Lets all these pushes of the part wait for staging. Empties the list. */
static inline void staging_wait_all(struct core *core, struct part *part, struct list *pushes)
{
    list_move(&part->waiting, pushes);
    if (list_empty(&part->queued))
        list_append(&core->staging_queue, &part->queued);
}

/* Grants staging to waiting pushes. Refuses those that would wait for ever. */
void staging_grant(struct core *core, struct update *update);

/* True if the open round has staged so many pushes that it should fold them early. */
bool staging_has_pile(const struct core *core, const struct part *part);

/* -- jobs.c -- */

/* name: NULL for the main part of the job. Returns NULL if there is no such part. */
struct part *parts_find(const struct core *core, const char *job, const char *name);

/* Like parts_find(), and sets reply->part or CODE_NOT_FOUND. The job must have reply->uid. */
struct part *parts_need(const struct core *core, const char *job, const char *name,
                        struct reply *reply);

/* Forgets that the server has deleted parts of the job, so that errors no longer mention it. For a
 * job that is created anew, or deleted. */
void job_forget_losses(struct core *core, const char *job);

void jobs_create(struct core *core, const struct event *event, struct update *update,
                 struct reply *reply);

/* Returns a round that is closing or closed. NULL: see reply->error. */
struct round *jobs_close_round(struct core *core, const struct event *event, struct reply *reply);

/* Adds a new part with an open round to the job, which may be new. */
MUST_USE enum code parts_add(struct core *core, const char *job, struct part *part, uint64_t id,
                             uint64_t round, uint64_t now_ms, struct error *error);

/* The peer is a worker of the job from now on, unless it only reads. */
void job_use(struct core *core, struct peer *peer, struct job *job);

/* Does nothing if the peer is no worker of the job. NULL is allowed. */
void job_leave(struct core *core, struct peer *peer, struct job *job);

/* A client says that the job has ended. */
void job_end(struct core *core, struct job *job);

/* The job resumes after its end, because the part is used. An internal part is ignored: a
 * worker may leave after the others. */
void job_resume(struct core *core, const struct part *used);

/* Asks for a tick at the time when the job may be gone. */
void job_watch(struct core *core, const struct job *job);

/* Takes the part out of the list of parts. */
void parts_remove(struct core *core, struct part *part);

/* -- removal.c -- */

void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply);
void remove_part(struct core *core, struct part *part);

/* Also refuses the requests that wait for the part, with CODE_NOT_FOUND. */
void remove_part_in_use(struct core *core, struct update *update, struct part *part,
                        const char *why);

/* Removes the restored elastic jobs that have no checkpoint. Call it in the first step. */
void remove_unbegun_jobs(struct core *core);

void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms);

/* Refuses all requests that wait, and all later ones. */
void remove_all_requests(struct core *core, struct update *update);

/* -- reclaim.c. Call these before any action of the step names a round. -- */

static inline bool reclaim_is_due(const struct core *core)
{
    return core->memory.need != NEED_NONE || core->has_too_many_jobs;
}

/* Takes from others what the last step has promised to a part. */
void reclaim_memory(struct core *core, struct update *update);

/* Deletes the jobs that have ended more than ENDED_JOB_MS ago. */
void reclaim_old_jobs(struct core *core, struct update *update);
