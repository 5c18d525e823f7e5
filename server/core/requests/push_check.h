/* Checks a push against the current state of its round. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* Gives an any_round push the round in which its key was used before, or else the open round. */
void push_choose_round(struct push *push);

/* True if the push names no round, and may have counted in one whose pushes are forgotten. */
bool push_is_undecidable(const struct push *push);

/* Returns CODE_CONFLICT: the key was used for a different push. */
enum code push_refuse_key(const struct push *push, struct error *error);

/* Checks the round, the key and the worker of a push. Sets *repeated if the same push was accepted
 * before, else *round. Before the push is hashed, its tensors are not compared. */
enum code push_check_round(const struct part *part, const struct push *push, struct round **round,
                           const struct idempotency_key **repeated, struct error *error);

/* Counts one more contribution of the push to the node in slot.offered, and checks that the node
 * has room for it and for its weight. */
enum code push_check_node(struct round *round, const struct push *push, uint32_t id,
                          struct error *error);

/* Checks that each node may get one more contribution, together with all that are counted in
 * slot.offered. Adds the push to these; slots_forget_offered() takes them back. */
enum code push_check_expected(const struct push *push, struct round *round, struct error *error);
