/* The tensors that an export has for a node of held weights, such as `user`, `user.ids` and
 * `user/exp_avg`. No node's name contains "/", and the server refuses a node `user.ids` beside a
 * table `user` with raw ids. */
#pragma once

#include "base/optimizer.h"
#include "gradfold/elastic.h"

/* of_job: the job's optimizer, or NULL. Returns NULL if the node only adds by default. */
static inline const gf_optimizer *optimizer_of_node(const gf_node *node, const gf_optimizer *of_job)
{
    return node->optimizer != nullptr ? node->optimizer : of_job;
}

/* optimizer: of optimizer_of_node(), here and below. */
bool weight_array_exists(const gf_node *node, const gf_optimizer *optimizer, enum array_kind kind);

/* The caller frees the name. NULL: there is no memory. */
char *weight_array_name(const char *node_name, const gf_optimizer *optimizer, enum array_kind kind);

/* Returns the dtype and the shape that go with those of `weights`, whose shape it borrows. */
gf_array weight_array_like(const gf_array *weights, const gf_optimizer *optimizer,
                           enum array_kind kind);

/* Does the array have an entry for each stored row of a table with raw ids? */
static inline bool weight_array_follows_ids(const gf_node *node, enum array_kind kind)
{
    return node->capacity > 0 && kind != ARRAY_STEPS;
}

uint64_t elements_of_array(const gf_array *array);
