#include "fold/pair_sum.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "fold/kernels.h"
#include "fold/packed.h"

enum {
    /* An element then has at most 2^11 spills, so each term takes at least 13 of their 230 bits. */
    CONTRIBUTIONS_MAX = 1024,
    ELEMENTS_PER_SPILL = 2, /* with more spills, an accumulator needs less memory */
    WIDEST_VECTOR = 16
};

bool pair_sum_is_full(const struct pair_sum *sum)
{
    return sum->contributions == CONTRIBUTIONS_MAX ||
           sum->n_spills > sum->elements / ELEMENTS_PER_SPILL;
}

/* Knuth's TwoSum. After an overflow, the error is not finite. */
static float two_sum(float a, float b, float *error)
{
    const float sum = a + b, b_part = sum - a;
    *error = (a - (sum - b_part)) + (b - b_part);
    return sum;
}

static bool spill(struct pair_sum *sum, size_t index, float value)
{
    if (value == 0)
        return true;
    if (sum->n_spills == sum->capacity) {
        const size_t capacity = 2 * sum->capacity + 16;
        struct spill *spills = realloc(sum->spills, capacity * sizeof *spills);
        if (spills == NULL)
            return false;
        sum->spills = spills;
        sum->capacity = capacity;
    }
    sum->spills[sum->n_spills++] = (struct spill){index, value};
    return true;
}

static bool reject(const struct pair_sum *sum, const struct tensor *tensor, size_t i,
                   void **rejected)
{
    const size_t size = dtype_bytes(tensor->dtype);
    if (*rejected == NULL && (*rejected = calloc(sum->elements, size)) == NULL)
        return false;
    memcpy((char *)*rejected + i * size, (const char *)tensor->data + i * size, size);
    return true;
}

/* Makes the same additions as the kernel in pair_sum.inc, and keeps what they lose. */
static bool add_element(struct pair_sum *sum, const struct tensor *tensor, size_t i,
                        void **rejected)
{
    if (sum->contributions == 0)
        sum->high[i] = sum->low[i] = 0;
    const double product = dtype_value(tensor->dtype, tensor->data, i) *
                           (double)(tensor->weight > 0 ? tensor->weight : 1);
    const float rounded = (float)product;
    float carry, lost[2];
    const float high = two_sum(sum->high[i], rounded, &carry);
    float low = two_sum(sum->low[i], carry, &lost[0]);
    low = two_sum(low, (float)(product - (double)rounded), &lost[1]);
    if (!isfinite(low))
        return reject(sum, tensor, i, rejected);
    sum->high[i] = high;
    sum->low[i] = low;
    return spill(sum, i, lost[0]) && spill(sum, i, lost[1]);
}

bool pair_sum_add(struct pair_sum *sum, const struct tensor *tensor, void **rejected)
{
    *rejected = NULL;
    for (size_t i = 0; i < sum->elements;) {
        i = kernels_chosen()->add_to_pair_sum(sum, tensor, i);
        for (const size_t end = i + WIDEST_VECTOR; i < end && i < sum->elements; i++)
            if (!add_element(sum, tensor, i, rejected))
                return false;
    }
    sum->contributions++;
    return true;
}

bool pair_sum_pack(struct pair_sum *sum, uint32_t *scratch, uint32_t *words)
{
    const size_t whole = sum->elements - sum->elements % WIDEST_VECTOR;
    const struct low_counts counts = kernels_chosen()->normalize_pairs(sum, whole, scratch);
    bool has_low = counts.values > 0;
    for (size_t i = whole; i < sum->elements; i++)
        has_low |= sum->low[i] != 0;
    if (!has_low)
        return false;
    if (whole == sum->elements)
        *words = packed_encode_listed(sum->low, whole, scratch, counts.patches, counts.values);
    else /* the kernel has not seen the last elements */
        *words = packed_encode(sum->low, sum->elements, scratch);
    return true;
}

void pair_sum_take_spills(struct pair_sum *sum, float *term)
{
    size_t n_left = 0;
    memset(term, 0, sum->elements * sizeof *term);
    for (size_t i = 0; i < sum->n_spills; i++) {
        struct spill rest = sum->spills[i];
        term[rest.index] = two_sum(term[rest.index], rest.value, &rest.value);
        if (rest.value != 0)
            sum->spills[n_left++] = rest;
    }
    sum->n_spills = n_left;
}

void pair_sum_clear(struct pair_sum *sum)
{
    free(sum->spills);
    *sum = (struct pair_sum){0};
}
