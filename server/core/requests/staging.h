/* Grants the memory in which the body of a push is received. */
#pragma once

#include "core/core.h"
#include "core/rounds/pushes.h"
#include "core/state.h"

/* A repeated push is only compared. An empty one may be the final push that lets others continue.
 * One that has waited in place can have its staging already. So they overtake all that wait. */
static inline bool needs_no_staging(const struct push *push)
{
    return push->kind == PUSH_REPEAT || push->hold == HOLD_ARRIVED ||
           (push->body_bytes == 0 && push->n_terms == 0);
}

/* Lets the push wait for staging. */
static inline void staging_wait(struct core *core, struct intake *intake)
{
    struct part *part = intake->push->part;
    list_append(needs_no_staging(intake->push) ? part->waiting.next : &part->waiting,
                &intake->wait);
    if (list_empty(&part->queued))
        list_append(&core->staging_queue, &part->queued);
}

/* Grants staging to waiting pushes. Refuses those that would wait forever. */
void staging_grant(struct core *core, struct update *update);

/* True if the open round has staged so many pushes that it should fold them early. */
bool staging_has_backlog(const struct core *core, const struct part *part);
