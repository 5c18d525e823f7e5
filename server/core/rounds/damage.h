/* Held weights whose files are damaged. The part keeps its newest intact version, if it has one,
 * which can be pulled and exported. It takes no push and no creator until somebody deletes it, so
 * that no worker trains an older model, or the initial one, without knowing it. */
#pragma once

#include "core/rounds/round.h"

/* The file whose presence means that damage has cost records of unknown jobs. */
#define UNKNOWN_DAMAGE_FILE "unknown.damaged"

/* Restores RECORD_DAMAGED: the part forgets this round and all later ones. False: no memory. */
MUST_USE bool damage_restore(struct core *core, struct part *part, uint64_t round);

/* Returns CODE_OK for an intact part, else CODE_CHECKSUM_MISMATCH and how to continue. */
enum code damage_check(const struct part *part, struct error *error);

/* Refuses new weights while they may have the name of a job that damage has cost. */
MUST_USE enum code damage_admit(const struct event *event, struct error *error);
