#include "fold/direct.h"

#include "fold/fused.h"
#include "fold/kernels.h"

/* Is the result a mean in which all contributions have one weight, as when all machines have
 * equally many ranks? */
static bool has_weights_that_cancel(const struct readout *r)
{
    for (uint64_t k = 0; k < r->n; k++)
        if (term_weight(r->terms, k) * r->n != r->divisor)
            return false;
    return true;
}

bool direct_init(struct direct_sum *sum, const struct readout *r)
{
    /* A node without elements has no accumulator even after its first terms are gone. */
    const bool has_all_terms = r->acc == NULL && r->terms->first == 0;
    const bool has_few_terms = has_all_terms && r->n > 0 && r->n <= DIRECT_TERMS_MAX;
    if (kernels_chosen()->direct == NULL || r->rule->accumulation != ACCUMULATION_EXACT ||
        !has_few_terms || r->divisor > DIVISOR_MAX)
        return false;
    const bool weights_cancel = has_weights_that_cancel(r);
    uint64_t total_weight = 0;
    sum->dtype = r->rule->dtype;
    sum->count = (unsigned)r->n;
    sum->divisor = weights_cancel ? r->n : r->divisor;
    for (unsigned k = 0; k < sum->count; k++) {
        const struct tensor *tensor = &r->terms->tensors[k];
        if (tensor->dtype != sum->dtype || tensor->packed_words > 0)
            return false;
        sum->data[k] = tensor->data;
        sum->weights[k] = weights_cancel ? 1 : term_weight(r->terms, k);
        sum->factors[k] = (double)sum->weights[k];
        total_weight += sum->weights[k];
    }
    sum->is_weighted = total_weight > sum->count;
    sum->weight_bits = 64 - (unsigned)__builtin_clzll(total_weight);
    return sum->dtype != DTYPE_F64 || direct_is_pair(sum);
}

size_t direct_read(const struct direct_sum *sum, size_t from, size_t end, unsigned char *out)
{
    const struct fused_sum few = {.dtype = sum->dtype,
                                  .terms = sum->data,
                                  .n_terms = sum->count,
                                  .is_mean = sum->divisor > 1};
    const bool is_plain = !sum->is_weighted && (sum->divisor == 1 || sum->divisor == sum->count);
    if (is_plain && fused_sum_applies(&few)) {
        /* Sums in f32 are the fastest. A chunk that needs doubles is the exception. */
        while ((from = fused_sum(&few, from, end, out)) < end &&
               kernels_chosen()->direct(sum, from, from + CHUNK, out) > from)
            from += CHUNK;
        return from;
    }
    return kernels_chosen()->direct(sum, from, end, out);
}
