/* Per-worker statistics of a round, for monitoring. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

/* What the traces of a round need at most. */
uint64_t traces_bytes(const struct part *part);

struct traces *traces_new(const struct part *part); /* NULL: no memory */
void traces_free(struct traces *traces);            /* NULL is allowed */

/* Makes room for the workers of a larger part. False: no memory, and nothing has changed. */
MUST_USE bool traces_widen(struct traces **traces, const struct part *larger);

/* Returns the place of the worker in traces.workers, or TRACED_WORKERS if it has none. */
uint32_t traces_place(struct traces *traces, const struct part *part, uint32_t worker);

/* The first offer of a round decides whether it gets norms. */
void traces_note_offer(struct part *part, uint64_t now_ms);

/* An elastic worker has offered a push that tells how many terms the step's loss has at most. */
void traces_note_loss_terms(const struct part *part, const struct push_offer *offer);

/* The push is added to its round. Takes its scalars, unless there is no memory for them. */
void traces_push(const struct round *round, struct push *push, uint64_t now_ms);

/* The round has its sums: updates part.recent. */
void traces_close(const struct round *round);

/* Updates job.notes if a number that was reported for the round is NaN or infinite. */
void traces_note_number(const struct round *round, const char *name, double value, uint32_t worker,
                        uint64_t now_ms);
void traces_note_non_finite(struct job *job, const struct non_finite_numbers *last);

/* The worker has repeated a push, which counts only once. */
void traces_repeat(const struct part *part, uint32_t worker);

bool scalar_name_is_valid(const char *name);
MUST_USE enum code scalars_check(const struct push_offer *offer, struct error *error);

/* Copies the scalars of an offer, after scalars_check(). Returns false without memory. */
MUST_USE bool scalars_copy(struct push *push, const struct push_offer *offer);

/* Forgets the norms of the workers, because all tensors will be folded and measured again. */
void traces_reset_squares(struct traces *traces);

/* Adds to a number that several threads may change. */
void add_squares(_Atomic double *to, double squares);
