/* Pushes that upload a blob of a checkpoint. */
#pragma once

#include "core/core.h"

/* Checks the push of a blob, and describes it in *probe, which has its part. *is_stored: the part
 * has the blob already. */
MUST_USE enum code blob_push_check(const struct push_offer *offer, struct push *probe,
                                   bool *is_stored, struct error *error);

/* The body of the peer's push is complete: stores the blob, and answers. */
void blob_push_complete(struct core *core, struct update *update, struct peer *peer);
