/* When a store gets a snapshot of held weights, which replaces the pushes before it.
 *
 * With S bytes of weights and their optimizer's state, the *limit* is 4 S, but at most the larger
 * of S and 1 GiB.
 * 1. A snapshot begins when the pushes since the last one exceed the limit, or when the store is
 *    short of space. It reads a pin, and the rounds go on. Its record follows theirs.
 * 2. The stored pushes of closed rounds never exceed the limit by more than S / 2. So rounds wait
 *    for a snapshot that is too slow.
 * 3. A round that would by itself pass both marks closes only with a snapshot of its own version.
 *    Its pushes have over half the size of that.
 *
 * So a store needs 3.5 S and the open pushes from 1 GiB on, and a restart reads 2.5 S of that.
 * After a failure, the store keeps the pushes, and a later snapshot tries again. */
#pragma once

#include "core/rounds/round.h"

/* Returns CODE_RESOURCE_EXHAUSTED if the store has no room for two snapshots and a round, besides
 * its log and a round of each other part with weights. */
MUST_USE enum code snapshots_admit(const struct core *core, const struct part *part,
                                   struct error *error);

/* Gives the store's snapshots room for part.model_bytes. CODE_UNAVAILABLE: it may have that room
 * soon, e.g. when a snapshot has replaced the pushes. */
MUST_USE enum code snapshots_admit_growth(struct core *core, struct part *part,
                                          struct error *error);

/* After a restart, the store has room only for the rows of its last snapshots. */
void snapshots_restore_room(struct core *core);

/* The most bytes that the records of the pushes between two snapshots take in memory. */
uint64_t snapshots_log_bytes(const struct part *part);

/* Rules 2 and 3, for the round that is the next to close. */
bool snapshot_holds_up(const struct core *core, const struct round *round);
bool snapshot_must_close(const struct core *core, const struct round *round);

/* The round is closed, with or without a snapshot of its own. */
void snapshots_count_round(const struct core *core, const struct round *round, bool has_snapshot);

/* Rule 1, after this round has closed. */
void snapshot_begin_if_due(struct core *core, struct update *update, const struct round *closed);

/* Rule 1, for all parts: the store has refused a request. */
void snapshots_make_room(struct core *core, struct update *update);

/* Handles EVENT_STORED for a copy with a pin. */
void snapshot_on_stored(struct core *core, struct sums_copy *copy);
