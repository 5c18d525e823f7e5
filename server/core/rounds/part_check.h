/* Validates the spec of a new part. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* Checks the spec against the rules of the protocol (docs/reference/protocol.md). */
MUST_USE enum code part_check(const struct part_spec *spec, struct error *error);

/* Bytes that a round needs for the quantization error of the sums of a node. 0: the node does
 * not use error feedback. */
uint64_t part_residuals_bytes(const struct part_spec *spec, size_t node);
