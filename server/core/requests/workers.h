/* The workers of an elastic job: they join, leave, and get the answers to their claims. */
#pragma once

#include "core/elastic/elastic_job.h"

/* Allocates room for one more worker, so that worker_join() cannot fail. */
enum code reserve_worker(struct elastic_job *elastic, struct error *error);

/* Adds the peer to the workers of the job, after reserve_worker(). */
void worker_join(struct core *core, struct update *update, struct elastic_job *elastic,
                 struct peer *peer);

/* Removes the worker from its job. Its micro-batches can then be reassigned. */
void worker_leave(struct core *core, struct worker *worker);

/* Ends the wait of the claim, and prepares `reply` with ORDER_CONTINUE. */
struct reply *reply_to_claim(struct core *core, struct worker *worker, struct reply *reply);

/* Sends the scheduler's decision to a waiting worker. */
void answer_claim(struct core *core, struct update *update, struct worker *worker,
                  struct decision decision);

/* Adds an assignment of the worker's next step to the ORDER_DONE that it has just been given. */
void answer_add_next_assignment(struct worker *worker, struct assignment assignment);

/* Answers a waiting claim with an error. */
void refuse_claim(struct core *core, struct update *update, struct worker *worker, enum code code,
                  const char *why);

void claims_refuse(struct core *core, struct update *update, struct elastic_job *elastic,
                   enum code code, const char *why);

/* Removes a worker that has reconnected, or has failed over to another coordinator. */
void worker_dismiss(struct core *core, struct update *update, struct worker *worker);

/* The worker's connection is closed. */
void worker_disconnect(struct core *core, struct worker *worker);
