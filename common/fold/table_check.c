#include "fold/table_check.h"

#include <inttypes.h>

static bool is_pair_of_rows(const struct node *node, const struct contribution *c, size_t left)
{
    const bool has_ids = left >= 2 && c[0].dtype == DTYPE_I64 && c[0].ndim == 1;
    return has_ids && c[1].node == c[0].node && c[1].ndim == node->ndim &&
           c[1].shape[0] == c[0].shape[0] &&
           shape_equal(c[1].shape + 1, c[1].ndim - 1, node->shape + 1, node->ndim - 1);
}

/* `left` tensors begin at c. */
static enum code check_rows(const struct tape *tape, const struct contribution *c, size_t left,
                            struct error *error)
{
    const struct node *node = &tape->nodes[c->node];
    char shape[SHAPE_TEXT_MAX];
    if (!is_pair_of_rows(node, c, left))
        return error_set(error, CODE_SHAPE_MISMATCH,
                         "node %" PRIu64 ": a table takes Rows: n ids of i64, and then n rows of "
                         "the shape %s",
                         c->node, shape_text(shape, node->shape + 1, node->ndim - 1));
    if (c->shape[0] > PUSHED_IDS_MAX)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "node %" PRIu64 ": %" PRIu64 " ids; the limit is %d", c->node, c->shape[0],
                         PUSHED_IDS_MAX);
    if (dtype_valid(c[1].dtype) && dtype_has_scales((enum dtype)c[1].dtype))
        return error_set(error, CODE_DTYPE_MISMATCH, "node %" PRIu64 ": rows cannot be quantized",
                         c->node);
    /* The rows stand for the tensor that is zero elsewhere. */
    const struct contribution whole = {c->node, c[1].dtype, node->shape, node->ndim};
    return grad_decide(tape, &whole, error) == GRAD_ERROR ? error->code : CODE_OK;
}

size_t tables_decide_list(const struct tape *tape, const struct contribution *list, size_t n,
                          size_t *n_ids, struct error *error)
{
    size_t i = 0;
    for (*n_ids = 0; i < n; i++) {
        const bool is_table = list[i].node < tape->size && tape->nodes[list[i].node].rows > 0;
        if (is_table ? check_rows(tape, list + i, n - i, error) != CODE_OK
                     : grad_decide(tape, &list[i], error) == GRAD_ERROR)
            break;
        *n_ids += is_table;
        i += is_table;
    }
    return i;
}
