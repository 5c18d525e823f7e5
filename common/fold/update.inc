/* The formulas of fold/update.h. kernels.inc includes this file for each dtype of weights, and
 * defines REAL, REAL_BITS, REAL_MAX, CONSTANTS (the array of struct formula), ROOT() and NAMED().
 *
 * Each loop is elementwise, so the width of the vectors changes no bit. */

typedef REAL NAMED(unaligned) __attribute__((aligned(1), may_alias));

INLINE int NAMED(is_finite)(REAL x)
{
    return (x <= REAL_MAX) & (x >= -REAL_MAX);
}

/* With `?:`, compilers make a masked store, which is slow on some CPUs. */
INLINE REAL NAMED(choose)(int takes_first, REAL first, REAL second)
{
    union {
        REAL real;
        REAL_BITS bits;
    } a = {first}, b = {second};
    const REAL_BITS mask = -(REAL_BITS)takes_first;
    a.bits = (a.bits & mask) | (b.bits & ~mask);
    return a.real;
}

/* The gradient with the weight decay of all but AdamW. A zero becomes +0, as in an exact sum. */
INLINE REAL NAMED(decayed)(REAL gradient, REAL decay, REAL weight)
{
    return gradient + (REAL)0 + decay * weight;
}

INLINE bool NAMED(sgd)(const REAL *c, const NAMED(unaligned) * gradient, const struct updated *to,
                       bool has_momentum, bool nesterov)
{
    REAL *restrict weights = to->weights, *restrict buffers = to->states[0];
    const REAL rate = c[UPDATE_RATE], decay = c[UPDATE_DECAY], momentum = c[UPDATE_MOMENTUM];
    const size_t n = to->n;
    int all_finite = 1;
#pragma omp simd reduction(& : all_finite)
    for (size_t i = 0; i < n; i++) {
        const REAL old = weights[i], old_buffer = has_momentum ? buffers[i] : 0;
        const REAL g = NAMED(decayed)(gradient[i], decay, old);
        const REAL buffer = has_momentum ? momentum * old_buffer + g : g;
        const REAL weight = old - rate * (nesterov ? g + momentum * buffer : buffer);
        const int is_finite = NAMED(is_finite)(weight); /* then so is the buffer */
        weights[i] = NAMED(choose)(is_finite, weight, old);
        if (has_momentum)
            buffers[i] = NAMED(choose)(is_finite, buffer, old_buffer);
        all_finite &= is_finite;
    }
    return all_finite;
}

INLINE bool NAMED(adagrad)(const REAL *c, const NAMED(unaligned) * gradient,
                           const struct updated *to, bool rowwise)
{
    REAL *restrict weights = to->weights, *restrict sums = to->states[0];
    const REAL rate = c[UPDATE_RATE], decay = c[UPDATE_DECAY], eps = c[UPDATE_EPS];
    const REAL first_sum = c[UPDATE_FIRST_SUM], row_sum = rowwise ? sums[0] : 0;
    const size_t n = to->n;
    int all_finite = 1;
#pragma omp simd reduction(& : all_finite)
    for (size_t i = 0; i < n; i++) {
        const REAL old = weights[i], old_sum = rowwise ? row_sum : sums[i];
        const REAL g = NAMED(decayed)(gradient[i], decay, old);
        const REAL sum = rowwise ? row_sum : old_sum + g * g;
        const REAL weight = old - rate * (g / (ROOT(sum + first_sum) + eps));
        const int is_finite = NAMED(is_finite)(weight) & NAMED(is_finite)(sum);
        weights[i] = NAMED(choose)(is_finite, weight, old);
        if (!rowwise)
            sums[i] = NAMED(choose)(is_finite, sum, old_sum);
        all_finite &= is_finite;
    }
    return all_finite;
}

/* Adds the mean square of a row's gradient to its one sum. Column i goes to lane i % 8. */
INLINE bool NAMED(add_mean_square)(const REAL *c, const NAMED(unaligned) * gradient,
                                   const struct updated *to)
{
    const REAL *weights = to->weights;
    REAL lanes[8] = {}, *sum = to->states[0];
    for (size_t at = 0; at < to->n; at += 8) {
        const size_t n = to->n - at < 8 ? to->n - at : 8;
#pragma omp simd simdlen(8)
        for (size_t i = 0; i < n; i++) {
            const REAL g = NAMED(decayed)(gradient[at + i], c[UPDATE_DECAY], weights[at + i]);
            lanes[i] += g * g;
        }
    }
    REAL squares = 0;
    for (size_t i = 0; i < 8; i++)
        squares += lanes[i];
    const REAL next = *sum + squares / (REAL)to->n;
    if (NAMED(is_finite)(next))
        *sum = next;
    return NAMED(is_finite)(next);
}

INLINE bool NAMED(adam)(const REAL *c, const NAMED(unaligned) * gradient, const struct updated *to)
{
    REAL *restrict weights = to->weights;
    REAL *restrict firsts = to->states[0], *restrict seconds = to->states[1];
    const REAL rate = c[UPDATE_RATE], decay = c[UPDATE_DECAY], kept = c[UPDATE_KEPT];
    const REAL first_share = c[UPDATE_FIRST_SHARE], second_share = c[UPDATE_SECOND_SHARE];
    const REAL beta2 = c[UPDATE_BETA2], root = c[UPDATE_ROOT], eps = c[UPDATE_EPS];
    const size_t n = to->n;
    int all_finite = 1;
#pragma omp simd reduction(& : all_finite)
    for (size_t i = 0; i < n; i++) {
        const REAL old = weights[i], old_first = firsts[i], old_second = seconds[i];
        const REAL g = NAMED(decayed)(gradient[i], decay, old);
        const REAL first = old_first + first_share * (g - old_first);
        const REAL second = beta2 * old_second + second_share * g * g;
        const REAL weight = kept * old - rate * (first / (ROOT(second) / root + eps));
        const int is_finite = NAMED(is_finite)(weight) & NAMED(is_finite)(second);
        weights[i] = NAMED(choose)(is_finite, weight, old);
        firsts[i] = NAMED(choose)(is_finite, first, old_first);
        seconds[i] = NAMED(choose)(is_finite, second, old_second);
        all_finite &= is_finite;
    }
    return all_finite;
}

/* The literal arguments give each case a loop without branches. */
static bool NAMED(update)(const struct formula *formula, const void *gradient,
                          const struct updated *to)
{
    const struct optimizer *optimizer = formula->optimizer;
    const REAL *c = formula->CONSTANTS;
    if (optimizer->kind == OPTIMIZER_ADAGRAD && optimizer->rowwise)
        return NAMED(add_mean_square)(c, gradient, to) && NAMED(adagrad)(c, gradient, to, true);
    if (optimizer->kind == OPTIMIZER_ADAGRAD)
        return NAMED(adagrad)(c, gradient, to, false);
    if (optimizer->kind != OPTIMIZER_SGD)
        return NAMED(adam)(c, gradient, to);
    if (optimizer->nesterov)
        return NAMED(sgd)(c, gradient, to, true, true);
    if (to->states[0] != nullptr)
        return NAMED(sgd)(c, gradient, to, true, false);
    return NAMED(sgd)(c, gradient, to, false, false);
}

static void NAMED(fill)(const struct uniform *uniform, uint64_t key, void *row, size_t n)
{
    NAMED(unaligned) *values = row;
    const double low = uniform->low, step = (uniform->high - uniform->low) * 0x1p-24;
#pragma omp simd
    for (size_t i = 0; i < n; i++) {
        const uint32_t column = mix_word((uint32_t)key + (uint32_t)i * 0x9e3779b9u);
        const uint32_t bits = mix_word(column ^ (uint32_t)(key >> 32));
        values[i] = (REAL)(low + step * (int32_t)(bits >> 8));
    }
}

#undef REAL
#undef REAL_BITS
#undef REAL_MAX
#undef CONSTANTS
#undef ROOT
#undef NAMED
