/* The functions of fold.h: they choose the policy of a node and go through its blocks. */

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "base/checked.h"
#include "fold/direct.h"
#include "fold/fused.h"
#include "fold/kernels.h"
#include "fold/packed.h"
#include "fold/policy.h"

/* The rule of a node's sums. With scales, they are sums of f32, which are encoded afterwards. */
static struct fold_rule rule_of_sums(const struct fold_rule *rule)
{
    struct fold_rule sums = *rule;
    if (dtype_has_scales(rule->dtype))
        sums.dtype = DTYPE_F32;
    return sums;
}

static const struct policy *policy_of(const struct fold_rule *rule)
{
    if (rule->accumulation == ACCUMULATION_IN_ORDER)
        return &policy_in_order;
    return dtype_is_float(rule->dtype) ? &policy_exact_floats : &policy_exact_integers;
}

/* -- Blocks, spans and groups ------------------------------------------------------------------ */

unsigned block_elements(uint64_t elements, uint64_t block)
{
    uint64_t left = elements - block * FOLD_BLOCK;
    return left < FOLD_BLOCK ? (unsigned)left : FOLD_BLOCK;
}

unsigned block_spans(uint64_t elements, uint64_t block, struct block_span spans[static 2])
{
    unsigned n = block_elements(elements, block);
    unsigned whole = n / CHUNK * CHUNK;
    unsigned count = 0;
    if (whole > 0)
        spans[count++] =
            (struct block_span){.first = block * FOLD_BLOCK, .n = whole, .elements = elements};
    if (n > whole)
        spans[count++] = (struct block_span){
            .first = block * FOLD_BLOCK + whole, .n = n - whole, .elements = elements};
    return count;
}

float tensor_scale(enum dtype dtype, const void *data, uint64_t element)
{
    const unsigned char *scales = data;
    float scale = 1;
    if (dtype_has_scales(dtype))
        memcpy(&scale, scales + element / dtype_scale_elements(dtype) * sizeof scale, sizeof scale);
    return scale;
}

const unsigned char *pad_elements(enum dtype dtype, const unsigned char *data, size_t n,
                                  unsigned char *padded, size_t n_padded)
{
    memset(padded, 0, dtype_elements_bytes(dtype, n_padded));
    memcpy(padded, data, dtype_elements_bytes(dtype, n));
    if (dtype == DTYPE_I4_BLOCK && n % 2 != 0)
        padded[n / 2] &= 0xf;
    return padded;
}

uint64_t group_take(struct group *group, const struct terms *terms, uint64_t number, uint64_t end,
                    struct block_span span)
{
    enum {
        WEIGHT_FITS = 1 << 22, /* code × scale × weight has 7 + 24 + 22 bits */
        LOW_WEIGHT = 1 << 12
    };
    const struct tensor *tensor = &terms->tensors[number - terms->first];
    group->dtype = tensor->dtype;
    group->scaled = dtype_has_scales(group->dtype);
    group->rows = (unsigned)scale_row(group->dtype, span.n - 1) + 1;
    const uint64_t offset = dtype_scales_bytes(group->dtype, span.elements) +
                            dtype_elements_bytes(group->dtype, span.first);
    unsigned count = 0;
    for (; number < end && tensor->dtype == group->dtype; number++, tensor++) {
        uint64_t weight = term_weight(terms, number);
        uint64_t low = 0;
        if (dtype_has_scales(group->dtype) && weight > WEIGHT_FITS)
            low = weight % LOW_WEIGHT;
        if (count + (low != 0) >= GROUP_MAX)
            break;
        const unsigned char *data = (const unsigned char *)group->unpacked[count];
        if (tensor->packed_words > 0)
            packed_decode(tensor, span.elements, span.first, span.n, group->unpacked[count]);
        else
            data = (const unsigned char *)tensor->data + offset;
        if (span.n < CHUNK)
            data = pad_elements(group->dtype, data, span.n, group->padded[count], CHUNK);
        for (unsigned row = 0; row < group->rows; row++) {
            const uint64_t element = span.first + row * dtype_scale_elements(group->dtype);
            const double scale = tensor_scale(group->dtype, tensor->data, element);
            group->scales[row][count] = scale * (double)(weight - low);
            if (low != 0)
                group->scales[row][count + 1] = scale * (double)low;
        }
        group->scaled |= weight != 1;
        group->data[count++] = data;
        if (low != 0)
            group->data[count++] = data;
    }
    group->count = count;
    return number;
}

double group_widen(const struct group *group, unsigned k, unsigned from, double out[CHUNK])
{
    const unsigned char *data = group->data[k] + dtype_elements_bytes(group->dtype, from);
    const double factor = group->scales[scale_row(group->dtype, from)][k];
    kernels_chosen()->of[group->dtype].widen(data, out, CHUNK);
    if (group->dtype == DTYPE_F64)
        return factor;
    for (unsigned i = 0; group->scaled && i < CHUNK; i++)
        out[i] *= factor;
    return 1;
}

/* -- The budget of all accumulators ------------------------------------------------------------ */

void *budget_take(struct budget *budget, uint64_t bytes)
{
    if (!budget_charge(budget, bytes))
        return NULL;
    void *memory = calloc(1, bytes);
    if (memory == NULL)
        budget_discharge(budget, bytes);
    return memory;
}

void budget_give(struct budget *budget, void *memory, uint64_t bytes)
{
    if (memory == NULL)
        return;
    free(memory);
    budget_discharge(budget, bytes);
}

/* -- Accumulators ------------------------------------------------------------------------------ */

struct accumulator *accumulator_new(const struct fold_rule *rule, uint64_t elements,
                                    struct budget *budget)
{
    const struct fold_rule sums = rule_of_sums(rule);
    must(elements > 0);
    uint64_t padded;
    uint64_t state_bytes;
    if (!checked_add(elements, CHUNK - 1, &padded) ||
        !checked_mul(padded / CHUNK * CHUNK, policy_of(&sums)->state_bytes(sums.dtype),
                     &state_bytes))
        return NULL;
    uint64_t bytes = sizeof(struct accumulator) + fold_blocks(elements) * sizeof(struct block);
    struct accumulator *acc = budget_take(budget, bytes);
    if (acc == NULL)
        return NULL;
    void *state = budget_take(budget, state_bytes);
    if (state == NULL) {
        budget_give(budget, acc, bytes);
        return NULL;
    }
    acc->rule = sums;
    acc->elements = elements;
    acc->padded = padded / CHUNK * CHUNK;
    acc->budget = budget;
    acc->state = state;
    acc->state_bytes = state_bytes;
    acc->bytes = bytes;
    return acc;
}

void accumulator_free(struct accumulator *acc)
{
    if (acc == NULL)
        return;
    for (uint64_t b = 0; b < fold_blocks(acc->elements); b++)
        budget_give(acc->budget, acc->blocks[b].extra, acc->blocks[b].extra_bytes);
    budget_give(acc->budget, acc->state, acc->state_bytes);
    budget_give(acc->budget, acc, acc->bytes);
}

bool accumulator_add(struct accumulator *acc, const struct terms *terms, uint64_t block,
                     uint64_t n_blocks)
{
    const struct policy *policy = policy_of(&acc->rule);
    uint64_t end = terms->first + terms->count;
    bool all = true;
    for (uint64_t b = block; b < block + n_blocks; b++) {
        if (acc->blocks[b].held >= end)
            continue;
        must(acc->blocks[b].held >= terms->first); /* else contributions would be missing */
        if (!policy->add(acc, b, terms, end))
            all = false;
    }
    return all;
}

uint64_t accumulator_floor(const struct accumulator *acc)
{
    uint64_t floor = acc->blocks[0].held;
    for (uint64_t b = 1; b < fold_blocks(acc->elements); b++)
        if (acc->blocks[b].held < floor)
            floor = acc->blocks[b].held;
    return floor;
}

/* -- Partial sums ------------------------------------------------------------------------------ */

bool accumulator_is_large(const struct accumulator *acc)
{
    for (uint64_t b = 0; b < fold_blocks(acc->elements); b++)
        if (policy_of(&acc->rule)->is_large(acc, b))
            return true;
    return false;
}

bool accumulator_take(struct accumulator *acc, bool is_high, void *term)
{
    bool has_rest = false;
    for (uint64_t b = 0; b < fold_blocks(acc->elements); b++)
        has_rest |= policy_of(&acc->rule)->take(acc, b, is_high, term);
    return has_rest;
}

void accumulator_clear(struct accumulator *acc)
{
    for (uint64_t b = 0; b < fold_blocks(acc->elements); b++) {
        budget_give(acc->budget, acc->blocks[b].extra, acc->blocks[b].extra_bytes);
        acc->blocks[b] = (struct block){.held = 0};
    }
    memset(acc->state, 0, acc->state_bytes);
}

/* -- Read-out ---------------------------------------------------------------------------------- */

enum fold_outcome {
    FOLD_FINITE,      /* all results are known to be finite and in range */
    FOLD_UNCHECKED,   /* a result may be a NaN or an infinity */
    FOLD_OUT_OF_RANGE /* a sum of integers does not fit its dtype */
};

/* Writes the sums of a span to out. A span shorter than a chunk goes through a buffer, since
 * policies write whole chunks. */
static bool read_span(const struct readout *r, struct block_span span, unsigned char *out)
{
    unsigned char padded[CHUNK_BYTES_MAX];
    const bool whole = span.n >= CHUNK;
    const bool in_range =
        policy_of(r->rule)->read(r, span.first / FOLD_BLOCK, span, whole ? out : padded);
    if (!whole)
        memcpy(out, padded, span.n * dtype_size(r->rule->dtype));
    return in_range;
}

/* Writes the sums of a block to out. */
static bool read_block(const struct readout *r, uint64_t block, uint64_t elements,
                       unsigned char *out)
{
    size_t size = dtype_size(r->rule->dtype);
    if (r->n == 0) {
        memset(out, 0, block_elements(elements, block) * size);
        return true;
    }
    struct block_span spans[2];
    unsigned count = block_spans(elements, block, spans);
    bool in_range = true;
    for (unsigned i = 0; i < count; i++)
        in_range &= read_span(r, spans[i], out + spans[i].first % FOLD_BLOCK * size);
    return in_range;
}

/* Writes the sums of the elements [at, end) of a node. The policy computes the chunks that the
 * direct sum declines, and a last chunk that is incomplete. */
static enum fold_outcome read_directly(const struct readout *r, const struct direct_sum *sum,
                                       uint64_t at, uint64_t end, uint64_t elements,
                                       unsigned char *out)
{
    const uint64_t chunks_end = end / CHUNK * CHUNK;
    bool in_range = true, is_finite = true;
    while (at < end) {
        const uint64_t declined = direct_read(sum, at, chunks_end, out);
        if (declined == end)
            break;
        /* After two declined chunks in a row, the rest of the block is likely to be similar. */
        uint64_t next = declined > at ? declined + CHUNK : (at / FOLD_BLOCK + 1) * FOLD_BLOCK;
        if (next > chunks_end)
            next = declined < chunks_end ? chunks_end : end;
        const struct block_span span = {declined, (unsigned)(next - declined), elements};
        unsigned char *results = out + declined * dtype_size(sum->dtype);
        in_range &= read_span(r, span, results);
        is_finite &= fold_find_non_finite(sum->dtype, results, span.n) == FOLD_ALL_FINITE;
        at = next;
    }
    return !in_range ? FOLD_OUT_OF_RANGE : is_finite ? FOLD_FINITE : FOLD_UNCHECKED;
}

/* -- Encoders: sums of f32 become codes and their scale, or another narrow dtype --------------- */

/* The number of blocks that are encoded together. */
static unsigned encoded_blocks(enum dtype dtype)
{
    return dtype_has_scales(dtype) ? (unsigned)fold_blocks(dtype_scale_elements(dtype)) : 1;
}

/* Returns the scale of the codes, or 1. */
static float encode(enum dtype dtype, const float *sums, unsigned char *codes, unsigned n)
{
    if (dtype_has_scales(dtype))
        return kernels_chosen()->of[dtype].encode(sums, codes, n);
    double wide[FOLD_BLOCK] = {0};
    unsigned char padded[FOLD_BLOCK * ELEMENT_MAX];
    for (unsigned i = 0; i < n; i++)
        wide[i] = sums[i];
    kernels_chosen()->of[dtype].finish(wide, NULL, padded, (n + CHUNK - 1) / CHUNK * CHUNK, 1);
    memcpy(codes, padded, n * dtype_size(dtype));
    return 1;
}

static void decode(enum dtype dtype, const unsigned char *codes, float scale, double *values,
                   unsigned n)
{
    unsigned char padded[SCALE_ELEMENTS_MAX * 2];
    const unsigned whole = (n + CHUNK - 1) / CHUNK * CHUNK;
    if (n < whole)
        codes = pad_elements(dtype, codes, n, padded, whole);
    kernels_chosen()->of[dtype].widen(codes, values, whole);
    for (unsigned i = 0; i < n; i++)
        values[i] *= scale;
}

/* Notes what encoding has taken away from the sums. What is not finite is dropped. */
static void keep_residuals(const float *sums, const double *values, float *residual, unsigned n)
{
    for (unsigned i = 0; i < n; i++) {
        float x = (float)(sums[i] - values[i]);
        residual[i] = isfinite(x) ? x : 0;
    }
}

/* The usual case of read_encoded(): few tensors of the node's dtype, and no accumulator. Returns
 * false, and has written nothing, in other cases. */
static bool read_fused(const struct readout *r, const struct fused_batch *batch,
                       const float *before, float *after, unsigned char *out)
{
    if (!kernels_chosen()->uses_fused || r->acc != NULL || r->n == 0 || r->n > FUSED_TERMS_MAX ||
        r->divisor > DIVISOR_MAX || r->rule->accumulation != ACCUMULATION_EXACT)
        return false;
    struct fused_arrays in = {.n_arrays = (size_t)r->n, .divisor = (uint32_t)r->divisor};
    for (size_t k = 0; k < in.n_arrays; k++) {
        if (r->terms->tensors[k].dtype != batch->format)
            return false;
        in.arrays[k] = r->terms->tensors[k].data;
        in.weights[k] = (uint32_t)term_weight(r->terms, k);
    }
    return fused_requantize(batch, &in, before, after, out);
}

/* Writes all blocks that are encoded together with `block`, their first. feedback: NULL is
 * allowed. */
static void read_encoded(const struct readout *r, enum dtype dtype, const struct feedback *feedback,
                         uint64_t block, uint64_t elements, unsigned char *out)
{
    float sums[SCALE_ELEMENTS_MAX];
    double values[SCALE_ELEMENTS_MAX];
    const uint64_t first = block * FOLD_BLOCK;
    const uint64_t left = elements - first;
    const unsigned most = encoded_blocks(dtype) * FOLD_BLOCK;
    const unsigned n = left < most ? (unsigned)left : most;
    const float *before =
        feedback == NULL || feedback->before == NULL ? NULL : feedback->before + first;
    const struct fused_batch batch = fused_batch_at(dtype, elements, first, n);
    if (read_fused(r, &batch, before, feedback == NULL ? NULL : feedback->after + first, out))
        return;
    for (unsigned i = 0; i * FOLD_BLOCK < n; i++)
        must(read_block(r, block + i, elements, (unsigned char *)(sums + i * FOLD_BLOCK)));
    for (unsigned i = 0; before != NULL && r->n > 0 && i < n; i++)
        sums[i] += before[i];
    const unsigned each = dtype_scale_elements(dtype);
    unsigned char *all_codes = out + dtype_scales_bytes(dtype, elements);
    for (unsigned i = 0; i < n; i += each) {
        const unsigned count = n - i < each ? n - i : each;
        unsigned char *codes = all_codes + dtype_elements_bytes(dtype, first + i);
        const float scale = encode(dtype, sums + i, codes, count);
        if (dtype_has_scales(dtype))
            memcpy(out + dtype_scales_bytes(dtype, first + i), &scale, sizeof scale);
        if (feedback != NULL)
            decode(dtype, codes, scale, values + i, count);
    }
    if (before != NULL && r->n == 0)
        memcpy(feedback->after + first, before, n * sizeof *before);
    else if (feedback != NULL)
        keep_residuals(sums, values, feedback->after + first, n);
}

bool fold_has_residuals(enum dtype dtype)
{
    return dtype == DTYPE_F16 || dtype == DTYPE_BF16 || dtype_has_scales(dtype);
}

/* The mean of bf16 is rounded from f32, too, so that both dtypes follow one rule. */
static void read_rounded(const struct readout *r, enum dtype dtype, uint64_t block,
                         uint64_t elements, unsigned char *out)
{
    float sums[FOLD_BLOCK];
    const unsigned n = block_elements(elements, block);
    must(read_block(r, block, elements, (unsigned char *)sums));
    round_mean(r->rule->rounding, sums, n, dtype, out);
}

/* feedback: NULL is allowed. */
static enum fold_outcome read_blocks(const struct fold_rule *rule, const struct feedback *feedback,
                                     const struct accumulator *acc, const struct terms *terms,
                                     uint64_t n, uint64_t elements, unsigned char *out,
                                     uint64_t block, uint64_t n_blocks)
{
    const uint64_t weight = terms->weight == 0 ? n : terms->weight;
    must((n <= weight || terms->are_partial_sums) && weight <= UINT32_MAX);
    struct fold_rule sums = rule_of_sums(rule);
    if (feedback != NULL || rule->rounding != ROUNDING_OFF)
        sums.dtype = DTYPE_F32; /* accumulators of all dtypes below f64 are alike */
    struct readout r = {
        .rule = &sums,
        .acc = acc,
        .terms = terms,
        .n = n,
        .divisor = rule->reduction == REDUCTION_MEAN && n > 0 ? weight : 1,
    };
    struct direct_sum direct;
    if (rule->rounding == ROUNDING_OFF && sums.dtype == rule->dtype && direct_init(&direct, &r)) {
        const uint64_t end = (block + n_blocks) * FOLD_BLOCK;
        return read_directly(&r, &direct, block * FOLD_BLOCK, end < elements ? end : elements,
                             elements, out);
    }
    bool in_range = true;
    for (uint64_t b = block; b < block + n_blocks; b++) {
        if (rule->rounding != ROUNDING_OFF)
            read_rounded(&r, rule->dtype, b, elements,
                         out + b * FOLD_BLOCK * dtype_size(rule->dtype));
        else if (sums.dtype == rule->dtype)
            in_range &= read_block(&r, b, elements, out + b * FOLD_BLOCK * dtype_size(rule->dtype));
        else if (b % encoded_blocks(rule->dtype) == 0)
            read_encoded(&r, rule->dtype, feedback, b, elements, out);
    }
    return in_range ? FOLD_UNCHECKED : FOLD_OUT_OF_RANGE;
}

bool fold_read(const struct fold_rule *rule, const struct accumulator *acc,
               const struct terms *terms, uint64_t n, uint64_t elements, void *out, uint64_t block,
               uint64_t n_blocks)
{
    return read_blocks(rule, NULL, acc, terms, n, elements, out, block, n_blocks) !=
           FOLD_OUT_OF_RANGE;
}

bool fold_read_finite(const struct fold_rule *rule, const struct accumulator *acc,
                      const struct terms *terms, uint64_t n, uint64_t elements, void *out,
                      uint64_t block, uint64_t n_blocks)
{
    const enum fold_outcome outcome =
        read_blocks(rule, NULL, acc, terms, n, elements, out, block, n_blocks);
    if (outcome == FOLD_UNCHECKED)
        return fold_result_finite(rule->dtype, out, elements, block, n_blocks);
    return outcome == FOLD_FINITE;
}

void fold_read_with_feedback(const struct fold_rule *rule, const struct feedback *feedback,
                             const struct accumulator *acc, const struct terms *terms, uint64_t n,
                             uint64_t elements, void *out, uint64_t block, uint64_t n_blocks)
{
    must(fold_has_residuals(rule->dtype) && rule->accumulation == ACCUMULATION_EXACT);
    read_blocks(rule, feedback, acc, terms, n, elements, out, block, n_blocks);
}

/* -- Non-finite values ------------------------------------------------------------------------- */

int64_t fold_find_non_finite(enum dtype dtype, const void *data, uint64_t n)
{
    enum {
        SCAN = 2048 /* elements that the kernel checks at once */
    };
    if (!dtype_is_float(dtype))
        return FOLD_ALL_FINITE;
    bool (*non_finite)(const void *, size_t) = kernels_chosen()->of[dtype].non_finite;
    const unsigned char *bytes = data;
    size_t size = dtype_size(dtype);
    for (uint64_t first = 0; first < n; first += SCAN) {
        size_t count = n - first < SCAN ? (size_t)(n - first) : SCAN;
        if (!non_finite(bytes + first * size, count))
            continue;
        uint64_t i = first;
        while (!non_finite(bytes + i * size, 1))
            i++;
        return (int64_t)i;
    }
    return FOLD_ALL_FINITE;
}

bool fold_result_finite(enum dtype dtype, const void *out, uint64_t elements, uint64_t block,
                        uint64_t n_blocks)
{
    uint64_t first = block * FOLD_BLOCK;
    uint64_t end = first + n_blocks * FOLD_BLOCK;
    if (end > elements)
        end = elements;
    if (dtype_has_scales(dtype)) { /* fold_read() wrote the scales that begin in these blocks */
        first = dtype_scales_bytes(dtype, first) / sizeof(float);
        end = dtype_scales_bytes(dtype, end) / sizeof(float);
        dtype = DTYPE_F32;
    }
    const unsigned char *data = out;
    return fold_find_non_finite(dtype, data + first * dtype_size(dtype), end - first) ==
           FOLD_ALL_FINITE;
}
