/* Tensors of a push that lie in memory shared by the client. */
#pragma once

#include "core/core.h"

/* The source of one contribution, with a reference that keeps its memory mapped. */
struct pinned_source {
    struct mapping *mapping;
    const unsigned char *data;
    uint64_t bytes;
    bool ignored; /* the node is frozen */
};

/* The size of one tensor, and of all together. UINT64_MAX: it overflows, or a dtype is unknown. */
uint64_t contribution_bytes(const struct contribution *contribution);
uint64_t sources_bytes(const struct push_offer *offer);

/* Checks the sources of valid contributions. CODE_MALFORMED: there is a body too.
 * CODE_INVALID_ARGUMENT: a buffer is unknown, or a tensor reaches beyond its end. */
MUST_USE enum code sources_check(const struct push_offer *offer, struct error *error);

/* One for each contribution of a checked offer. NULL: no memory. */
struct pinned_source *sources_pin(const struct push_offer *offer);

/* NULL is allowed. */
void sources_free(struct pinned_source *sources, size_t n);
