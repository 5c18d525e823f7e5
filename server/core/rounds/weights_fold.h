/* The part of a fold that turns the weights of one version into those of the next. */
#pragma once

#include "core/rounds/batch.h"

/* Gives each item its old weights, and its seeds or rows. seed: see row_fold_new(). Returns false,
 * and keeps nothing, if there is no memory. */
MUST_USE bool weights_fold_prepare(struct batch *batch, uint64_t seed);

/* Writes these blocks of the next version, on any thread. The old weights may be gone afterwards,
 * so this cannot fail or be repeated: an overflow saturates, and marks its node as failed. */
void weights_fold_blocks(const struct batch *batch, struct fold_item *item, uint64_t block,
                         uint64_t blocks);

/* Sets batch->pins. Returns true if there is one. Then the batch must have a single task, which calls
 * weights_fold_save() for each before it changes a weight. */
bool weights_fold_take_pins(struct batch *batch);
void weights_fold_save(const struct batch *batch, const struct pin *pin);
