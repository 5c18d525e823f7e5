/* The part of a fold that turns the weights of one version into those of the next. */
#pragma once

#include "core/rounds/batch.h"

/* Gives each item its old weights, its rate, and its seeds or rows. seed: see row_fold_new().
 * Returns false, and keeps nothing, if there is no memory. */
MUST_USE bool weights_fold_prepare(struct batch *batch, uint64_t seed);

/* Writes these blocks of the next version, on any thread. The old weights may be gone afterwards,
 * so this cannot fail or be repeated: an overflow leaves finite weights, and marks its node as failed.
 * In the first round, it only writes the first values of tables. */
void weights_fold_blocks(const struct batch *batch, struct fold_item *item, uint64_t block,
                         uint64_t blocks);

/* Sets batch->pins. Returns true if there is one. Then the batch must have a single task. */
bool weights_fold_take_pins(struct batch *batch);

/* The first task calls this before its blocks. Saves what the pins need, and counts the steps. */
void weights_fold_begin(const struct batch *batch);
