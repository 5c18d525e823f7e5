/* The share of a token: its jobs together get at most two thirds of what all other jobs leave. So
 * there is always room for others, and whoever has most is refused first. Jobs that have ended
 * count for nobody, and are deleted when their room is needed. But a fold can keep their tensors.
 * So they are also deleted if they do not fit the share beside a new push, which waits for that. A
 * client that may use all jobs has no such limit, because it can end them anyway.
 *
 * The first worker that is done says that the job has finished. Others may still need its sums, and
 * a program may go on with another epoch. So the job ends only when no peer uses it any more, or if
 * another job of its token lacks room. Until then, it is in its share.
 *
 * Sums and pushes have one memory. Pushes get two thirds of what the token's sums leave, and both
 * together at most three quarters. Expendable parts count like all others. So whatever one token
 * does, a quarter of this memory and a third of each other budget remain for the others. Only
 * waiting pulls, and sums of retired rounds that clients still read, come on top of a share: see
 * charge_pull() and results_retire().
 *
 * A share shrinks when others take more. But a job keeps the memory for tensors and accumulators
 * that it has needed once. The job can use that memory again without a check, and other tokens
 * count it as used. So a training can repeat its rounds. Only other jobs of the same token, and
 * clients without a share, can take what a job keeps and does not use. A job whose workers have
 * crashed never ends, so a job keeps nothing after IDLE_JOB_MS without a peer.
 * The memory for tensors is also kept after a restart: see keep_again() in restore.c.
 *
 * Tensors of less than 64 KiB come from malloc(), and take long to free. So a token gets few of
 * them: small sums count as lists, too, and small pushes have a limit.
 * A client can leave each small block alone in its page, which the server then cannot give back.
 * So a push, a waiting pull, a retained round and each block of an accumulator count as a page at
 * least, if they belong to a token. */
#pragma once

#include "core/core.h"

enum resource {
    RESOURCE_LOG,  /* records in the log of a store, with small tensors */
    RESOURCE_DISK, /* large tensors that a store has copied */
    RESOURCE_SUMS,
    RESOURCE_STAGING, /* pushes, together with the sums */
    RESOURCE_LISTS,   /* core.overhead */
    RESOURCE_RESERVE, /* what parts reserve of core.overhead: seven eighths at most */
    RESOURCE_JOBS,
    RESOURCE_PARTS,  /* also deleted ones that replies keep */
    RESOURCE_ROUNDS, /* rounds that are closing */
    RESOURCE_COUNT
};

enum {
    STORED_COUNT = RESOURCE_DISK + 1 /* the resources of a store */
};

/* May the jobs of the scope get `need` more for the part, which may be new? Else returns
 * CODE_RESOURCE_EXHAUSTED. */
MUST_USE enum code share_check(struct core *core, const struct scope *scope,
                               const struct part *part, enum resource resource, uint64_t need,
                               struct error *error);

/* The most that a token gets of a budget of `max`, however much is free. */
uint64_t share_cap(const struct core *core, uint64_t max);

/* Notes that a token with this scope.n uses the job. 0 changes nothing. */
void share_set_owner(const struct core *core, struct job *job, size_t scope_bytes);

/* What a block of malloc() counts in the limits of a token. */
uint64_t share_block_cost(const struct core *core, uint64_t bytes);

/* What a part of a token reserves in the lists for its small sums, for the pages of its rounds, and
 * for folding these rounds again after a restart. */
uint64_t share_small_sums(const struct core *core, const struct part *part);

/* Is the push within the scope's limit for small pushes? Else returns CODE_RESOURCE_EXHAUSTED. */
MUST_USE enum code share_check_small(struct core *core, const struct scope *scope,
                                     const struct push *push, struct error *error);

/* True if three quarters of the store or of the rounds are used, so that ended jobs must go. */
bool shares_are_short(const struct core *core);

/* The sum of job_spares() of the jobs outside a scope. except NULL: of all jobs. */
uint64_t shares_spared(const struct core *core, const struct scope *except);

/* The memory for tensors that all jobs of the job's token use or keep. A job without an owner
 * counts alone, with what it keeps. */
uint64_t share_of_token(const struct core *core, const struct job *job);

/* The job no longer keeps what it has needed. */
void share_give_up(struct job *job);

/* If the job has finished, it ends. */
void share_end(struct job *job);

/* Ends the finished jobs of the scope, although peers use them. For clients without a share, these
 * are the jobs without an owner. False: there are none. */
bool share_end_finished(struct core *core, const struct scope *scope, const struct job *except);

/* Calls share_give_up() for the jobs that no peer has used for IDLE_JOB_MS. */
void shares_expire(struct core *core, uint64_t now_ms);

/* An early fold of the part lacks accumulators. False: its job gets no more. */
bool share_more_accumulators(const struct core *core, const struct part *part);

/* job_goes_on(), if the share has room for a job that has ended. */
MUST_USE enum code share_resume(struct core *core, const struct scope *scope, struct job *job,
                                bool helper, struct error *error);
