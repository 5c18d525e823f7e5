/* The tensors of a push that are in a client's shared memory.
 *
 * Usually they are copied, or folded in place before the push is accepted. But the worker of an
 * elastic job can *lend* a partial sum:
 * 1. The server hashes the tensors where they lie, and accepts the push. Its references keep the
 *    memory, also if the worker dies.
 * 2. Each fold hashes a tensor again after it has read it.
 * 3. If a hash differs, core.c removes the part before any sum of that fold is used. The workers
 *    then repeat the step, as after the loss of a server. */
#pragma once

#include "core/core.h"

/* The size of one tensor, and of all together. UINT64_MAX: it overflows, or a dtype is unknown. */
uint64_t contribution_bytes(const struct contribution *contribution);
uint64_t sources_bytes(const struct push_offer *offer);

/* Checks the sources of valid contributions. CODE_MALFORMED: there is a body too.
 * CODE_INVALID_ARGUMENT: a buffer is unknown, or a tensor reaches beyond its end. */
MUST_USE enum code sources_check(const struct push_offer *offer, struct error *error);

/* The offer must be checked. NULL: no memory. */
struct pinned_sources *sources_pin(const struct push_offer *offer);

/* NULL is allowed. */
void sources_free(struct pinned_sources *sources);

/* Adds to push.in_place_hash the pieces that begin in these bytes of a tensor. Any thread can call
 * it. The push must have no tensors of frozen nodes. */
void sources_hash(struct push *push, uint32_t tensor, uint64_t begin, uint64_t end);

/* Step 1 for one tensor of a lent push. Also adds it to push.in_place_hash. */
void sources_hash_lent(struct push *push, uint32_t tensor);

/* Step 2. Any thread can call it. */
bool sources_lent_has_changed(const struct push *push, uint32_t tensor);
