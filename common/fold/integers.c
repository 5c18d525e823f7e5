/* The contracts are in tests/verification/proof/contracts/integers.acsl. Comments that begin with
 * an @ sign are for the prover. */

#include "fold/integers.h"

#include <string.h>

#include "fold/policy.h"

/* -- Sums of 64 and 128 bits ------------------------------------------------------------------- */

static int32_t load_i32(const unsigned char *data)
{
    int32_t x;
    memcpy(&x, data, sizeof x);
    return x;
}

static int64_t load_i64(const unsigned char *data)
{
    int64_t x;
    memcpy(&x, data, sizeof x);
    return x;
}

static inline int64_t element(enum dtype dtype, const unsigned char *data, unsigned i)
{
    if (dtype == DTYPE_I32)
        return load_i32(data + 4 * (size_t)i);
    return load_i64(data + 8 * (size_t)i);
}

static void sums_add_i32(int64_t *sums, const unsigned char *data, unsigned n)
{
    /*@ loop invariant 0 <= i <= n;
      @ loop invariant \forall integer j; i <= j < n ==> sums[j] == \at(sums[j], Pre);
      @ loop invariant \forall integer j; 0 <= j < i ==>
      @     sums[j] == \at(sums[j], Pre) + element_at(DTYPE_I32, data, j);
      @ loop invariant \forall integer j; 0 <= j < i ==>
      @     -0x80000000 <= sums[j] - \at(sums[j], Pre) <= 0x7fffffff;
      @ loop assigns i, sums[0 .. n - 1];
      @ loop variant n - i; */
    for (unsigned i = 0; i < n; i++)
        sums[i] += element(DTYPE_I32, data, i);
}

/* The word above x when it is sign-extended. Trusted: that >> keeps the sign. */
static inline int64_t sign_word(int64_t x)
{
    return x >> 63;
}

/* (high, low) += x, sign-extended. */
static inline void add128(uint64_t *low, int64_t *high, int64_t x)
{
    uint64_t sum = *low + (uint64_t)x;
    *high += sign_word(x) + (sum < (uint64_t)x);
    *low = sum;
}

static void sums_add(enum dtype dtype, uint64_t *low, int64_t *high, const unsigned char *data,
                     unsigned n)
{
    /*@ loop invariant 0 <= i <= n;
      @ loop invariant \forall integer j; i <= j < n ==>
      @     low[j] == \at(low[j], Pre) && high[j] == \at(high[j], Pre);
      @ loop invariant \forall integer j; 0 <= j < i ==> sum128(high[j], low[j]) ==
      @     \at(sum128(high[j], low[j]), Pre) + element_at(dtype, data, j);
      @ loop invariant \forall integer j; 0 <= j < i ==> -0x8000000000000000 <=
      @     sum128(high[j], low[j]) - \at(sum128(high[j], low[j]), Pre) <= 0x7fffffffffffffff;
      @ loop assigns i, low[0 .. n - 1], high[0 .. n - 1];
      @ loop variant n - i; */
    for (unsigned i = 0; i < n; i++)
        add128(&low[i], &high[i], element(dtype, data, i));
}

void sums_add_terms_i32(int64_t *sums, const struct terms *terms, uint64_t from, uint64_t end,
                        uint64_t first, unsigned n)
{
    /*@ loop invariant from <= k <= end;
      @ loop invariant \forall integer i; 0 <= i < n ==>
      @     sums[i] == \at(sums[i], Pre) + total{Pre}(terms, from, k, first, i);
      @ loop invariant bounded64(sums, n, k);
      @ loop assigns k, sums[0 .. n - 1];
      @ loop variant end - k; */
    for (uint64_t k = from; k < end; k++)
        sums_add_i32(sums, term_at(terms, k, first), n);
}

void sums_add_terms(uint64_t *low, int64_t *high, const struct terms *terms, uint64_t from,
                    uint64_t end, uint64_t first, unsigned n)
{
    /*@ loop invariant from <= k <= end;
      @ loop invariant \forall integer i; 0 <= i < n ==> sum128(high[i], low[i]) ==
      @     \at(sum128(high[i], low[i]), Pre) + total{Pre}(terms, from, k, first, i);
      @ loop invariant bounded128(low, high, n, k);
      @ loop invariant terms->first == \at(terms->first, Pre);
      @ loop assigns k, low[0 .. n - 1], high[0 .. n - 1];
      @ loop variant end - k; */
    for (uint64_t k = from; k < end; k++)
        sums_add(terms->tensors[k - terms->first].dtype, low, high, term_at(terms, k, first), n);
}

/* -- Means ------------------------------------------------------------------------------------- */

static uint64_t sum_divide(uint64_t high, uint64_t low, uint64_t n, uint64_t *rest)
{
    if (high == 0) {
        *rest = low % n;
        return low / n;
    }
    uint64_t upper = high * 0x100000000 + low / 0x100000000;
    //@ assert sum128(high, low) == upper * 0x100000000 + low % 0x100000000;
    uint64_t first = upper / n;
    //@ assert upper == first * n + upper % n && upper % n < n;
    //@ assert first <= 0xffffffff;
    uint64_t lower = upper % n * 0x100000000 + low % 0x100000000;
    uint64_t second = lower / n;
    //@ assert lower == second * n + lower % n && lower % n < n;
    //@ assert second <= 0xffffffff;
    *rest = lower % n;
    //@ assert sum128(high, low) == (first * 0x100000000 + second) * n + *rest;
    return first * 0x100000000 + second;
}

int64_t integer_mean(int64_t high, uint64_t low, uint64_t n)
{
    bool negative = high < 0;
    uint64_t upper = negative ? (uint64_t)(-1 - high) + (low == 0) : (uint64_t)high;
    uint64_t lower = negative && low != 0 ? UINT64_MAX - low + 1 : low;
    //@ assert sum128(upper, lower) == \abs(sum128(high, low));
    uint64_t rest;
    uint64_t quotient = sum_divide(upper, lower, n, &rest);
    //@ assert negative ==> sum128(high, low) == -(quotient * n) - rest;
    //@ assert !negative ==> sum128(high, low) == quotient * n + rest;
    uint64_t missing = n - rest;
    quotient += rest > missing || (rest == missing && quotient % 2 != 0);
    //@ assert nearest_even(\abs(sum128(high, low)), n, quotient);
    //@ assert quotient <= (negative ? 0x8000000000000000 : 0x7fffffffffffffff);
    return negative && quotient > 0 ? -1 - (int64_t)(quotient - 1) : (int64_t)quotient;
}

/* -- Integers of many words -------------------------------------------------------------------- */

/* x / 2^32 and what is left, which is not negative. */
static int64_t upper_half(int64_t x)
{
    return x >= 0 ? x / 0x100000000 : -1 - (-1 - x) / 0x100000000;
}

/* word += the planes for its lower and upper half, and what is carried into it; returns what is
 * carried out. */
static int64_t add_to_word(uint64_t *word, int64_t low, int64_t high, int64_t carry)
{
    int64_t lower = low + carry;
    int64_t upper = high + upper_half(lower);
    uint64_t digit = (uint64_t)(lower - 0x100000000 * upper_half(lower)) +
                     0x100000000 * (uint64_t)(upper - 0x100000000 * upper_half(upper));
    uint64_t sum = *word + digit;
    *word = sum;
    return upper_half(upper) + (sum < digit);
}

void words_add_planes(uint64_t *words, const int64_t *planes)
{
    int64_t carry = add_to_word(&words[0], planes[0], planes[1], 0);
    carry = add_to_word(&words[1], planes[2], planes[3], carry);
    carry = add_to_word(&words[2], planes[4], planes[5], carry);
    carry = add_to_word(&words[3], planes[6], planes[7], carry);
    /*@ assert words[0] + 0x10000000000000000 * (words[1] + 0x10000000000000000 * (words[2] +
      @     0x10000000000000000 * (words[3] + 0x10000000000000000 * carry))) ==
      @     \at(value5(words), Pre) + planes_value(planes) -
      @     modulus5 / 0x10000000000000000 * words[4]; */
    words[4] += (uint64_t)carry;
    /*@ assert words[4] == \at(words[4], Pre) + carry ||
      @     words[4] == \at(words[4], Pre) + carry + 0x10000000000000000 ||
      @     words[4] == \at(words[4], Pre) + carry - 0x10000000000000000; */
}

uint64_t words_divide(uint64_t *words, unsigned n_words, uint64_t n)
{
    uint64_t rest = 0;
    /*@ loop invariant 0 <= i <= n_words && 0 <= rest < n;
      @ loop assigns i, rest, words[0 .. n_words - 1];
      @ loop variant i; */
    for (unsigned i = n_words; i > 0; i--) {
        uint64_t above = rest;
        uint64_t word = words[i - 1];
        uint64_t quotient = sum_divide(above, word, n, &rest);
        //@ assert quotient * n + rest == sum128(above, word);
        words[i - 1] = quotient;
    }
    return rest;
}
