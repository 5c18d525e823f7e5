/* IN_ORDER: contributions are added one after the other, each sum rounded to the node's dtype.
 *
 * This is TorchLean's foldlM over the dtype itself. The result depends on the order, which is
 * that of eligibility. accumulator.state holds the elements in the node's dtype. */

#include <string.h>

#include "fold/integers.h"
#include "fold/kernels.h"
#include "fold/policy.h"
#include "fold/wide.h"

static unsigned in_order_state_bytes(enum dtype node)
{
    return (unsigned)dtype_size(node);
}

/* The steps return false when an integer leaves its range. */
static bool step_i32(unsigned char *state, const unsigned char *data, unsigned n)
{
    bool overflow = false;
    for (unsigned i = 0; i < n; i++) {
        int32_t a;
        overflow |= __builtin_add_overflow(integer_at(DTYPE_I32, state, i),
                                           integer_at(DTYPE_I32, data, i), &a);
        memcpy(state + sizeof a * i, &a, sizeof a);
    }
    return !overflow;
}

static bool step_i64(unsigned char *state, enum dtype from, const unsigned char *data, unsigned n)
{
    bool overflow = false;
    for (unsigned i = 0; i < n; i++) {
        int64_t a;
        overflow |=
            __builtin_add_overflow(integer_at(DTYPE_I64, state, i), integer_at(from, data, i), &a);
        memcpy(state + sizeof a * i, &a, sizeof a);
    }
    return !overflow;
}

static void step_float(enum dtype node, unsigned char *state, const struct group *g, unsigned n)
{
    const struct float_kernels *kernels = kernels_chosen()->of;
    double wide[FOLD_BLOCK];
    unsigned char widened[FOLD_BLOCK * ELEMENT_MAX];
    const unsigned char *data = g->data[0];
    if (g->dtype != node) {
        for (unsigned at = 0; at < n; at += CHUNK)
            group_widen(g, 0, at, wide + at);
        kernels[node].finish(wide, NULL, widened, n, 1);
        data = widened;
    }
    kernels[node].step(state, data, n);
}

/* Adds one contribution to the state of a span. */
static bool step_term(enum dtype node, unsigned char *state, const struct terms *terms,
                      uint64_t number, struct block_span span)
{
    struct group g;
    if (node == DTYPE_I32)
        return step_i32(state, term_at(terms, number, span.first), span.n);
    if (node == DTYPE_I64)
        return step_i64(state, terms->tensors[number - terms->first].dtype,
                        term_at(terms, number, span.first), span.n);
    group_take(&g, terms, number, number + 1, span);
    step_float(node, state, &g, span_padded(span));
    return true;
}

static unsigned char *in_order_state(const struct accumulator *acc, uint64_t element)
{
    return (unsigned char *)acc->state + element * dtype_size(acc->rule.dtype);
}

static bool add_in_order(struct accumulator *acc, uint64_t block, const struct terms *terms,
                         uint64_t end)
{
    struct block *b = &acc->blocks[block];
    struct block_span spans[2];
    unsigned count = block_spans(acc->elements, block, spans);
    for (; b->held < end; b->held++)
        for (unsigned i = 0; i < count; i++)
            if (!step_term(acc->rule.dtype, in_order_state(acc, spans[i].first), terms, b->held,
                           spans[i]))
                b->out_of_range = true;
    return true;
}

static void divide_floats(const struct readout *r, const unsigned char *state, unsigned n,
                          void *out)
{
    const struct float_kernels *kernels = &kernels_chosen()->of[r->rule->dtype];
    double wide[FOLD_BLOCK];
    uint64_t divisor = r->divisor;
    kernels->widen(state, wide, n);
    if (divisor > DIVISOR_MAX) {
        for (unsigned i = 0; i < n; i++)
            wide[i] = wide_odd_quotient(r->rule->dtype, wide[i], divisor);
        divisor = 1;
    }
    kernels->finish(wide, NULL, out, n, divisor);
}

static void divide_integers(const struct readout *r, const unsigned char *state, unsigned n,
                            unsigned char *out)
{
    size_t size = dtype_size(r->rule->dtype);
    if (r->divisor == 1) {
        memcpy(out, state, n * size);
        return;
    }
    for (unsigned i = 0; i < n; i++) {
        int64_t x = integer_at(r->rule->dtype, state, i);
        x = integer_mean(x >> 63, (uint64_t)x, r->divisor);
        memcpy(out + size * i, &x, size); /* the low bytes, as the machine is little-endian */
    }
}

static bool read_in_order(const struct readout *r, uint64_t block, struct block_span span,
                          void *out)
{
    enum dtype dtype = r->rule->dtype;
    unsigned n = span_padded(span);
    unsigned char state[FOLD_BLOCK * ELEMENT_MAX] = {0};
    bool in_range = true;
    if (r->acc != NULL) {
        memcpy(state, in_order_state(r->acc, span.first), n * dtype_size(dtype));
        in_range = !r->acc->blocks[block].out_of_range;
    }
    for (uint64_t number = readout_held(r, block); number < r->n; number++)
        in_range &= step_term(dtype, state, r->terms, number, span);
    if (dtype_is_float(dtype))
        divide_floats(r, state, n, out);
    else
        divide_integers(r, state, n, out);
    return in_range;
}

const struct policy policy_in_order = {
    .state_bytes = in_order_state_bytes, .add = add_in_order, .read = read_in_order};
