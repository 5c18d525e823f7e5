/* Adds records for the write-ahead log to a step, and computes the space that they need. */
#pragma once

#include "core/core.h"
#include "core/state.h"

/* True if changes of the part are written to the write-ahead log. */
static inline bool is_recorded(const struct core *core, const struct part *part)
{
    return core->config.records && part->rules.durability == DURABILITY_SERVER;
}

/* Adds a record of the part to those of this step, if there is a store. `at`: memory for the
 * record, valid until the next step. */
static inline void record_add(struct core *core, const struct part *part, struct record *at,
                              struct record record)
{
    if (!is_recorded(core, part))
        return;
    *at = record;
    at->part = part->id;
    list_append(&core->records, &at->link);
}

/* The store has no space. Returns CODE_UNAVAILABLE. */
enum code record_refuse(struct error *error);

/* CODE_UNAVAILABLE: the part is recorded, and the store has no space for the event of this step. */
enum code record_check_room(const struct core *core, const struct part *part, struct error *error);

/* The log space for a new part without its elastic spec, and for a push. */
uint64_t record_room_of_part(const struct part *part);
uint64_t record_room_of_push(const struct push *push);

/* Adds the RECORD_RESERVATION of the part to the records of this step, or updates it there. */
void record_reservation(struct core *core, struct part *part);

/* The part under which job-wide records are logged. NULL: the job is not persisted. */
struct part *record_part_of(const struct core *core, const struct job *job);

/* The space for the records that end a round of the part: CLOSING, SUMS and RESIDUALS. */
uint64_t record_room_of_end(const struct part *part);

/* The space that is kept for the end of the part and of its open round. */
uint64_t record_room_kept(const struct part *part);
