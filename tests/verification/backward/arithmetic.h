/* The values and backward functions of all ops, for one element type. graph.h defines each. */
#pragma once

#include "graph.h"

/* Sizes of matmul: [m,k] by [k,n]. For other ops, n is the number of elements of a. */
struct extent {
    uint64_t m, k, n;
};

/* Computes y from a and b. Returns false if an integer overflows. b is NULL if the op has one
 * parent. */
typedef bool forward_fn(struct extent extent, const void *a, const void *b, void *y);

/* Computes the contributions da and db to the parents from the gradient g. Returns false if an
 * integer overflows. b and db are NULL if the op has one parent. */
typedef bool vjp_fn(struct extent extent, const void *a, const void *b, const void *g, void *da,
                    void *db);

struct arithmetic {
    forward_fn *forward[OP_COUNT]; /* NULL: the type has no such op */
    vjp_fn *vjp[OP_COUNT];
};

extern const struct arithmetic arithmetic_f32;
extern const struct arithmetic arithmetic_f64;
extern const struct arithmetic arithmetic_i64;
