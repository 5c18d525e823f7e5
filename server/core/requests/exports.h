/* An export pulls one version of held weights in pieces, in the order of its image (rounds/arrays.h).
 *
 * 1. Its first pull waits like any other, and pins the version: see core/rounds/pins.h.
 * 2. Its later pulls are answered at once.
 * 3. It ends with the last byte of the weights, or with its connection.
 *
 * What can go wrong:
 *   1  another export of the part runs       UNAVAILABLE, and the client asks again
 *   2  it stalls while others wait for it    it ends after STALLED_EXPORT_MS
 *   2  it has ended                          STALE_ROUND, and the client begins again */
#pragma once

#include "core/requests/pulled_copy.h"

/* Checks a pull of a piece with valid nodes, and makes its copy without the values. */
MUST_USE enum code export_piece_new(const struct part *part, struct peer *peer,
                                    const struct pull_offer *ask, struct pulled_copy **copy,
                                    struct error *error);

/* Step 1. No fold may be changing the weights. */
MUST_USE enum code export_begin(struct core *core, struct part *part, struct peer *peer,
                                uint64_t version, struct error *error);

/* Copies the values of the piece, and sets the version that they have. */
MUST_USE enum code export_read(struct core *core, struct part *part, const struct peer *peer,
                               struct pulled_copy *copy, uint64_t *version, struct error *error);

/* Something waits for the part's export. Ends it if it has stalled. Returns true if none is left. */
bool export_yields(struct core *core, struct part *part);

/* Does nothing for a part without an export. */
void export_end(struct core *core, struct part *part);

/* Ends the exports of a lost peer. */
void exports_forget_peer(struct core *core, struct peer *peer);
