/* A creator with larger `rows`, a larger capacity or more workers enlarges a part with weights.
 *
 * The part gets the larger of each two values, so creators with the older ones still join it. A store
 * gets the whole new spec, and a restart makes the part from that. */
#pragma once

#include "core/rounds/part.h"

/* Does nothing unless the spec is larger. It must have passed part_compare(). After an error, nothing
 * has changed. */
MUST_USE enum code part_grow(struct core *core, struct part *part, const struct part_spec *asked,
                             struct reply *reply);
