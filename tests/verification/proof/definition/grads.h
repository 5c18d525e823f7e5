/* TorchLean's Tape.addGradAll as a function of C: the dense gradient array of a tape, and the
 * functions that add contributions to it.
 *
 * This is a definition, not a part of the server. The tests compare the server with it. Both
 * decide with grad_decide_list(), add with accumulator_add() and round with fold_read(). Memory
 * is unlimited here, as in the source: without memory the process stops. */
#pragma once

#include "fold/fold.h"
#include "fold/tape.h"

/* A slot knows its own shape, so that step 4 of the definition can be checked. */
struct grad_slot {
    const uint64_t *shape; /* borrowed from the tape */
    size_t ndim;
    uint64_t elements;
    uint64_t contributions;  /* added so far */
    struct accumulator *sum; /* owned; NULL for a frozen or empty node */
};

struct grads {
    struct grad_slot *slots;
    size_t size;
    enum accumulation accumulation;
    enum reduction reduction;
    struct budget *budget; /* unlimited; owned */
};

/* Sets all slots to zero. The tape is borrowed until grads_free(). */
void grads_init(struct grads *grads, const struct tape *tape, enum accumulation accumulation,
                enum reduction reduction);

void grads_free(struct grads *grads);

/* addGradAll: adds one contribution, deciding in this order:
 *   1. the tape has no such node                     CODE_UNKNOWN_NODE
 *   2. the node is frozen                            success; nothing changes, whatever the shape
 *   3. the shape or the dtype is not the node's      CODE_SHAPE_MISMATCH, CODE_DTYPE_MISMATCH
 *   4. the array has no slot of the node's shape     CODE_INTERNAL
 *   5. otherwise the node's slot becomes old + data, elementwise; no other slot changes
 * After an error nothing has changed. data: the tensor's bytes, borrowed for the call. */
MUST_USE enum code grad_add_all(const struct tape *tape, struct grads *grads,
                                const struct contribution *c, const void *data,
                                struct error *error);

/* foldlM addGradAll: adds a list of contributions, all or none. Returns the first error of the
 * list.
 *
 * data[k]: the tensor of list[k], borrowed for the call. *ignored: the number of contributions to
 * frozen nodes; set on success. */
MUST_USE enum code grads_add_list(const struct tape *tape, struct grads *grads,
                                  const struct contribution *list, const void *const *data,
                                  size_t n, size_t *ignored, struct error *error);

/* backwardDenseFromStep: adds the list that the backward function of node `id` returned. Returns
 * CODE_UNKNOWN_NODE without node `id`; otherwise the same as grads_add_list(). As in the source,
 * the list may name any node, even `id` itself and later ones. */
MUST_USE enum code grads_step(const struct tape *tape, struct grads *grads, size_t id,
                              const struct contribution *list, const void *const *data, size_t n,
                              size_t *ignored, struct error *error);

/* Rounds slot `id` into out, which has the node's bytes. Returns CODE_OUT_OF_RANGE when an
 * integer sum does not fit its dtype. */
MUST_USE enum code grads_read(const struct tape *tape, const struct grads *grads, size_t id,
                              void *out, struct error *error);
