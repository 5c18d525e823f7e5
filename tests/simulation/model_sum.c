/* The expected sums, from the accepted pushes, with arithmetic of arbitrary precision. */
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "model.h"
#include "oracle.h"

/* With a quorum, only pushes of final workers count. */
static bool is_member(const struct model_job *job, const struct model_round *round,
                      const struct counted *c)
{
    const struct part_spec *spec = &job->plan->spec;
    return spec->rules.quorum == spec->rules.world_size ||
           (round->finals >> c->message->offer.worker & 1) != 0;
}

bool model_complete(const struct model_job *job, const struct model_round *round, size_t node)
{
    const struct node_spec *n = &job->plan->nodes[node];
    return !n->requires_grad || (n->expected > 0 && round->accepted[node] == n->expected);
}

struct addend {
    const struct message *message;
    size_t i;
};

/* Lists the contributions to the node, at most `max`. */
static size_t list_contributions(const struct model_job *job, const struct model_round *round,
                                 size_t node, struct addend *addends, size_t room)
{
    size_t n = 0;
    for (const struct counted *c = round->pushes; c != NULL; c = c->next)
        for (size_t i = 0; i < c->message->offer.n_contributions; i++)
            if (c->message->contributions[i].node == node && is_member(job, round, c)) {
                must(n < room);
                addends[n++] = (struct addend){c->message, i};
            }
    return n;
}

/* Rounds to F16 or BF16, whose exponents begin at 1 - bias. */
static uint64_t half_bits(enum dtype dtype, double x)
{
    const struct format f = format_of(dtype);
    const int lowest = 2 - (1 << (f.exponent_bits - 1));
    if (isnan(x))
        return format_nan(f);
    const uint64_t sign = x < 0 ? 0x8000 : 0;
    if (x == 0 || isinf(x))
        return x == 0 ? 0 : format_infinity(f) | sign;
    const int exponent = ilogb(x) > lowest ? ilogb(x) : lowest;
    const uint64_t fraction = (uint64_t)rint(ldexp(fabs(x), f.fraction_bits - exponent));
    const uint64_t bits = ((uint64_t)(exponent - lowest) << f.fraction_bits) + fraction;
    return bits == 0 ? 0 : sign | (bits < format_infinity(f) ? bits : format_infinity(f));
}

static double half_value(enum dtype dtype, uint64_t bits)
{
    const struct format f = format_of(dtype);
    const int lowest = 2 - (1 << (f.exponent_bits - 1));
    const int exponent = (int)((bits & 0x7fff) >> f.fraction_bits);
    const int fraction = (int)(bits & ((1U << f.fraction_bits) - 1));
    if ((bits & format_infinity(f)) == format_infinity(f))
        return NAN;
    double value = exponent == 0 ? ldexp(fraction, lowest - f.fraction_bits)
                                 : ldexp(fraction + (1 << f.fraction_bits),
                                         exponent - 1 + lowest - f.fraction_bits);
    return bits >> 15 != 0 ? -value : value;
}

/* Adds the residuals of the round before to sums of f32. Encodes the result, and notes its
 * residuals. */
static void carry_on(enum dtype dtype, uint64_t elements, struct model_sum *sum,
                     const float *before)
{
    float *sums = calloc(elements + 1, sizeof *sums);
    must(sums != NULL);
    memcpy(sums, sum->bytes, elements * sizeof *sums);
    for (uint64_t e = 0; before != NULL && e < elements; e++)
        sums[e] += before[e];
    memcpy(sum->bytes, sums, elements * sizeof *sums);
    if (dtype_has_scales(dtype))
        oracle_encode(dtype, sum->bytes, elements);
    for (uint64_t e = 0; e < elements; e++) {
        double value;
        if (dtype_has_scales(dtype)) {
            value = oracle_decode(dtype, sum->bytes, elements, e);
        } else {
            uint64_t bits = half_bits(dtype, sums[e]);
            bits_store(dtype, sum->bytes, e, bits);
            value = half_value(dtype, bits);
        }
        float residual = (float)(sums[e] - value);
        sum->residuals[e] = isfinite(residual) ? residual : 0;
    }
    free(sums);
}

static void add_up(const struct model_job *job, size_t node, struct model_sum *sum,
                   const struct addend *addends, const float *before, const unsigned char *weights)
{
    enum dtype dtype = sums_dtype((enum dtype)job->plan->nodes[node].dtype);
    if (sum->residuals != NULL)
        dtype = DTYPE_F32;
    uint64_t elements = job->plan->elements[node];
    uint64_t divisor = job->plan->spec.rules.reduction == REDUCTION_MEAN ? sum->weight : 1;
    struct oracle oracle;
    oracle_init(&oracle, dtype);
    for (uint64_t e = 0; e < elements; e++) {
        bool in_range;
        oracle_reset(&oracle);
        oracle.weight = (uint32_t)divisor;
        if (weights != NULL)
            oracle_add_element(&oracle, dtype, weights, elements, e);
        for (uint32_t k = 0; k < sum->contributions; k++) {
            const struct message *m = addends[k].message;
            oracle.weight = m->offer.weight;
            oracle_add_element(&oracle, (enum dtype)m->contributions[addends[k].i].dtype,
                               m->body + m->offsets[addends[k].i], elements, e);
        }
        bits_store(dtype, sum->bytes, e, oracle_round(&oracle, divisor, &in_range));
        sum->in_range &= in_range;
    }
    oracle_clear(&oracle);
    if (sum->residuals != NULL)
        carry_on((enum dtype)job->plan->nodes[node].dtype, elements, sum, before);
    else if (dtype_has_scales((enum dtype)job->plan->nodes[node].dtype))
        oracle_encode((enum dtype)job->plan->nodes[node].dtype, sum->bytes, elements);
}

/* Of a block dtype, only the scales can be infinite or NaN. */
static bool is_finite(enum dtype dtype, const unsigned char *bytes, uint64_t elements)
{
    if (dtype == DTYPE_I32 || dtype == DTYPE_I64)
        return true;
    if (dtype_has_scales(dtype)) {
        elements = dtype_scales_bytes(dtype, elements) / sizeof(float);
        dtype = DTYPE_F32;
    }
    const uint64_t infinity = format_infinity(format_of(dtype));
    for (uint64_t e = 0; e < elements; e++)
        if ((bits_load(dtype, bytes, e) & infinity) == infinity)
            return false;
    return true;
}

/* Turns a sum whose contributions are counted into the next version. An overflow is never undone. */
static void add_to_weights(struct model_job *job, struct model_round *round, size_t node,
                           const struct addend *addends)
{
    struct model_sum *sum = &round->sums[node];
    const enum dtype dtype = (enum dtype)job->plan->nodes[node].dtype;
    const uint64_t bytes = plan_sum_bytes(job->plan, node);
    const struct model_sum *old = round->number > 0 ? model_sum(job, round - 1, node) : NULL;
    if (old == NULL && node < job->initial->offer.n_contributions)
        memcpy(sum->bytes, job->initial->body + job->initial->offsets[node], bytes);
    if (old != NULL && sum->contributions == 0)
        memcpy(sum->bytes, old->bytes, bytes);
    if (old != NULL && sum->contributions > 0)
        add_up(job, node, sum, addends, NULL, old->bytes);
    const uint64_t infinity = format_infinity(format_of(dtype));
    for (uint64_t e = 0; e < job->plan->elements[node] && sum->contributions > 0; e++) {
        const uint64_t bits = bits_load(dtype, sum->bytes, e);
        if ((bits & infinity) == infinity) {
            bits_store(dtype, sum->bytes, e, bits - 1); /* the largest finite number */
            sum->in_range = false;
        }
    }
    sum->in_range &= old == NULL || old->in_range;
    sum->weight = sum->contributions = 1;
}

const struct model_sum *model_sum(struct model_job *job, struct model_round *round, size_t node)
{
    struct addend addends[PLAN_WORKERS * 64];
    struct model_sum *sum = &round->sums[node];
    if (sum->known)
        return sum;
    const struct node_spec *n = &job->plan->nodes[node];
    *sum = (struct model_sum){
        .known = true, .in_range = true, .bytes = calloc(job->plan->elements[node] + 1, 8)};
    must(sum->bytes != NULL);
    if (n->requires_grad)
        sum->contributions = (uint32_t)list_contributions(job, round, node, addends,
                                                          sizeof addends / sizeof *addends);
    for (uint32_t k = 0; k < sum->contributions; k++)
        sum->weight += addends[k].message->offer.weight;
    if (job->plan->spec.rules.holds_weights) {
        add_to_weights(job, round, node, addends);
        return sum;
    }
    const float *before = NULL;
    if (plan_has_residuals(job->plan, node)) {
        sum->residuals = calloc(job->plan->elements[node] + 1, sizeof *sum->residuals);
        must(sum->residuals != NULL);
        if (round->number > 0)
            before = model_sum(job, &job->rounds[round->number - 1], node)->residuals;
    }
    if (sum->contributions > 0)
        add_up(job, node, sum, addends, before, NULL);
    else if (before != NULL)
        memcpy(sum->residuals, before, job->plan->elements[node] * sizeof *before);
    if (job->plan->spec.rules.non_finite == NON_FINITE_REJECT)
        sum->in_range &= is_finite((enum dtype)n->dtype, sum->bytes, job->plan->elements[node]);
    return sum;
}

static void free_round(struct model_round *round)
{
    for (size_t i = 0; i < PLAN_NODES; i++) {
        free(round->sums[i].bytes);
        free(round->sums[i].residuals);
    }
    while (round->pushes != NULL) {
        struct counted *c = round->pushes;
        round->pushes = c->next;
        free(c);
    }
}

void model_free(struct model *model)
{
    while (model->jobs != NULL) {
        struct model_job *job = model->jobs;
        model->jobs = job->next;
        for (uint64_t i = 0; i < job->n_rounds; i++)
            free_round(&job->rounds[i]);
        free(job);
    }
}
