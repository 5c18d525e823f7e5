/* Grants the memory in which the body of a push is received. */
#pragma once

#include "core/core.h"
#include "core/state.h"

/* Lets the push wait for staging. */
void staging_wait(struct core *core, struct intake *intake);

/* Lets all these pushes of the part wait for staging. Empties the list. */
static inline void staging_wait_all(struct core *core, struct part *part, struct list *pushes)
{
    list_move(&part->waiting, pushes);
    if (list_empty(&part->queued))
        list_append(&core->staging_queue, &part->queued);
}

/* Grants staging to waiting pushes. Refuses those that would wait forever. */
void staging_grant(struct core *core, struct update *update);

/* True if the open round has staged so many pushes that it should fold them early. */
bool staging_has_backlog(const struct core *core, const struct part *part);
