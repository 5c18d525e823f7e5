/* A *fold* adds the contributions to one node, either exactly or with a rounding after each one.
 *
 * The functions compute only on memory that they are given, and know no jobs, sockets or threads.
 * Several threads may therefore fold different blocks of one node at once.
 *
 * A node's contributions are numbered 0, 1, 2 … in the order in which they became ready to be
 * added. Each call takes consecutive contributions, as `struct terms`, and a range of blocks of
 * FOLD_BLOCK elements each. Tensors and results need not be aligned. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/dtype.h"
#include "base/must.h"
#include "fold/budget.h"

enum {
    FOLD_BLOCK = 1024
};

enum reduction {
    REDUCTION_SUM = 1,
    REDUCTION_MEAN = 2
};

enum accumulation {
    ACCUMULATION_EXACT = 1,    /* the correctly rounded exact sum (or mean), in any order */
    ACCUMULATION_IN_ORDER = 2, /* each addition is rounded to the node's dtype */
};

/* See fold/rounding.h. Numbered as on the wire. */
enum rounding {
    ROUNDING_OFF = 0,
    ROUNDING_COARSE = 1,
    ROUNDING_FINE = 2
};

/* How a node is folded. */
struct fold_rule {
    enum dtype dtype; /* dtype of the node and of its result */
    enum accumulation accumulation;
    enum reduction reduction;
    enum rounding rounding; /* of the result; only for an exact sum of f32 or bf16 */
};

enum {
    FOLD_WEIGHT_MAX = 1 << 24
};

/* The factor of a high term: see "Partial sums" below. */
#define FOLD_HIGH_FACTOR (UINT64_C(1) << 32)

/* The tensor of one contribution. Its dtype is the node's, or widens to it (dtype_widens). data
 * is borrowed for the call, packed and little-endian. An exact sum adds each element `weight`
 * times.
 *
 * Another process may write to the tensor during the call. Then the sums of the written elements
 * are wrong, and no others. A sum that includes a NaN or an infinity is never finite. */
struct tensor {
    const void *data;
    enum dtype dtype;
    uint32_t packed_words; /* not 0: the dtype is f32, and `data` is as in fold/packed.h */
    /* 1 … FOLD_WEIGHT_MAX, or FOLD_HIGH_FACTOR; 0 means 1. ACCUMULATION_IN_ORDER ignores it. */
    uint64_t weight;
};

/* The contributions first … first + count - 1 of a node. */
struct terms {
    const struct tensor *tensors;
    size_t count;
    uint64_t first;
    uint64_t weight; /* for fold_read(): weight of all n contributions; 0: n */
    /* The tensors are terms of partial sums. So they may have fold_term_dtype(), and `weight` is
     * only the divisor of the mean: it need not be the sum of the tensors' weights. */
    bool are_partial_sums;
};

/* Chooses the vector kernels: "avx512", "avx2" or "scalar". All kernels give the same bits.
 * wanted: one of these names, or NULL for the fastest that this CPU supports. Returns the chosen
 * name, or NULL if the CPU does not support `wanted`. Call it before the first fold; the default
 * is "scalar". */
const char *fold_kernels_choose(const char *wanted);

/* -- Accumulators: the sums of a node between two folds ---------------------------------------- */

struct accumulator;

/* A new accumulator without contributions. elements must be greater than 0. The budget is borrowed
 * until accumulator_free(). Returns NULL when the budget or the memory is exhausted. */
struct accumulator *accumulator_new(const struct fold_rule *rule, uint64_t elements,
                                    struct budget *budget);

/* acc may be NULL. */
void accumulator_free(struct accumulator *acc);

/* Adds the terms to the blocks [block, block + n_blocks). A block counts the contributions that it
 * contains and adds only the others, so a call may be repeated. Returns false when a block needed
 * memory that was lacking. That block is unchanged, and the terms must be offered again. */
MUST_USE bool accumulator_add(struct accumulator *acc, const struct terms *terms, uint64_t block,
                              uint64_t n_blocks);

/* The number of contributions that all blocks contain. The caller needs these tensors no more. */
uint64_t accumulator_floor(const struct accumulator *acc);

/* -- Partial sums ---------------------------------------------------------------------------------
 *
 * An exact sum does not depend on its grouping. So one process can add some contributions, and pass
 * their sum on as a few tensors, its *terms* (the protocol calls them components), whose exact sum
 * it is:
 *
 *     while (accumulator_is_large(acc))
 *         accumulator_take(acc, true, next_high_term());
 *     while (accumulator_take(acc, false, next_term()))
 *         ;
 *
 * A sum can exceed the range of its dtype. A high term has the weight FOLD_HIGH_FACTOR, and takes
 * that part. The rule must be ACCUMULATION_EXACT for a dtype without scales, and the weights of the
 * contributions must add up to at most UINT32_MAX. Gradients usually need two terms. */

enum {
    FOLD_TERMS_MAX = 48 /* each term takes at least 52 of the 2,130 bits of a sum of f64 */
};

/* The dtype of the terms of a node: f32 for f16 and bf16, and otherwise that of the node. */
static inline enum dtype fold_term_dtype(enum dtype node)
{
    return node == DTYPE_F16 || node == DTYPE_BF16 ? DTYPE_F32 : node;
}

/* Is a finite sum beyond the range of fold_term_dtype()? */
bool accumulator_is_large(const struct accumulator *acc);

/* Writes the next term, and subtracts it from the sums. Returns false if nothing is left. A NaN or
 * an infinity is in the first term that is not high. term: aligned for its dtype. */
bool accumulator_take(struct accumulator *acc, bool is_high, void *term);

/* Removes all contributions. */
void accumulator_clear(struct accumulator *acc);

/* -- Results ----------------------------------------------------------------------------------- */

/* The number of blocks of a node. */
static inline uint64_t fold_blocks(uint64_t elements)
{
    return elements / FOLD_BLOCK + (elements % FOLD_BLOCK != 0);
}

/* Writes the result of the contributions 0 … n - 1 to the blocks [block, block + n_blocks) of
 * out. It allocates nothing. Returns false when an integer sum is out of the dtype's range.
 *
 * acc:      contains the first contributions; NULL: none
 * terms:    the others, from accumulator_floor() (or 0) to n - 1
 * n:        without contributions the result is +0. A mean is divided by their weight. Neither n
 *           nor the weight may exceed UINT32_MAX
 * elements: of the whole node
 * out:      the whole node's result, in its dtype; may be one of the terms' tensors of that dtype
 *
 * Sums of a dtype with scales are rounded to f32 and then encoded as docs/reference/protocol.md
 * says. If two blocks share a scale, the call for the first one writes the scale and the codes of
 * both. */
MUST_USE bool fold_read(const struct fold_rule *rule, const struct accumulator *acc,
                        const struct terms *terms, uint64_t n, uint64_t elements, void *out,
                        uint64_t block, uint64_t n_blocks);

/* Like fold_read(), but also returns false when a result is a NaN or an infinity. In the usual
 * cases, that needs no second pass over the results. */
MUST_USE bool fold_read_finite(const struct fold_rule *rule, const struct accumulator *acc,
                               const struct terms *terms, uint64_t n, uint64_t elements, void *out,
                               uint64_t block, uint64_t n_blocks);

/* The quantization error of the sums of a node: an f32 for each element. It is added to the
 * next sums, so that small values are not lost forever. */
struct feedback {
    const float *before; /* the residuals of the round before; NULL: none */
    float *after;        /* gets the residuals of this round */
};

/* Does rounding to the dtype take away much of an f32? */
bool fold_has_residuals(enum dtype dtype);

/* Like fold_read(), for an exact sum of a dtype with residuals. The sum is rounded to f32, added to
 * feedback->before, and then rounded to the dtype. Without contributions, feedback->after becomes
 * feedback->before. */
void fold_read_with_feedback(const struct fold_rule *rule, const struct feedback *feedback,
                             const struct accumulator *acc, const struct terms *terms, uint64_t n,
                             uint64_t elements, void *out, uint64_t block, uint64_t n_blocks);

enum {
    FOLD_ALL_FINITE = -1
};

/* The index of the first NaN or infinity among n elements, or FOLD_ALL_FINITE. Scales are checked
 * as an array of f32. */
int64_t fold_find_non_finite(enum dtype dtype, const void *data, uint64_t n);

/* Is all finite that a call of fold_read() for these blocks wrote to out? */
bool fold_result_finite(enum dtype dtype, const void *out, uint64_t elements, uint64_t block,
                        uint64_t n_blocks);

/* About the sum of the squares of a tensor's elements in these blocks. The function reads all
 * elements of a small tensor, and every 64th run of 64 elements of a large one. Integers: 0. */
double fold_squares(enum dtype dtype, const void *data, uint64_t elements, uint64_t block,
                    uint64_t n_blocks);
