/* The learning rates of a push. Each of its terms gets one, and a round adds them up for each node. */
#pragma once

#include "core/rounds/pushes.h"

static inline bool offer_has_rates(const struct push_offer *offer)
{
    return offer->has_lr || offer->n_lrs > 0;
}

static inline bool rate_is_valid(double rate)
{
    return rate >= 0 && rate <= RATE_MAX;
}

MUST_USE enum code rates_check(const struct part *part, const struct push_offer *offer,
                               struct error *error);

/* Sets push.rates for a push with its terms, after rates_check(). False: no memory. */
MUST_USE bool rates_copy(struct push *push, const struct push_offer *offer);

/* The push will be part of the round's fold. */
void rates_count(struct round *round, const struct push *push);
