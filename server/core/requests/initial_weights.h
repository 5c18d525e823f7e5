/* How a part gets its initial weights. */
#pragma once

#include "core/core.h"
#include "core/rounds/part.h"

/* The peer has created the part, so it alone may send the weights. */
void initial_begin(struct core *core, struct part *part, struct peer *peer);

/* Checks the header of an initial push, and counts its tensors in the probe. */
MUST_USE enum code initial_check_offer(struct core *core, struct update *update,
                                       const struct event *event, struct push *probe,
                                       struct error *error);

/* The body is complete, and has passed its checks. Copies it to the weights. */
MUST_USE enum code initial_take_push(struct core *core, struct push *push, struct error *error);

/* Deletes the parts that the peer has not loaded completely. */
void initial_forget_peer(struct core *core, struct update *update, const struct peer *peer);

/* Deletes the part if its loader has been silent for too long. part may be NULL. */
void initial_expire(struct core *core, struct update *update, struct part *part);
