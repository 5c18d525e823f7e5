/* What a part remembers about its workers, for monitoring. admin/worker_states.c reads it. */
#pragma once

#include "core/rounds/pushes.h"

/* Updates part.pushers and part.waits. Returns the number for push.pusher. */
uint32_t pushers_note_offer(struct part *part, const struct peer *peer,
                            const struct push_offer *offer, uint64_t now_ms);

/* The push is added to its round. */
void pushers_note_push(const struct round *round, const struct push *push, uint64_t now_ms);
