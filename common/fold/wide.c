/* Contributions smaller than f64 are summed in planes first: ten 64-bit integers an element, each
 * for 32 binades. A vector kernel does that in a time that does not depend on the values. Then the
 * planes are added to the element's integer. Contributions of f64 go to the integer directly. */

#include "fold/wide.h"

#include <math.h>
#include <string.h>

#include "fold/integers.h"
#include "fold/kernels.h"

enum {
    FRACTION_BITS = 52,
    FIRST_UNIT = -1074,
    FRACTION_WORDS = 2,
    PLANES_UNIT = -149,
    F64_LOW_WORDS = 15, /* words of f64 below the planes */
    /* Words that are divided; their quotient by a 32-bit number has more than 64 bits. */
    DIVIDED_WORDS = 3
};

__extension__ typedef unsigned __int128 u128;

struct wide_format wide_format(enum dtype node)
{
    struct wide_format f64 = {.words = WIDE_WORDS_MAX, .unit = PLANES_UNIT - 64 * F64_LOW_WORDS};
    struct wide_format others = {.words = PLANE_WORDS, .unit = PLANES_UNIT};
    return node == DTYPE_F64 ? f64 : others;
}

/* Adds (high, low) · 2^(64 · at). */
static void add_two_words(uint64_t *words, unsigned n_words, unsigned at, uint64_t low,
                          uint64_t high)
{
    uint64_t carry = __builtin_add_overflow(words[at], low, &words[at]);
    for (unsigned i = at + 1; i < n_words && (high | carry) != 0; i++) {
        u128 sum = (u128)words[i] + high + carry;
        words[i] = (uint64_t)sum;
        carry = (uint64_t)(sum >> 64);
        high = 0;
    }
}

/* Subtracts (high, low) · 2^(64 · at). */
static void subtract_two_words(uint64_t *words, unsigned n_words, unsigned at, uint64_t low,
                               uint64_t high)
{
    uint64_t borrow = __builtin_sub_overflow(words[at], low, &words[at]);
    for (unsigned i = at + 1; i < n_words && (high | borrow) != 0; i++) {
        u128 difference = (u128)words[i] - high - borrow;
        words[i] = (uint64_t)difference;
        borrow = (uint64_t)(difference >> 64) & 1;
        high = 0;
    }
}

void wide_add(uint64_t *words, struct wide_format format, double x)
{
    uint64_t bits;
    memcpy(&bits, &x, sizeof bits);
    int exponent = (int)(bits >> FRACTION_BITS & 0x7ff);
    must_debug(exponent != 0x7ff);
    uint64_t m = bits & (((uint64_t)1 << FRACTION_BITS) - 1);
    if (exponent > 0)
        m |= (uint64_t)1 << FRACTION_BITS;
    else
        exponent = 1;
    if (m == 0)
        return;
    int position = exponent - 1 + FIRST_UNIT - format.unit;
    if (position < 0) {
        must_debug(position > -64 && (m & (((uint64_t)1 << -position) - 1)) == 0);
        m >>= -position;
        position = 0;
    }
    u128 shifted = (u128)m << (position % 64);
    unsigned at = (unsigned)position / 64;
    if (bits >> 63 != 0)
        subtract_two_words(words, format.words, at, (uint64_t)shifted, (uint64_t)(shifted >> 64));
    else
        add_two_words(words, format.words, at, (uint64_t)shifted, (uint64_t)(shifted >> 64));
}

/* Adds x × factor, exactly, for a factor from 1 to 2^24, or a power of two up to 2^32. */
static void wide_add_product(uint64_t *words, struct wide_format format, double x, double factor)
{
    if (factor == 1) {
        wide_add(words, format, x);
        return;
    }
    if (fabs(x) >= 0x1p900) { /* the product could overflow */
        x *= 0x1p-64;
        format.unit -= 64;
    }
    uint64_t bits;
    double upper;
    memcpy(&bits, &x, sizeof bits);
    bits &= ~(((uint64_t)1 << 27) - 1);
    memcpy(&upper, &bits, sizeof upper);
    wide_add(words, format, upper * factor);
    wide_add(words, format, (x - upper) * factor);
}

static void add_f64_group(uint64_t *words, double *special, struct wide_format format,
                          const struct group *g, unsigned n)
{
    double x[CHUNK];
    for (unsigned k = 0; k < g->count; k++) {
        const double factor = group_widen(g, k, 0, x);
        for (unsigned i = 0; i < n; i++) {
            if (isfinite(x[i]))
                wide_add_product(words + (size_t)i * format.words, format, x[i], factor);
            else
                special[i] += x[i];
        }
    }
}

_Static_assert(PLANES == PLANE_DIGITS + 2, "the last two planes of an element make one word");

/* Adds the planes of n elements to their integers. */
static void carry_planes(uint64_t *words, struct wide_format format, int64_t planes[][CHUNK],
                         unsigned n)
{
    const unsigned at = (unsigned)(PLANES_UNIT - format.unit) / 64;
    const unsigned top = at + PLANE_WORDS - 1;
    for (unsigned i = 0; i < n; i++, words += format.words) {
        int64_t digits[PLANES];
        for (unsigned p = 0; p < PLANES; p++)
            digits[p] = planes[p][i];
        const uint64_t before = words[top];
        words[top] = (uint64_t)digits[PLANE_DIGITS] + ((uint64_t)digits[PLANE_DIGITS + 1] << 32);
        words_add_planes(words + at, digits);
        /* Now words[top] is the small number, with a sign, that the words from `top` on lack. */
        const uint64_t sign = -(words[top] >> 63);
        const uint64_t carry = __builtin_add_overflow(words[top], before, &words[top]);
        if (top + 1 < format.words && sign + carry != 0)
            (carry != 0 ? add_two_words : subtract_two_words)(words, format.words, top + 1, 1, 0);
    }
}

void wide_add_terms(uint64_t *words, double *special, struct wide_format format,
                    const struct terms *terms, uint64_t from, uint64_t end, struct block_span span)
{
    while (from < end) {
        const uint64_t stop = end - from < PLANE_ADDS_MAX ? end : from + PLANE_ADDS_MAX;
        int64_t planes[PLANES][CHUNK] = {{0}};
        bool used = false;
        while (from < stop) {
            struct group g;
            from = group_take(&g, terms, from, stop, span);
            used |= g.dtype != DTYPE_F64;
            if (g.dtype == DTYPE_F64)
                add_f64_group(words, special, format, &g, span.n);
            else
                kernels_chosen()->of[g.dtype].add_planes(planes, special, &g);
        }
        if (used)
            carry_planes(words, format, planes, span.n);
    }
}

/* Stores |words| in magnitude. Returns true when the integer was negative. */
static bool take_magnitude(const uint64_t *words, unsigned n_words, uint64_t *magnitude)
{
    bool negative = words[n_words - 1] >> 63 != 0;
    uint64_t flip = negative ? UINT64_MAX : 0;
    uint64_t carry = negative;
    for (unsigned i = 0; i < n_words; i++)
        carry = __builtin_add_overflow(words[i] ^ flip, carry, &magnitude[i]);
    return negative;
}

enum last_bit_rule {
    ROUND_NEAREST, /* ties to even; overflow gives infinity */
    ROUND_ODD,     /* towards zero; then the last bit is set if anything was cut off */
};

/* Rounds q · 2^unit to a double. The top bit of q is set. `inexact` says that nonzero bits below q
 * were cut off; the last bit of q, which is far below the double's last bit, stands for them. */
static double round_top(uint64_t q, bool inexact, int unit, enum last_bit_rule rounding)
{
    const uint64_t half = (uint64_t)1 << 63;
    q |= inexact;
    int cut = 64 - (FRACTION_BITS + 1);
    if (unit + cut < FIRST_UNIT)
        cut = FIRST_UNIT - unit;
    if (cut > 64)
        return 0.0;
    uint64_t keep = cut == 64 ? 0 : q >> cut;
    uint64_t rest = cut == 64 ? q : q << (64 - cut);
    if (rounding == ROUND_ODD)
        keep |= rest != 0;
    else
        keep += rest > half || (rest == half && (keep & 1) != 0);
    /* `keep` contains the implicit bit, which adds 1 to the exponent, or 2 after a carry. */
    uint64_t bits = (uint64_t)(unit + cut - FIRST_UNIT) << FRACTION_BITS;
    bits += keep;
    const uint64_t infinity = (uint64_t)0x7ff << FRACTION_BITS;
    if (unit + cut - FIRST_UNIT >= 0x7ff || bits > infinity)
        bits = infinity;
    double x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

/* The integer divided by n, 1 <= n <= UINT32_MAX, rounded once. Zero is +0. */
static double wide_quotient(const uint64_t *words, struct wide_format format, uint64_t n,
                            enum last_bit_rule rounding)
{
    uint64_t m[FRACTION_WORDS + WIDE_WORDS_MAX]; /* the words of the fraction first */
    memset(m, 0, FRACTION_WORDS * sizeof *m);
    bool negative = take_magnitude(words, format.words, m + FRACTION_WORDS);
    unsigned top = FRACTION_WORDS + format.words - 1;
    while (top > 0 && m[top] == 0)
        top--;
    if (top == 0)
        return 0.0;
    bool inexact = n > 1 && words_divide(m + top + 1 - DIVIDED_WORDS, DIVIDED_WORDS, n) != 0;
    top -= m[top] == 0;
    int shift = __builtin_clzll(m[top]);
    uint64_t q = m[top] << shift;
    q |= shift == 0 ? 0 : m[top - 1] >> (64 - shift);
    inexact |= m[top - 1] << shift != 0;
    for (unsigned i = 0; i + 1 < top; i++)
        inexact |= m[i] != 0;
    int unit = format.unit + 64 * ((int)top - FRACTION_WORDS) - shift;
    double x = round_top(q, inexact, unit, rounding);
    return negative && x != 0 ? -x : x;
}

double wide_value(const uint64_t *words, struct wide_format format)
{
    return wide_quotient(words, format, 1, ROUND_NEAREST);
}

double wide_mean(double hi, double lo, uint64_t n)
{
    struct wide_format format = wide_format(DTYPE_F64);
    uint64_t words[WIDE_WORDS_MAX] = {0};
    wide_add(words, format, hi);
    wide_add(words, format, lo);
    return wide_quotient(words, format, n, ROUND_NEAREST);
}

double wide_odd_quotient(enum dtype dtype, double x, uint64_t n)
{
    struct wide_format format = wide_format(dtype);
    uint64_t words[WIDE_WORDS_MAX] = {0};
    if (!isfinite(x))
        return x;
    wide_add(words, format, x);
    return wide_quotient(words, format, n, ROUND_ODD);
}

/* -- The sums of one chunk --------------------------------------------------------------------- */

void wide_chunk_init(struct wide_chunk *chunk, enum dtype node)
{
    chunk->node = node;
    chunk->format = wide_format(node);
    memset(chunk->special, 0, sizeof chunk->special);
    memset(chunk->words, 0, CHUNK * chunk->format.words * sizeof *chunk->words);
}

void wide_chunk_add(struct wide_chunk *chunk, unsigned i, double x)
{
    if (isfinite(x))
        wide_add(chunk->words + (size_t)i * chunk->format.words, chunk->format, x);
    else
        chunk->special[i] += x;
}

void wide_chunk_round(const struct wide_chunk *chunk, unsigned n, uint64_t divisor,
                      double out[CHUNK])
{
    enum last_bit_rule rounding = chunk->node == DTYPE_F64 ? ROUND_NEAREST : ROUND_ODD;
    for (unsigned i = 0; i < CHUNK; i++) {
        out[i] = i < n ? chunk->special[i] : 0;
        if (i < n && isfinite(out[i]))
            out[i] = wide_quotient(chunk->words + (size_t)i * chunk->format.words, chunk->format,
                                   divisor, rounding);
    }
}

void wide_sum_few(const struct terms *terms, uint64_t n, struct block_span span, double out[CHUNK])
{
    int64_t planes[PLANES][CHUNK] = {{0}};
    double special[CHUNK] = {0};
    struct group g;
    for (uint64_t number = 0; number < n;) {
        number = group_take(&g, terms, number, n, span);
        kernels_chosen()->of[g.dtype].add_planes(planes, special, &g);
    }
    kernels_chosen()->round_planes(planes, special, out);
}
