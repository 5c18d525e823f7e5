/* An asynchronous push reads the program's buffers after its call has returned. A program that
 * pushes the same bytes again meanwhile has usually overwritten the first gradient, so the handle
 * refuses the second push. */
#pragma once

#include <search.h>

#include "lib/client.h"

struct lent_range {
    uintptr_t begin;
    uintptr_t end;
};

/* The ranges of one operation, which are in the tree client.lent_ranges. */
struct lent_ranges {
    size_t n;
    struct lent_range ranges[];
};

/* The ranges in the tree are disjoint, so a search finds one that overlaps. */
static inline int lent_ranges_compare(const void *a, const void *b)
{
    const struct lent_range *x = a, *y = b;
    return (x->begin >= y->end) - (y->begin >= x->end);
}

/* Refuses valid arguments whose tensors overlap a lent range. With `lends`, sets *lent to the
 * tensors that lie in buffers, or to NULL. Do not hold the lock. */
gf_code lent_ranges_claim(gf_client *client, const gf_push_args *args, bool lends,
                          struct lent_ranges **lent, gf_error *error);

/* lent: NULL is allowed. The caller frees it. Hold the lock. */
static inline void lent_ranges_release(gf_client *client, struct lent_ranges *lent)
{
    while (lent != NULL && lent->n > 0)
        tdelete(&lent->ranges[--lent->n], &client->lent_ranges, lent_ranges_compare);
}
