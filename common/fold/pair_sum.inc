/* The kernel of fold/pair_sum.h. Only kernels.inc includes this file. */

enum {
    FLOATS = 2 * LANES,
    PREFETCHED_FLOATS = 512
};

/* Vectors of FLOATS elements. */
typedef float floats __attribute__((vector_size(8 * LANES)));
typedef uint32_t words __attribute__((vector_size(8 * LANES)));
typedef uint16_t half_words __attribute__((vector_size(4 * LANES)));

INLINE floats load_floats(enum dtype dtype, const void *data, size_t i)
{
    floats f;
    half_words h;
    if (dtype == DTYPE_F32) {
        memcpy(&f, (const char *)data + 4 * i, sizeof f);
        return f;
    }
    memcpy(&h, (const char *)data + 2 * i, sizeof h);
    return (floats)(__builtin_convertvector(h, words) << 16);
}

INLINE floats two_sum_floats(floats a, floats b, floats *error)
{
    const floats sum = a + b, b_part = sum - a;
    *error = (a - (sum - b_part)) + (b - b_part);
    return sum;
}

/* x * weight - product, exactly. The weight is an integer, so the result cannot underflow. */
INLINE floats product_error(floats x, float weight, floats product)
{
#if LANES == 8
    return (floats)_mm512_fmsub_ps((__m512)x, _mm512_set1_ps(weight), (__m512)product);
#elif LANES == 4
    return (floats)_mm256_fmsub_ps((__m256)x, _mm256_set1_ps(weight), (__m256)product);
#else
    for (int k = 0; k < FLOATS; k++)
        x[k] = (float)((double)x[k] * (double)weight - (double)product[k]);
    return x;
#endif
}

/* Returns a + b. Sets bits of *inexact if that is rounded or NaN. */
INLINE floats checked_sum(floats a, floats b, words *inexact)
{
    const floats sum = a + b;
    *inexact |= (words)(sum - a != b) | (words)(sum - b != a);
    return sum;
}

INLINE size_t add_floats(struct kind kind, struct pair_sum *sum, const struct tensor *tensor,
                         size_t i)
{
    const struct pair_sum to = *sum;
    const char *data = tensor->data;
    const float weight = (float)tensor->weight;
    for (; i + FLOATS <= to.elements; i += FLOATS) {
        const floats x = load_floats(kind.dtype, data, i), product = kind.scaled ? x * weight : x;
        floats high = {0}, low = {0}, carry;
        words inexact = {0};
        __builtin_prefetch(data + (i + PREFETCHED_FLOATS) * dtype_bytes(kind.dtype));
        __builtin_prefetch(to.high + i + PREFETCHED_FLOATS);
        __builtin_prefetch(to.low + i + PREFETCHED_FLOATS);
        if (to.contributions > 0) {
            high = load_floats(DTYPE_F32, to.high, i);
            low = load_floats(DTYPE_F32, to.low, i);
        }
        high = two_sum_floats(high, product, &carry);
        low = checked_sum(low, carry, &inexact);
        if (kind.scaled)
            low = checked_sum(low, product_error(x, weight, product), &inexact);
        if (any_bit((vu)inexact))
            break;
        memcpy(to.high + i, &high, sizeof high);
        memcpy(to.low + i, &low, sizeof low);
    }
    return i;
}

/* One bit for each element that is not zero. */
INLINE unsigned nonzero_lanes(words w)
{
#if LANES == 8
    return _mm512_test_epi32_mask((__m512i)w, (__m512i)w);
#elif LANES == 4
    return (unsigned)_mm256_movemask_ps((__m256)(w != 0));
#else
    unsigned lanes = 0;
    for (unsigned k = 0; k < FLOATS; k++)
        lanes |= (unsigned)(w[k] != 0) << k;
    return lanes;
#endif
}

/* Writes first + k for each bit k of `lanes`, and returns their number. `to` has room for FLOATS. */
INLINE size_t list_lanes(unsigned lanes, uint32_t first, uint32_t *to)
{
#if LANES == 8
    const words indices = (words){0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15} + first;
    _mm512_storeu_si512(to, _mm512_maskz_compress_epi32((__mmask16)lanes, (__m512i)indices));
    return (size_t)__builtin_popcount(lanes);
#else
    size_t n = 0;
    for (; lanes != 0; lanes &= lanes - 1)
        to[n++] = first + (uint32_t)__builtin_ctz(lanes);
    return n;
#endif
}

static struct low_counts normalize_pairs(const struct pair_sum *pairs, size_t n, uint32_t *scratch)
{
    float *high = pairs->high, *low = pairs->low;
    uint32_t *indices = scratch + pairs->elements;
    struct low_counts counts = {0};
    for (size_t i = 0; i < n; i += FLOATS) {
        const floats a = load_floats(DTYPE_F32, high, i), b = load_floats(DTYPE_F32, low, i);
        floats error;
        const floats sum = two_sum_floats(a, b, &error);
        const words is_finite = (words)(error * 0.0F == 0.0F);
        const words new_high = ((words)sum & is_finite) | ((words)a & ~is_finite);
        const words new_low = ((words)error & is_finite) | ((words)b & ~is_finite);
        memcpy(high + i, &new_high, sizeof new_high);
        memcpy(low + i, &new_low, sizeof new_low);
        const half_words upper_halves = __builtin_convertvector(new_low >> 16, half_words);
        memcpy(scratch + i / 2, &upper_halves, sizeof upper_halves);
        counts.values += (size_t)__builtin_popcount(nonzero_lanes(new_low << 1));
        counts.patches +=
            list_lanes(nonzero_lanes(new_low << 16), (uint32_t)i, indices + counts.patches);
    }
    return counts;
}

static size_t add_to_pair_sum(struct pair_sum *sum, const struct tensor *tensor, size_t from)
{
    if (tensor->dtype == DTYPE_F32)
        return tensor->weight > 1 ? add_floats((struct kind){DTYPE_F32, true}, sum, tensor, from)
                                  : add_floats((struct kind){DTYPE_F32, false}, sum, tensor, from);
    return tensor->weight > 1 ? add_floats((struct kind){DTYPE_BF16, true}, sum, tensor, from)
                              : add_floats((struct kind){DTYPE_BF16, false}, sum, tensor, from);
}
