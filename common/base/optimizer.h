/* The settings of an optimizer, and the arrays that a node of held weights consists of.
 * fold/update.h has the formulas. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

/* Numbered as on the wire and in a store. */
enum optimizer_kind {
    OPTIMIZER_UNSET, /* a node has that of its job, and a job adds */
    OPTIMIZER_ADD,
    OPTIMIZER_REPLACE,
    OPTIMIZER_SGD,
    OPTIMIZER_ADAGRAD,
    OPTIMIZER_ADAM,
    OPTIMIZER_ADAMW,
    OPTIMIZER_KINDS
};

/* The numbers have PyTorch's names. */
enum optimizer_number {
    NUMBER_LR,
    NUMBER_WEIGHT_DECAY,
    NUMBER_MOMENTUM,
    NUMBER_BETA1,
    NUMBER_BETA2,
    NUMBER_EPS,
    NUMBER_INITIAL_ACCUMULATOR_VALUE,
    OPTIMIZER_NUMBERS
};

struct optimizer {
    enum optimizer_kind kind;
    bool nesterov;
    bool rowwise;
    double numbers[OPTIMIZER_NUMBERS]; /* 0 unless the kind has the number */
};

/* As in Python, such as "AdamW". The kind must be valid. */
const char *optimizer_name(enum optimizer_kind kind);
const char *optimizer_number_name(enum optimizer_number number);
bool optimizer_has_number(enum optimizer_kind kind, enum optimizer_number number);

/* True for the kinds that have a learning rate. */
static inline bool optimizer_takes_gradients(enum optimizer_kind kind)
{
    return kind >= OPTIMIZER_SGD;
}

/* -- Arrays: see "Arrays" in docs/reference/protocol.md -- */

enum array_kind {
    ARRAY_WEIGHTS,
    ARRAY_FIRST_STATE, /* the shape and dtype of the weights; with `rowwise`, one number a row */
    ARRAY_SECOND_STATE,
    ARRAY_STEPS, /* one i64 */
    ARRAY_IDS,   /* of a table with raw ids: an i64 for each stored row */
    ARRAY_COUNT, /* of such a table: the number of its stored rows, as one i64 */
    ARRAY_KINDS
};

constexpr unsigned ARRAY_KIND_SHIFT = 24;

/* Stands for the id of a node in initial pushes and in pulls. */
static inline uint32_t array_id(uint32_t node, enum array_kind kind)
{
    return node | (uint32_t)kind << ARRAY_KIND_SHIFT;
}

static inline uint32_t array_node(uint64_t id)
{
    return id & ((1u << ARRAY_KIND_SHIFT) - 1);
}

/* PyTorch's name of this state of the optimizer, such as "exp_avg". nullptr: it has no such state. */
const char *optimizer_state_name(const struct optimizer *optimizer, enum array_kind kind);
