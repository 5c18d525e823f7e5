/* A step of the core, with what the server does before it. */
#pragma once

#include "core/core.h"

struct store;

/* Makes the draft of a CREATE_JOB, and asks for room. has_room: NULL for a store that is never
 * full. */
static inline void step_drafted(struct core *core, struct event event, struct update *update,
                                bool (*has_room)(struct store *, uint64_t), struct store *store)
{
    struct draft draft = {.part = NULL};
    if (event.kind == EVENT_CREATE_JOB) {
        core_draft(core, event.spec, &draft);
        event.draft = &draft;
    }
    const uint64_t room = has_room == NULL ? 0 : core_room_needed(core, &event);
    event.store_is_full = room > 0 && !has_room(store, room);
    core_step(core, &event, update);
    draft_free(&draft);
}
