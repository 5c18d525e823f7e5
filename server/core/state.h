/* The state of the core, and the functions of its files that have no header of their own.
 *
 * The files call each other in one direction, downwards in this list:
 *   core.c                                    runs the phases of a step
 *   restore.c                                 takes back the records of an earlier core
 *   offer.c, staging.c, removal.c, jobs.c     answer requests, and decide who gets memory
 *   schedule.c                                decides what is folded, and closes rounds
 *   commit.c, pulls.c, interrupted.c          count a push, answer a pull, continue a push
 *   intake.c, in_place.c, batch.c             the ways of a push to its fold
 *   push_check.c, round.c, pushes.c, results.c, record.c, reply.c, shares.c, memory.c */
#pragma once

#include "base/heap.h"
#include "base/pool.h"
#include "core/core.h"
#include "core/part.h"
#include "core/pulls.h"
#include "core/pushes.h"
#include "core/round.h"

enum {
    JOB_BUCKETS = 1024,
    SEGMENT_BUCKETS = 64,
    RETRY_MS = 10 /* after memory was exhausted */
};

struct core {
    struct core_config config;
    struct budget accumulators;
    struct budget overhead; /* memory of all parts for everything but tensors */
    uint64_t pull_bytes;    /* bytes that waiting pulls use of `overhead` */
    struct pool staging;
    struct pool results;
    uint64_t retired_bytes; /* sums of retired rounds, not charged to `results` */
    uint64_t unread_bytes;  /* sums of retired rounds that replies still read */
    uint64_t lost_bytes;    /* sums whose views were lost: see LOST_VIEW_MS */
    uint64_t lost_until_ms;
    uint64_t reserved_result_bytes;        /* sum of part.result_bytes of all parts */
    uint64_t guaranteed_bytes;             /* sum of job.guaranteed_bytes of all jobs */
    uint64_t kept_record_bytes;            /* room in a store for the end of parts and rounds */
    uint64_t stored_peak[STORED_COUNT];    /* sum of part.stored_peak of all parts */
    struct list segments[SEGMENT_BUCKETS]; /* struct segment.link, by number */
    uint64_t n_segments;
    uint64_t segments_made;
    uint64_t parts_made;

    struct list records;     /* struct record.link, of this step */
    struct update restoring; /* actions of folds before the first step */

    struct list jobs;                     /* struct job.link, oldest first */
    struct list job_buckets[JOB_BUCKETS]; /* struct job.bucket, by name */
    struct list parts;                    /* struct part.link, oldest first */

    struct list staging_queue;      /* struct part.turn: parts with pushes that wait for staging */
    bool push_needs_memory;         /* the next step deletes an ended job or an expendable part */
    uint64_t staging_wake_ms;       /* until when pushes wait for the late workers of another job */
    const struct scope *over_share; /* last scope that staging_grant() found over its share */
    struct list interrupted;        /* struct interrupted.link */
    struct list due_rounds;         /* struct round.due: rounds that may have something to fold */
    struct list ready_pulls;        /* struct pull.link: have their sums; ticks answer them */
    struct heap pull_deadlines;
    struct heap graces;         /* struct round.grace: when the round starts to close */
    struct heap in_place_waits; /* struct in_place.deadline */

    /* Named by actions of the last step; the next step frees them. */
    struct list refused_pulls;  /* struct pull.link */
    struct list retired_rounds; /* struct round.link */
    struct list deleted_parts;  /* struct part.link */

    struct list lingering_parts; /* struct part.link: deleted, but a reply or a fold uses them */

    uint64_t accumulators_freed; /* counts freed accumulators: see round.stuck_at */
    bool store_is_full;          /* event.store_is_full of this step */
    bool stopping;
    unsigned closing;        /* number of rounds that are closing */
    struct core_stats stats; /* core_stats() adds the state of the budgets */
};

static inline uint64_t left_of(uint64_t bytes, uint64_t used)
{
    return used < bytes ? bytes - used : 0;
}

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

/* True if a store needs the staging of a push until its round is closed. */
static inline bool keeps_staging(const struct core *core)
{
    return core->config.records && !core->config.store_copies;
}

/* -- reply.c -- */

/* The reply to the event itself. Fill it in, then call reply_send(). */
struct reply *reply_to(struct update *update, const struct event *event);

/* The reply to a push that the peer offered in an earlier step: peer->intake.reply. */
struct reply *reply_to_push(struct peer *peer, const struct push *push);

void reply_send(struct core *core, struct update *update, struct action *action,
                struct reply *reply);

/* Answers a push that does not count. repeated: the key of the same push, sent earlier. NULL: the
 * push is refused with reply->error. */
void reply_not_counted(struct core *core, struct update *update, struct reply *reply,
                       uint32_t worker, uint64_t round, const struct key *repeated);

/* -- record.c -- */

/* The store has no room. Returns CODE_UNAVAILABLE. */
enum code record_refuse(struct error *error);

/* CODE_UNAVAILABLE: the part is recorded, and the store has no room for the event of this step. */
enum code record_check_room(const struct core *core, const struct part *part, struct error *error);

/* The room for the records of a new part, and for the record of a push. */
uint64_t record_room_of_part(const struct part *part);
uint64_t record_room_of_push(const struct push *push);

/* Counts what a store keeps of a new part or of a push, if the share of the scope has room. Else
 * returns CODE_RESOURCE_EXHAUSTED. */
enum code record_charge_part(struct core *core, const struct scope *scope, struct part *part,
                             struct error *error);
enum code record_charge_push(struct core *core, const struct scope *scope, struct push *push,
                             struct error *error);

/* The room for the records that end a round of the part: CLOSING, SUMS and RESTS. */
uint64_t record_room_of_end(const struct part *part);

/* The room that is kept for the end of the part and of its open round. */
uint64_t record_room_kept(const struct part *part);

/* -- traces.c -- */

/* Bytes of the traces of a round, which begin as zeros. */
uint64_t traces_bytes(const struct part *part);

void traces_free(struct traces *traces, struct part *part); /* NULL is allowed */

/* Returns the place of the worker in traces.workers, or TRACED_WORKERS if it has none. */
uint32_t traces_place(struct traces *traces, const struct part *part, uint32_t worker);

/* The peer has offered a push as this worker: updates part.members. */
void traces_heard(struct part *part, const struct peer *peer, uint32_t worker, uint64_t now_ms);

/* The push counts from now on. Takes its scalars, unless the part has no memory for them. */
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

/* Returns CODE_CONFLICT: the key was used for another push. */
enum code push_refuse_key(const struct push *push, struct error *error);

/* Checks the round, the key and the worker of a push. Sets *repeated if the same push was accepted
 * before, else *round. Before the push is sampled, its tensors are not compared. */
enum code push_check_round(const struct part *part, const struct push *push, struct round **round,
                           const struct key **repeated, struct error *error);

/* Counts one more contribution to the node in slot.offered, and checks that the node has room for
 * it and for its weight. */
enum code push_check_node(struct round *round, uint32_t id, uint32_t weight, struct error *error);

/* Checks that each node may get one more contribution, together with all that are counted in
 * slot.offered. Adds the push to these; slots_forget_offered() takes them back. */
enum code push_check_expected(const struct push *push, struct round *round, struct error *error);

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

/* -- commit.c -- */

void push_body_complete(struct core *core, const struct event *event, struct update *update);

/* Commits all pushes of the round's in-place fold. */
void push_commit_in_place(struct core *core, struct update *update, struct round *round,
                          uint64_t now_ms);

/* -- schedule.c -- */

/* Starts all folds that are due and have memory; closes rounds without a fold. */
void schedule_run(struct core *core, struct update *update, uint64_t now_ms);

/* Folds staged pushes of an open round. False: neither that nor anything in progress can free
 * staging. */
bool schedule_early(struct core *core, struct update *update);

void schedule_folded(struct core *core, const struct event *event, struct update *update);
void schedule_stored(struct core *core, const struct event *event, struct update *update);

/* Fold before the first step, if the store has copies of the bodies. A push was restored: folds
 * early what exceeds the staging budget. */
void schedule_restored_push(struct core *core, uint64_t now_ms);

/* The round was closed: closes it again. If memory is lacking, a later step does that. */
void schedule_restored_sums(struct core *core, struct round *round, uint64_t now_ms);

/* -- offer.c -- */

void push_offer(struct core *core, const struct event *event, struct update *update);

/* -- staging.c -- */

/* Lets the push wait for staging. */
void staging_wait(struct core *core, struct intake *intake);

/* Lets all these pushes of the part wait for staging. Empties the list. */
static inline void staging_wait_all(struct core *core, struct part *part, struct list *pushes)
{
    list_move(&part->waiting, pushes);
    if (list_empty(&part->turn))
        list_append(&core->staging_queue, &part->turn);
}

/* Grants staging to waiting pushes. Parts take turns. Refuses those that would wait for ever. */
void staging_grant(struct core *core, struct update *update, uint64_t now_ms);

/* -- jobs.c -- */

/* name: NULL for the main part of the job. Returns NULL if there is no such part. */
struct part *parts_find(const struct core *core, const char *job, const char *name);

/* Like parts_find(), and sets reply->part or CODE_NOT_FOUND. */
struct part *parts_need(const struct core *core, const char *job, const char *name,
                        struct reply *reply);

void jobs_create(struct core *core, const struct event *event, struct reply *reply);

/* Returns a round that is closing or closed. NULL: see reply->error. */
struct round *jobs_close_round(struct core *core, const struct event *event, struct reply *reply);

/* Adds a new part with an open round to the job, which may be new. */
MUST_USE enum code parts_add(struct core *core, const char *job, struct part *part, uint64_t id,
                             uint64_t round, uint64_t now_ms, struct error *error);

/* Reserves memory for the sums of all rounds that the part may have at the same time, before its
 * first contribution. So no fold waits for the memory of another part, and a part that nobody uses
 * keeps no memory from others. CODE_RESOURCE_EXHAUSTED: other parts have reserved too much. If the
 * reason is only that the staging is too full for now, push.lacks_results is set. */
MUST_USE enum code parts_reserve_results(struct core *core, const struct scope *scope,
                                         struct push *push, struct reply *reply);

/* The same for a restored contribution or sum. Without results, no round of the part could ever
 * close, so the budget grows if it is too small. */
void parts_restore_results(struct core *core, const struct round *round);

/* Takes the part out of the list of parts. */
void parts_remove(struct core *core, struct part *part);

/* -- memory.c -- */

/* What the pushes of all jobs may use together. */
uint64_t memory_for_pushes(const struct core *core);

/* What sums may use after their rounds are retired, because clients still read them. */
uint64_t memory_for_readers(const struct core *core);

/* What nobody uses or has reserved, not even a job that has ended. */
uint64_t memory_unused(const struct core *core);

/* What ended jobs have reserved for sums. expendable: also what expendable parts have. */
uint64_t memory_reclaimable(const struct core *core, bool expendable);

/* What the part may still reserve for sums. Jobs that have ended give their memory, and expendable
 * parts give theirs to parts that are not. Staged pushes do not count: they are folded soon. */
uint64_t memory_for_sums(const struct core *core, const struct part *part);

/* The oldest expendable part that has memory for sums. NULL: there is none. */
struct part *memory_expendable_part(const struct core *core);

/* True if jobs that have ended, or expendable parts, must give their memory now. */
bool memory_is_short(const struct core *core);

/* The job that has ended first, if that was before `before_ms`. NULL: there is none. */
struct job *memory_ended_job(const struct core *core, uint64_t before_ms);

/* -- removal.c -- */

void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply);
void remove_part(struct core *core, struct part *part);

/* Deletes the job that has ended first, if that was before `before_ms`. Returns false if there is
 * no such job. */
bool remove_ended_job(struct core *core, struct update *update, uint64_t before_ms);

/* Deletes memory_expendable_part(). Returns false if there is none. */
bool remove_expendable_part(struct core *core, struct update *update);
void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms);

/* Refuses all requests that wait, and all later ones. */
void remove_all_requests(struct core *core, struct update *update);
