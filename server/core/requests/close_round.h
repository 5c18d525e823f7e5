/* The request CloseRound, and the folds that close a round. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* Starts all folds that are due and have memory; closes rounds without a fold. */
void folds_start_due(struct core *core, struct update *update, uint64_t now_ms);

/* Folds the staged pushes of the open round, if the part has room for accumulators. False: neither
 * that nor anything in progress can free staging of the part. */
bool folds_start_early(struct core *core, struct update *update, struct part *part);

/* No worker needs the means before first_mean. They are retired at once, except for the newest one,
 * so that the mean of the open step can use their memory. */
void rounds_retire_means(struct core *core, struct part *part, uint64_t first_mean);

/* No action and no record may refer to a retired round any more. */
void rounds_free_retired(struct core *core);

void folds_on_folded(struct core *core, const struct event *event, struct update *update);
void folds_on_stored(struct core *core, const struct event *event, struct update *update);

/* Folds before the first step. The restored pushes of the open round exceed its staging: folds
 * what can be folded. */
void folds_restore_push(struct core *core, struct round *round, uint64_t now_ms);

/* The round was closed: closes it again. If memory is lacking, a later step does that. */
void folds_restore_sums(struct core *core, struct round *round, uint64_t now_ms);

/* Returns a round that is closing or closed. NULL: see reply->error. */
struct round *jobs_close_round(struct core *core, const struct event *event, struct reply *reply);
