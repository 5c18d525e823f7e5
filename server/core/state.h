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

#include <string.h>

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
    RETRY_MS = 10,         /* after memory was exhausted */
    CLAIM_GROWTH_MS = 500, /* a page_claim grows by an eighth of the memory in this time */
    CLAIM_MS = 1000        /* a page_claim ends if its owner does not ask again for this time */
};

/* The last result of share_of_token(). */
struct token_sum {
    uint64_t owner; /* owner_of_job() */
    uint64_t at_ms;
    uint64_t bytes;
};

/* Who gets the next pages that the trash frees: see memory_claim_pages(). */
struct page_claim {
    uint64_t owner;    /* see owner_of_job() */
    uint64_t bytes;    /* what other owners must leave free */
    uint64_t since_ms; /* when the claim began, or when its owner got the last block */
    uint64_t until_ms; /* when the claim ends */
    bool is_served;    /* the owner has got a block, so another owner can replace the claim */
};

struct core {
    struct core_config config;
    struct budget accumulators;
    struct budget overhead; /* memory of all parts for everything but tensors */
    struct pool staging;
    struct pool results;
    uint64_t age_at_ms;     /* when the pools next free their unused blocks: see POOL_AGE_MS */
    bool has_aged_staging;  /* at age_at_ms, only the pool of the results is left */
    uint64_t retired_bytes; /* sums of retired rounds, not charged to `results` */
    uint64_t deleted_bytes; /* sums of deleted parts, still charged to `results` */
    uint64_t small_pushes;  /* sum of part.small_pushes of all parts */
    uint64_t unread_bytes;  /* sums of retired rounds that replies still read */
    uint64_t lost_bytes;    /* sums whose views were lost: see LOST_VIEW_MS */
    uint64_t lost_until_ms;
    uint64_t shares_expire_ms;             /* when shares_expire() next looks at all jobs */
    uint64_t reserved_result_bytes;        /* sum of part.result_bytes of all parts */
    uint64_t reserved_list_bytes;          /* what all parts have reserved of `overhead` */
    uint64_t kept_record_bytes;            /* room in a store for the end of parts and rounds */
    uint64_t stored_peak[STORED_COUNT];    /* sum of part.stored_peak of all parts */
    struct list segments[SEGMENT_BUCKETS]; /* struct segment.link, by number */
    uint64_t n_segments;
    uint64_t segments_made;
    uint64_t parts_made;
    uint64_t n_parts;

    struct list records; /* struct record.link, of this step */
    struct record folds; /* RECORD_FOLDS: at most one fold ends in a step */
    struct node_fold folded_nodes[LIMIT_NODES];

    struct list jobs;                     /* struct job.link, oldest first */
    struct list job_buckets[JOB_BUCKETS]; /* struct job.bucket, by name */
    struct list parts;                    /* struct part.link, oldest first */
    struct part *restored_parts;          /* root of part.by_id; valid until the first step */
    struct list restored_jobs;            /* job.recent, newest RECORD_CLOSING first */
    const struct body_file *bodies;       /* of core_defer_folds(); NULL: it was not called */

    struct list staging_queue;      /* struct part.turn: parts with pushes that wait for staging */
    struct list parts_aside;        /* struct part.turn: parts that wait for the next pass */
    struct page_claim claim;        /* of an owner that waits for the trash */
    bool push_needs_memory;         /* the next step deletes an ended job */
    const struct scope *expending;  /* in this pass: waits until its ended job is deleted */
    bool has_expended;              /* the next step deletes the parts with part.expended */
    uint64_t staging_wake_ms;       /* until when pushes wait for the late workers of another job */
    const struct scope *over_share; /* last scope that staging_grant() found over its share */
    uint64_t staging_pass;          /* counts the checks of all shares: see job.over_share_in */
    uint64_t pass_ms;               /* when staging_pass last grew */
    uint64_t checked_parts;         /* parts that slow checks have seen since pass_ms */
    uint64_t next_pass_ms;          /* when exceeded shares are checked again; NO_WAKE: each step */
    uint64_t answered_numbers;      /* cost of the answers of this step: see STEP_NUMBERS */
    uint64_t closed_nodes;          /* cost of the rounds that this step closed: see STEP_NODES */
    uint64_t checked_pulls;         /* cost of the waiting pulls that this step has checked */
    uint64_t checked_jobs;          /* see STEP_CHECKED_JOBS */
    int64_t frees;                  /* cost of what this step has freed: see STEP_FREES */
    struct list interrupted;        /* struct interrupted.link */
    struct list due_rounds;         /* struct round.due: rounds that may have something to fold */
    struct list rounds_aside;       /* struct round.due: many rounds that lack memory */
    uint64_t rounds_back_ms;        /* when rounds_aside are due again */
    struct list rounds_in_line;     /* struct round.due: next to close, but beyond STEP_NODES */
    struct list woken_rounds;       /* struct round.woken: rounds with more pulls to check */
    struct list ready_pulls;        /* struct pull.link: of each token, the first pull to answer */
    struct list dropped_pulls;      /* struct pull.link: pulls that pull_refuse_all() has left */
    struct heap pull_deadlines;
    struct heap graces;         /* struct round.grace: when the round starts to close */
    struct heap in_place_waits; /* struct in_place.deadline */

    /* Named by actions of the last step; the next step frees them. */
    struct list refused_pulls;  /* struct pull.link */
    struct list retired_rounds; /* struct round.link */
    struct list deleted_parts;  /* struct part.link */

    struct list lingering_parts; /* struct part.link: deleted, but a reply or a fold uses them */

    /* What exceeded STEP_FREES. It counts as used until a later step frees it. */
    struct list unfreed_pushes; /* struct push.link */
    struct list unfreed_parts;  /* struct part.of_job, referenced: deleted, but with rounds */

    struct token_sum token_sum;
    uint64_t now_ms;             /* event.now_ms of this step */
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

static inline uint64_t least_of(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

static inline bool has_due_rounds(const struct core *core)
{
    return !list_empty(&core->due_rounds) || !list_empty(&core->rounds_aside);
}

/* True if the next steps free memory without help. */
static inline bool has_unfreed(const struct core *core)
{
    return !list_empty(&core->unfreed_pushes) || !list_empty(&core->unfreed_parts);
}

/* True if a pool frees no more kept blocks in this step. */
static inline bool pools_have_paused(const struct core *core)
{
    return core->staging.n_freed >= POOL_FREES || core->results.n_freed >= POOL_FREES;
}

/* What it costs to open or close a round of the part, in the unit of STEP_NODES. */
static inline uint64_t round_cost(const struct part *part)
{
    return least_of(NODES_PER_ROUND + part->tape.size + part->rules.world_size / 8, STEP_NODES);
}

static inline bool has_waiting_parts(const struct core *core)
{
    return !list_empty(&core->staging_queue) || !list_empty(&core->parts_aside);
}

static inline bool scope_names(const struct scope *scope, const struct job *job)
{
    return scope->n == 0 || strncmp(job->name, scope->job, scope->n) == 0;
}

/* Does the job count for the scope? A token for x1 has a share of its own. So its job counts for a
 * token for x* only if that one has changed it, too. */
static inline bool scope_has(const struct scope *scope, const struct job *job)
{
    return scope->n == 0 || (job->widest_scope_bytes <= scope->n && scope_names(scope, job));
}

/* The scope of the last client with a share that has used the job. */
static inline struct scope job_scope(const struct job *job)
{
    return (struct scope){job->name, job->scope_bytes};
}

/* The memory for tensors that the job keeps and does not use now: see shares.h. */
static inline uint64_t job_spares(const struct job *job)
{
    return left_of(job->memory_peak, job->result_bytes + job->staged_bytes);
}

/* Does a scope that exceeds its share get more if the job frees staging? A share does not grow by
 * what other jobs keep anyway, or have after their end. over NULL: the whole staging is full. */
static inline bool job_can_help(const struct job *job, const struct scope *over)
{
    return over == NULL || scope_has(over, job) ||
           (job->ended_ms == 0 && job->result_bytes + job->staged_bytes > job->memory_peak);
}

/* True if replies keep sums of the part, and all of them go to readers. */
static inline bool has_only_readers(const struct part *part)
{
    return part->n_readers > 0 && part->n_readers == part->n_answers;
}

/* True if the sums of a deleted part are free soon: pull_is_overdue() ends their replies. */
static inline bool part_is_overdue(const struct part *old)
{
    if (has_only_readers(old))
        return true;
    return old->job->scope_bytes > 0 && (old->job->ended_ms != 0 || old->expendable);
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

/* Records that the round starts to close, and what its job keeps. */
void record_closing(struct core *core, struct round *round);

/* Adds RECORD_ENDED if the job has ended; at most once in a step. */
void record_end(struct core *core, struct job *job);

/* Repeats RECORD_ENDED after the part came, went or got a push. Else a restart lets the job go on,
 * and it can exceed its share. A part without records needs none, and has no room in the store. */
void record_end_again(struct core *core, const struct part *part);

/* The store has no room. Returns CODE_UNAVAILABLE. */
enum code record_refuse(struct error *error);

/* CODE_UNAVAILABLE: the part is recorded, and the store has no room for the event of this step. */
enum code record_check_room(const struct core *core, const struct part *part, struct error *error);

/* The room for the records of a new part, and for the record of a push. */
uint64_t record_room_of_part(const struct part *part);

/* What a part takes of its token's share of the log: its nodes, the last push of each worker, and
 * the sums of all rounds. */
uint64_t record_share_of_part(const struct part *part);
uint64_t record_room_of_push(const struct push *push);

/* Counts what a store keeps of a new part or of a push, if the share of the scope has room. Else
 * returns CODE_RESOURCE_EXHAUSTED. */
enum code record_charge_part(struct core *core, const struct scope *scope, struct part *part,
                             struct error *error);
enum code record_charge_push(struct core *core, const struct scope *scope, struct push *push,
                             struct error *error);

/* For a round that is closed by request. */
MUST_USE enum code record_charge_end(struct core *core, const struct scope *scope,
                                     struct round *open, struct error *error);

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

/* Drops the scalars of the push if its round needs a block for them, and the share of the scope has
 * no room for that block beside the round that a final push can open. */
void scalars_limit(struct core *core, const struct scope *scope, const struct round *round,
                   struct push *push);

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

/* Makes the first round of core.rounds_in_line due. So parts take turns to close rounds. */
void schedule_next_in_line(struct core *core);

/* Folds staged pushes of an open round. False: neither that nor anything in progress can free
 * staging. over: the scope that exceeds its share; NULL: the whole staging is full. */
bool schedule_early(struct core *core, struct update *update, const struct scope *over);

void schedule_folded(struct core *core, const struct event *event, struct update *update);
void schedule_stored(struct core *core, const struct event *event, struct update *update);

/* Folds before the first step, if the store has copies of the bodies: complete nodes, and pushes
 * that exceed a staging budget that is smaller than before. closes: the round was closed, and is
 * closed again first. If memory is lacking, a later step does that. */
void schedule_restored(struct core *core, struct round *round, bool closes, uint64_t now_ms);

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

/* A body of the job has arrived or is freed. So its pushes do not wait for the next pass. */
static inline void staging_check_again(struct core *core, struct job *job)
{
    job->over_share_in = job->blocked_in = 0;
    list_each (link, &job->aside) {
        struct part *part = list_entry(link, struct part, aside);
        list_remove(link);
        list_remove(&part->turn);
        list_append(&core->staging_queue, &part->turn);
    }
}

/* Returns core.parts_aside to the queue, if this step begins a new pass. */
void staging_take_back(struct core *core);

/* Grants staging to waiting pushes. Parts take turns. Refuses those that would wait for ever. */
void staging_grant(struct core *core, struct update *update);

/* -- jobs.c -- */

/* A peer uses the job of its last push, pull or new part, unless it can only read. job NULL: the
 * peer is gone. A finished job ends with its last user: see shares.h. */
void job_use(struct core *core, struct peer *peer, struct job *job);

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
 * push only has to wait for staging or for expendable parts, push.lacks_results is set. */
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

/* May the core take a new block now? False: it must wait until more of the trash is freed. Frees
 * kept blocks that are in the way first. Else a later request would have to wait for them. */
bool memory_has_pages(struct core *core, uint64_t bytes);

/* memory_has_pages() for a job. Owners that wait take turns: the others leave room for the block,
 * up to an eighth of the memory. Else small blocks of one token could take each freed page, and the
 * larger block of another token would wait for ever. */
bool memory_claim_pages(struct core *core, const struct job *job, uint64_t bytes);

/* A number above 1 for the token of the job if it has a share, else for the job. */
uint64_t owner_of_job(const struct core *core, const struct job *job);

/* What memory_unused() will gain soon: see part_is_overdue(). Others wait for that memory. */
uint64_t memory_overdue(const struct core *core);

/* What a part may still reserve for sums. Ended jobs give their memory, and so do the expendable
 * parts of a scope that is not NULL. Staged pushes do not count: they are folded soon. */
uint64_t memory_for_sums(const struct core *core, const struct scope *expending);

/* Lets the next step delete the oldest expendable parts of the scope, until they have given so many
 * bytes. So a token never costs another token a part. Returns false if it has chosen no part. */
bool memory_expend(struct core *core, const struct scope *scope, uint64_t bytes);

/* True if jobs that have ended must give their memory now. */
bool memory_is_short(const struct core *core);

/* The job that has ended first, if that was before `before_ms`. NULL: there is none. */
struct job *memory_ended_job(const struct core *core, uint64_t before_ms);

/* -- removal.c -- */

void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply);
void remove_part(struct core *core, struct part *part);

/* Frees core.unfreed_pushes and core.unfreed_parts, up to STEP_FREES. */
void remove_unfreed(struct core *core);

/* Deletes the job that has ended first, if that was before `before_ms`. Returns false if there is
 * no such job. */
bool remove_ended_job(struct core *core, struct update *update, uint64_t before_ms);

/* Deletes the parts that memory_expend() has chosen. */
void remove_expended_parts(struct core *core, struct update *update);
void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms);

/* Refuses all requests that wait, and all later ones. */
void remove_all_requests(struct core *core, struct update *update);
