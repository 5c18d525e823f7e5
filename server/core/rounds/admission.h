/* Admission control: decides whether a part gets the memory that it asks for. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* Sets part.needs of a new part. Any thread can call it. */
void admission_plan(struct part *part);

/* The bytes of part.list_bytes that follow part.model_bytes. */
uint64_t admission_bytes_of_size(const struct part *part);

/* The reservation with which the open round of the part can take one more push, and close. */
struct reservation admission_reservation_for_round(const struct part *part);

/* The next larger reservation for a push of this cost, beside open_bytes of pushes in the open
 * round. */
struct reservation admission_reservation_for_pushes(const struct part *part, uint64_t open_bytes,
                                                    uint64_t cost);

/* True if the part needs admission_reservation_for_holding() before the push gets staging. */
bool admission_must_prepare_to_hold(const struct part *part, const struct push *push);

/* True if that reservation will be smaller once the rounds that are closing have closed. */
bool admission_holding_must_wait(const struct part *part);

/* The reservation with which a part with a quorum can hold the pushes of all unfinished workers. */
struct reservation admission_reservation_for_holding(const struct part *part);

/* Call it when the part has got that reservation. It then holds pushes for the rest of its life. */
void admission_note_holding(struct part *part);

/* The reservation of the part, with so many bytes for the key-value store. */
struct reservation admission_reservation_for_keys(const struct part *part, uint64_t bytes);

/* The reservation that the part needs as long as no request comes. */
struct reservation admission_used_reservation(const struct part *part);

/* May the part have the reservation? Else returns CODE_RESOURCE_EXHAUSTED in the reply. job: as for
 * memory_of_job() */
MUST_USE enum code admission_check(const struct core *core, const struct job *job,
                                   const struct part *part, const struct reservation *reservation,
                                   struct reply *reply);

/* Gives the part the reservation without a check, and records that. */
void admission_set_reservation(struct core *core, struct part *part,
                               const struct reservation *reservation);

/* Call it after a reservation has grown. Notes what must be reclaimed from other jobs. */
void admission_collect(struct core *core, struct part *part);

/* Checks, sets and collects a larger reservation for an existing part. */
MUST_USE enum code admission_grow(struct core *core, struct part *part,
                                  const struct reservation *reservation, struct reply *reply);

/* Makes sure of admission_reservation_for_round(). CODE_UNAVAILABLE: too many rounds are
 * closing. */
MUST_USE enum code admission_continue(struct core *core, struct part *part, struct reply *reply);

/* A job is *gone* (inactive) if it has ended and has no worker. If only one of the two is true, the
 * job is gone after core_config.job_timeout_ms without a request. */
bool job_is_gone(const struct core *core, const struct job *job);

/* True if the part holds weights, its job has ended, and the workers have left. Neither a late push
 * nor a new training may change such a model. */
bool weights_are_final(const struct core *core, const struct part *part);
enum code weights_refuse_as_final(const struct part *part, enum code code, struct error *error);

/* May the server delete the part for its memory? Its job must be gone, and either the job has ended
 * or the part is only in memory. A job is expendable if all of its parts are. */
bool part_is_expendable(const struct core *core, const struct part *part);
bool job_is_expendable(const struct core *core, const struct job *job);

/* The bytes that are planned for one contribution to the node. */
uint64_t admission_planned_bytes(const struct node *node);
