/* Checks the shapes and dtypes of a push to a job with tables. */
#pragma once

#include "fold/tape.h"

constexpr int PUSHED_IDS_MAX = (1 << 24) - 1; /* in one contribution to a table */

/* Like grad_decide_list(), for a tape with tables. *n_ids: how many valid tensors are ids. */
MUST_USE size_t tables_decide_list(const struct tape *tape, const struct contribution *list,
                                   size_t n, size_t *n_ids, struct error *error);
