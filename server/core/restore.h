/* Rebuilds the state of the core from the records of the write-ahead log. */
#pragma once

#include "core/core.h"

/* Restores the next record of an earlier core. Call this function before the first step; then
 * send EVENT_TICK, which continues the folds. Quorums get their whole grace period again.
 *
 * The core takes over the memory of sums, and of bodies that are larger than PUSH_INLINE_BYTES. It
 * must come from pool_new_block(). The reservations may exceed the memory. After an error the core
 * can only be freed. CODE_RESOURCE_EXHAUSTED: memory is exhausted. Other codes: the records are not
 * those of a core. */
MUST_USE enum code core_restore(struct core *core, const struct record *record, uint64_t now_ms,
                                struct error *error);

/* Call this function after the last core_restore(). New parts get higher ids than `newest_part`, so
 * the store can still have records of deleted parts. The errors are those of core_restore(). */
MUST_USE enum code core_end_restore(struct core *core, uint64_t newest_part, struct error *error);
