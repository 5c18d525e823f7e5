/* The rules for the optimizers, the first values and the raw ids of a spec. */
#pragma once

#include "core/rounds/part.h"

/* The nodes must have valid dtypes and shapes. */
MUST_USE enum code optimizers_check(const struct part_spec *spec, struct error *error);

/* CODE_ALREADY_EXISTS, with the first difference. The part holds weights, and has the spec's nodes. */
MUST_USE enum code optimizers_compare(const struct part *part, const struct part_spec *spec,
                                      struct error *error);
