/* The table of jobs and their parts. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* name: NULL for the main part of the job. Returns NULL if there is no such part. */
struct part *parts_find(const struct core *core, const char *job, const char *name);

/* Like parts_find(), and sets reply->part or CODE_NOT_FOUND. The job must have reply->uid. */
struct part *parts_need(const struct core *core, const char *job, const char *name,
                        struct reply *reply);

/* Forgets that the server has deleted parts of the job, so that errors no longer mention it. For a
 * job that is created anew, or deleted. */
void job_forget_losses(struct core *core, const char *job);

/* Adds a new part with an open round to the job, which may be new. */
MUST_USE enum code parts_add(struct core *core, const char *job, struct part *part, uint64_t id,
                             uint64_t round, uint64_t now_ms, struct error *error);

/* Gives an unused name to a job that has one part. */
void job_rename(struct core *core, const struct part *only_part, const char *name);

/* The peer is a worker of the job from now on, unless it only reads. */
void job_use(struct core *core, struct peer *peer, struct job *job);

/* A pull keeps the reservation of a running job. But it makes the peer no worker, because a new
 * training could take an ended model as long as a mere reader stays connected. */
void job_read_weights(struct core *core, const struct peer *peer, struct job *job);

/* Does nothing if the peer is not a worker of the job. NULL is allowed. */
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

/* True if a part of the job has this uid. */
bool job_has_uid(const struct job *job, uint64_t uid);
