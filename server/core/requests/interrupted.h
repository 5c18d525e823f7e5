/* Pushes whose connection was lost while their body arrived.
 *
 * 1. The connection is lost. What has arrived of a large body is kept for INTERRUPTED_MS, or until
 *    another push needs the staging.
 * 2. The client offers the push again. It leaves out the first bytes of the body, and gives their
 *    hash. If the server has exactly these bytes, the push continues. Otherwise the answer tells
 *    how many bytes the server has, and the client offers the push once more.
 *
 * What can go wrong:
 *   2'  the server has not noticed that the old connection is lost. It closes that connection now,
 *       which leads to step 1. The answer repeats the number of bytes that the client has omitted,
 *       and the client offers the push once more.
 *   2'  the server has different bytes under this key, such as those of a worker that has died. The
 *       answer is 0. The client sends the whole body, which replaces them. */
#pragma once

#include "core/core.h"

/* Ends the intake of a lost connection, and keeps what may continue. */
void interrupted_keep(struct core *core, struct peer *peer, uint64_t now_ms);

/* Continues the interrupted push that has the key and the header of `probe`, the offered one. The
 * server must have exactly the bytes that the offer leaves out. Else sets *received to the number
 * of bytes for the answer. */
void interrupted_continue(struct core *core, struct update *update, const struct event *event,
                          const struct push *probe, uint64_t *received);

/* Frees the interrupted push with the key of this one, if there is one. */
void interrupted_replace(struct core *core, const struct push *push);

/* Frees the push of the part that was interrupted first. Returns false if there is none. */
bool interrupted_end_first(struct core *core, const struct part *part);

/* Frees the interrupted pushes of a part. */
void interrupted_end_all(struct core *core, const struct part *part);

/* Frees the pushes that were interrupted more than INTERRUPTED_MS ago. */
void interrupted_expire(struct core *core, uint64_t now_ms);

/* When the next interrupted push expires, or NO_WAKE. */
uint64_t interrupted_wake_ms(const struct core *core);
