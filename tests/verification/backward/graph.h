/* A reverse-mode tape, like TorchLean's Runtime.Autograd.Tape. Each node has a value and a backward
 * function, which turns the gradient of the node into contributions for its parents.
 *
 * A tape is a text. oracle.py reads the same format:
 *
 *     tape f64                    the dtype of all tensors: i64, f64 or f32
 *     leaf [2,3] = 1 2 3 4 5 6    node 0: its shape ([] is a scalar) and its elements, row-major
 *     leaf [3,2] frozen = 1 0 0 1 .5 0x1.8p+1
 *     matmul 0 1                  node 2, with the nodes 0 and 1 as parents
 *     sum 2 frozen                frozen: the node gets no gradient
 *     given [2] = 1 2 ; 0 [1] = 5 a leaf whose backward function returns the contributions after
 *                                 each ";", whatever its gradient is; they may be wrong
 *     seed 3 = 1                  a gradient that the pass begins with
 *
 * Empty lines and lines that begin with "#" are skipped.
 *
 * The ops. g is the gradient of the node; a and b are the values of its parents. Each operation is
 * rounded to the dtype, without contraction. Sums begin with 0 and add in ascending order. An i64
 * that overflows is an error.
 *
 *     op      shapes                 value                contributions to the parents
 *     add     equal                  a + b                g                      g
 *     sub     equal                  a - b                g                      -g
 *     mul     equal                  a * b                g * b                  g * a
 *     matmul  [m,k] [k,n]: [m,n]     sum_l a[i,l]*b[l,j]  sum_j g[i,j]*b[l,j]   sum_i a[i,l]*g[i,j]
 *     relu    any                    a > 0 ? a : 0        a > 0 ? g : 0
 *     sum     any: []                sum_i a[i]           g for every element
 *     mse     equal, floats: []      (sum_i d*d) / n      c * d                  -(c * d)
 *                                    with d = a - b       with c = (2 * g) / n
 *
 *     if (graph_read(file, &graph, &error) == CODE_OK &&
 *         graph_forward(&graph, &error) == CODE_OK &&
 *         backward_dense_from(&graph, ACCUMULATION_EXACT, &grads, &error) == CODE_OK)
 *         … grads_read(&graph.tape, &grads, id, out, &error) ... */
#pragma once

#include <stdio.h>

#include "grads.h"

enum {
    GRAPH_NODES_MAX = 4096,
    GRAPH_DIMENSIONS_MAX = 4,
    GRAPH_ELEMENTS_MAX = 1 << 22, /* of a tensor */
    GRAPH_PARENTS_MAX = 2,
};

enum op {
    OP_LEAF,
    OP_GIVEN, /* a leaf whose backward gives the listed contributions, whatever the gradient */
    OP_ADD,
    OP_SUB,
    OP_MUL,
    OP_MATMUL,
    OP_RELU,
    OP_SUM,
    OP_MSE,
    OP_COUNT
};

/* "leaf", "matmul" …, as in the text. Static storage. */
const char *op_name(enum op op);

/* A list of contributions; data[i] is the tensor of list[i]. Owns tensors and shapes. */
struct contributions {
    struct contribution *list;
    const void **data;
    size_t size;
};

/* Appends a contribution of `elements` elements, zero so far, and returns them, to be filled; NULL
 * without memory. shape: copied. A struct that is all zeros is an empty list. */
MUST_USE void *contributions_add(struct contributions *contributions, uint64_t node,
                                 enum dtype dtype, const uint64_t *shape, size_t ndim,
                                 uint64_t elements);

/* Of the tensor of list[i]. */
uint64_t contributions_bytes(const struct contributions *contributions, size_t i);

void contributions_free(struct contributions *contributions);

struct graph_node {
    enum op op;
    size_t n_parents;
    size_t parents[GRAPH_PARENTS_MAX]; /* all below the node's own id; may be the same twice */
    uint64_t shape[GRAPH_DIMENSIONS_MAX];
    void *value;                /* the node's bytes; of all but leaves set by graph_forward() */
    struct contributions given; /* OP_GIVEN: any ids and shapes, so that errors can be provoked */
};

struct graph {
    enum dtype dtype;
    /* What addGradAll looks at. `expected` of each node: how many contributions it gets in a
     * backward pass, the seed counted as one. */
    struct tape tape;
    struct graph_node *nodes; /* tape.size of them */
    struct contributions seeds;
};

/* Reads a tape. graph: set on success, the caller's until graph_free(). CODE_INVALID_ARGUMENT: the
 * message begins with the number of the line. CODE_RESOURCE_EXHAUSTED: no memory. */
MUST_USE enum code graph_read(FILE *file, struct graph *graph, struct error *error);

/* A graph that is all zeros is allowed. */
void graph_free(struct graph *graph);

/* Computes the value of every node that is no leaf. CODE_OUT_OF_RANGE: an integer left its range;
 * the message names the node. */
MUST_USE enum code graph_forward(struct graph *graph, struct error *error);

/* The backward function of node id, at `gradient` (the node's bytes): one contribution a parent, in
 * the order of the parents, also for frozen ones; none for a leaf. Needs graph_forward() before.
 * vjp: set on success, the caller's until contributions_free(). CODE_OUT_OF_RANGE,
 * CODE_RESOURCE_EXHAUSTED. */
MUST_USE enum code graph_vjp(const struct graph *graph, size_t id, const void *gradient,
                             struct contributions *vjp, struct error *error);
