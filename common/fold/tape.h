/* The tape of a job, and what TorchLean's Tape.addGradAll decides about a contribution to it.
 * Every push is decided here. The id of a node is its index on the tape. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/dtype.h"
#include "base/error.h"
#include "base/must.h"
#include "base/shape.h"

struct node {
    const char *name;      /* "" for a node without a name */
    const uint64_t *shape; /* ndim dimensions, outermost first */
    size_t ndim;
    enum dtype dtype;
    bool requires_grad;
    bool auxiliary;    /* the node is not a gradient, so its norm is not shown */
    bool is_loss;      /* the node is the loss of an elastic job, and has its own weight */
    uint8_t rounding;  /* enum rounding of the sum */
    uint32_t expected; /* contributions that complete the node early; 0: only the close does */
    uint32_t rows;     /* the rows of a table that are planned for one push; 0: no table */
    uint64_t width;    /* the elements of a row of a table */
    uint64_t elements;
    uint64_t bytes;
    uint64_t offset;    /* where the sum begins in a round's results; frozen nodes have none */
    bool has_residuals; /* error feedback: residuals are added to the next sum */
    uint64_t residuals_offset; /* where the node's residuals begin in a round's residuals */
};

struct tape {
    const struct node *nodes;
    size_t size;
};

/* The description of a contribution, as it was received. */
struct contribution {
    uint64_t node;
    int dtype; /* any number: unknown dtypes are possible */
    const uint64_t *shape;
    size_t ndim;
};

enum grad_decision {
    GRAD_ERROR = 0, /* refused: the struct error says why */
    GRAD_IGNORE,    /* the node is frozen: the contribution is accepted and not added */
    GRAD_ADD,       /* the contribution is added to its node, elementwise */
};

/* Decides in this order, which is the source's:
 *   1. the tape has no such node              CODE_UNKNOWN_NODE
 *   2. the dtype is unknown                   CODE_INVALID_ARGUMENT
 *   3. the node is frozen                     GRAD_IGNORE, whatever the shape
 *   4. the shape is not the node's            CODE_SHAPE_MISMATCH
 *   5. the dtype does not widen to the node's CODE_DTYPE_MISMATCH
 *   6. otherwise                              GRAD_ADD */
MUST_USE enum grad_decision grad_decide(const struct tape *tape, const struct contribution *c,
                                        struct error *error);

/* Decides about a list, up to the first error. Returns the number of contributions before the
 * error, or n without one. *ignored: how many of these go to frozen nodes. */
MUST_USE size_t grad_decide_list(const struct tape *tape, const struct contribution *list, size_t n,
                                 size_t *ignored, struct error *error);
