/* What an accumulation policy provides, and what all policies share.
 *
 * A policy says how the contributions to a node are added. Each has a file of its own that defines
 * one `struct policy`. To add a policy, write such a file and name it in policy_of() (fold.c).
 *
 *   exact_floats.c     EXACT, floats      the correctly rounded exact sum
 *   exact_integers.c   EXACT, integers    the exact sum, or a range error
 *   in_order.c         IN_ORDER           each addition is rounded to the node's dtype
 *
 * Elements are handled in blocks of FOLD_BLOCK. Blocks share no state, so threads may work on
 * different blocks of a node. A block has one or two spans: its whole chunks, and the rest. */
#pragma once

#include <string.h>

#include "fold/fold.h"

enum {
    CHUNK = 32,      /* elements that a kernel computes and checks before it stores them */
    GROUP_MAX = 8,   /* contributions that a kernel adds in one pass */
    ELEMENT_MAX = 8, /* bytes of the largest dtype */
    CHUNK_BYTES_MAX = CHUNK * ELEMENT_MAX,
};

/* -- Accumulators ------------------------------------------------------------------------------ */

struct block {
    uint64_t held;        /* the state contains contributions 0 … held - 1 */
    void *extra;          /* memory of budget_take() that only this block needs */
    uint32_t extra_bytes; /* size of `extra` */
    uint8_t tier;         /* exact floats: precision of the state (exact_floats.c) */
    bool out_of_range;    /* in order, integers: an addition left the dtype's range */
};

struct accumulator {
    struct fold_rule rule;
    uint64_t elements;
    uint64_t padded; /* elements, rounded up to whole chunks */
    struct budget *budget;
    void *state;          /* one array for all elements; its policy defines the layout */
    uint64_t state_bytes; /* size of `state` */
    uint64_t bytes;       /* size of this struct with its blocks */
    struct block blocks[];
};

/* Zeroed memory, counted against the budget. NULL when the budget or the memory is exhausted.
 * Thread-safe. */
void *budget_take(struct budget *budget, uint64_t bytes);

/* Frees memory of budget_take(). `bytes` must be what was taken. memory may be NULL. */
void budget_give(struct budget *budget, void *memory, uint64_t bytes);

/* -- Spans and groups -------------------------------------------------------------------------- */

/* Elements inside one block: whole chunks, or fewer elements than one chunk. */
struct block_span {
    uint64_t first; /* index of the span's first element in the node */
    unsigned n;
    uint64_t elements; /* number of elements of the whole node */
};

/* The span's elements, rounded up to whole chunks: what kernels are called with. */
static inline unsigned span_padded(struct block_span span)
{
    return (span.n + CHUNK - 1) / CHUNK * CHUNK;
}

/* Splits a block into its whole chunks and the rest. Returns the number of spans, 1 or 2. */
unsigned block_spans(uint64_t elements, uint64_t block, struct block_span spans[static 2]);

/* Elements of a block: FOLD_BLOCK, or fewer in the node's last block. */
unsigned block_elements(uint64_t elements, uint64_t block);

/* Up to eight contributions of one dtype that a kernel adds in one pass. */
struct group {
    const unsigned char *data[GROUP_MAX]; /* each pointer is at the span's first element */
    /* Factors, weight × scale, by scale_row() and contribution. */
    double scales[FOLD_BLOCK / SCALE_ELEMENTS_MIN][GROUP_MAX];
    unsigned rows; /* number of rows of `scales` that are set */
    unsigned count;
    enum dtype dtype;
    bool scaled;                                      /* false: all factors are 1 */
    unsigned char padded[GROUP_MAX][CHUNK_BYTES_MAX]; /* copies of a span shorter than a chunk */
    uint32_t unpacked[GROUP_MAX][FOLD_BLOCK];         /* the span of each packed tensor */
};

/* The row of group.scales for element i of a span. A span with several rows begins a block. */
static inline size_t scale_row(enum dtype dtype, size_t i)
{
    return dtype_scale_elements(dtype) < FOLD_BLOCK ? i / dtype_scale_elements(dtype) : 0;
}

/* The scale of an element of a tensor. Without scales: 1. */
float tensor_scale(enum dtype dtype, const void *data, uint64_t element);

/* Copies n elements, and appends zeros up to n_padded elements. Returns `padded`. */
const unsigned char *pad_elements(enum dtype dtype, const unsigned char *data, size_t n,
                                  unsigned char *padded, size_t n_padded);

/* The weight of a contribution, from 1 on. */
static inline uint64_t term_weight(const struct terms *terms, uint64_t number)
{
    uint64_t weight = terms->tensors[number - terms->first].weight;
    return weight == 0 ? 1 : weight;
}

/* Fills the group with as many of the contributions [number, end) as fit. Returns the number of
 * the first one that is left.
 *
 * An element × its factor fits a double, except with weights of f64. For that, a contribution with
 * scales and a large weight takes two places in the group. */
uint64_t group_take(struct group *group, const struct terms *terms, uint64_t number, uint64_t end,
                    struct block_span span);

/* Converts a chunk of contribution k of the group to doubles, exactly, from element `from` of the
 * span on. Returns the factor that the elements must still be multiplied by: 1, except with weights
 * of f64. */
double group_widen(const struct group *group, unsigned k, unsigned from, double out[CHUNK]);

/* The bytes of one contribution, from element `first` on. Not for dtypes with scales. */
static inline const unsigned char *term_at(const struct terms *terms, uint64_t number,
                                           uint64_t first)
{
    const struct tensor *t = &terms->tensors[number - terms->first];
    return (const unsigned char *)t->data + first * dtype_size(t->dtype);
}

/* Element i of an array of i32 or i64. */
static inline int64_t integer_at(enum dtype dtype, const unsigned char *data, unsigned i)
{
    int32_t narrow;
    int64_t x;
    if (dtype == DTYPE_I32) {
        memcpy(&narrow, data + sizeof narrow * i, sizeof narrow);
        return narrow;
    }
    memcpy(&x, data + sizeof x * i, sizeof x);
    return x;
}

/* -- Policies ---------------------------------------------------------------------------------- */

/* The arguments of fold_read(), as policies need them. */
struct readout {
    const struct fold_rule *rule;
    const struct accumulator *acc; /* NULL when nothing was added before */
    const struct terms *terms;
    uint64_t n;       /* contributions to read */
    uint64_t divisor; /* the weight of the n contributions for MEAN, 1 for SUM */
};

/* The number of contributions of a block that are in the accumulator already. */
static inline uint64_t readout_held(const struct readout *r, uint64_t block)
{
    return r->acc == NULL ? 0 : r->acc->blocks[block].held;
}

struct policy {
    /* Bytes of an element in accumulator.state. */
    unsigned (*state_bytes)(enum dtype node);

    /* Adds the contributions held … end - 1 to a block and sets `held`. Returns false when memory
     * is lacking; contributions from `held` on are then not in the state. */
    bool (*add)(struct accumulator *acc, uint64_t block, const struct terms *terms, uint64_t end);

    /* Rounds one span into out, which has room for whole chunks. Returns false when an integer is
     * out of its dtype's range. */
    bool (*read)(const struct readout *r, uint64_t block, struct block_span span, void *out);

    /* accumulator_is_large() and accumulator_take() for one block. `term` has all elements of the
     * node. NULL: the policy has no partial sums. */
    bool (*is_large)(const struct accumulator *acc, uint64_t block);
    bool (*take)(struct accumulator *acc, uint64_t block, bool is_high, void *term);
};

extern const struct policy policy_exact_floats;
extern const struct policy policy_exact_integers;
extern const struct policy policy_in_order;
