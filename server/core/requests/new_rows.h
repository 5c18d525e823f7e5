/* A push claims the new rows of tables with raw ids before it counts: see core/rounds/id_tables.h. */
#pragma once

#include "core/rounds/pushes.h"

/* The last check of a push to this round. If it is refused for the capacity, the memory or the disk,
 * nothing has changed. */
MUST_USE enum code new_rows_claim(struct core *core, struct update *update, struct round *round,
                                  struct push *push, struct reply *reply);

/* The same for a push that an earlier server has accepted. False: the system has no memory. */
MUST_USE bool new_rows_restore(struct core *core, struct round *round, struct push *push);

/* The part has got its tables from a snapshot. Claims the rows of the pushes that came before it in
 * the log. */
MUST_USE bool new_rows_restore_all(struct core *core, struct part *part);

/* Gives up the spare rows of a restart, for which the earlier server may have had no memory. */
void new_rows_end_restore(struct core *core, struct part *part);
