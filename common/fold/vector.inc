/* Operations on vectors of LANES doubles: loads that widen, sums with their error, rounding to
 * odd, and stores that narrow. All are elementwise IEEE operations, so LANES changes no bit. Only
 * kernels.inc includes this file.
 *
 * Traps: -ffast-math and each of its parts break the sums, and so do other rounding modes and
 * flushing subnormals to zero. f16 and bf16 must not be rounded to the nearest f32 first. */

#if LANES > 2
#include <immintrin.h>
#endif
#include <string.h>

#define INLINE static inline __attribute__((always_inline))

typedef double vd __attribute__((vector_size(8 * LANES)));
typedef uint64_t vu __attribute__((vector_size(8 * LANES)));
typedef int64_t vi __attribute__((vector_size(8 * LANES)));
typedef float vf __attribute__((vector_size(4 * LANES)));
typedef uint32_t vw __attribute__((vector_size(4 * LANES)));
typedef int32_t vwi __attribute__((vector_size(4 * LANES)));
typedef uint16_t vh __attribute__((vector_size(2 * LANES)));
typedef int16_t vhi __attribute__((vector_size(2 * LANES)));

/* Is any bit of any lane set? */
INLINE bool any_bit(vu v)
{
#if LANES == 8
    return _mm512_test_epi64_mask((__m512i)v, (__m512i)v) != 0;
#elif LANES == 4
    return !_mm256_testz_si256((__m256i)v, (__m256i)v);
#else
    return (v[0] | v[1]) != 0;
#endif
}

/* The compiler's own conversion is slower: it converts the halves one after the other. */
INLINE vd f32_to_f64(vf f)
{
#if LANES == 8
    return (vd)_mm512_cvtps_pd((__m256)f);
#elif LANES == 4
    return (vd)_mm256_cvtps_pd((__m128)f);
#else
    return __builtin_convertvector(f, vd);
#endif
}

INLINE vw u16_to_u32(vh h)
{
#if LANES == 8
    return (vw)_mm256_cvtepu16_epi32((__m128i)h);
#elif LANES == 4
    __m128i halves = _mm_setzero_si128();
    memcpy(&halves, &h, sizeof h);
    return (vw)_mm_cvtepu16_epi32(halves);
#else
    return __builtin_convertvector(h, vw);
#endif
}

INLINE vf f16_to_f32(vh h)
{
#if LANES == 8
    return (vf)_mm256_cvtph_ps((__m128i)h);
#elif LANES == 4
    __m128i halves = _mm_setzero_si128();
    memcpy(&halves, &h, sizeof h);
    return (vf)_mm_cvtph_ps(halves);
#else
    /* The product adjusts the exponent, and is exact for subnormals too. */
    vw u = u16_to_u32(h);
    vw magnitude = u & 0x7fff;
    vf f = (vf)(magnitude << 13) * 0x1p112F;
    vw infinite = (vw)(magnitude >= 0x7c00) & 0x7f800000;
    return (vf)((vw)f | infinite | (u & 0x8000) << 16);
#endif
}

/* Loads LANES elements from element i on, exactly. */
INLINE vf load_f32(enum dtype dtype, const unsigned char *data, size_t i)
{
    vf f;
    vh h;
    if (dtype == DTYPE_F32) {
        memcpy(&f, data + 4 * i, sizeof f);
        return f;
    }
    memcpy(&h, data + 2 * i, sizeof h);
    if (dtype == DTYPE_F16)
        return f16_to_f32(h);
    return (vf)(u16_to_u32(h) << 16);
}

/* Loads LANES codes of I8_BLOCK. */
INLINE vd load_codes(const unsigned char *codes)
{
#if LANES == 8
    __m128i c = _mm_loadl_epi64((const void *)codes);
    return (vd)_mm512_cvtepi32_pd(_mm256_cvtepi8_epi32(c));
#elif LANES == 4
    int32_t four;
    memcpy(&four, codes, sizeof four);
    return (vd)_mm256_cvtepi32_pd(_mm_cvtepi8_epi32(_mm_cvtsi32_si128(four)));
#else
    return (vd){(signed char)codes[0], (signed char)codes[1]};
#endif
}

/* Loads LANES codes of I4_BLOCK. Each lane moves its code to the top, and back with the sign. */
INLINE vd load_half_codes(const unsigned char *codes)
{
    uint32_t word = 0;
    memcpy(&word, codes, LANES / 2);
    vw all = (vw){0} + word;
#if LANES == 8
    vwi c = (vwi)(all << (vw){28, 24, 20, 16, 12, 8, 4, 0}) >> 28;
    return (vd)_mm512_cvtepi32_pd((__m256i)c);
#elif LANES == 4
    vwi c = (vwi)(all << (vw){28, 24, 20, 16}) >> 28;
    return (vd)_mm256_cvtepi32_pd((__m128i)c);
#else
    return __builtin_convertvector((vwi)(all << (vw){28, 24}) >> 28, vd);
#endif
}

INLINE vd load(enum dtype dtype, const unsigned char *data, size_t i)
{
    vd d;
    if (dtype == DTYPE_I8_BLOCK)
        return load_codes(data + i);
    if (dtype == DTYPE_I4_BLOCK)
        return load_half_codes(data + i / 2);
    if (dtype != DTYPE_F64)
        return f32_to_f64(load_f32(dtype, data, i));
    memcpy(&d, data + 8 * i, sizeof d);
    return d;
}

INLINE vd load_d(const double *data)
{
    vd d;
    memcpy(&d, data, sizeof d);
    return d;
}

/* Knuth's TwoSum: s + e is exactly a + b. e is NaN if and only if s is not finite. */
INLINE vd two_sum(vd a, vd b, vd *e)
{
    vd s = a + b;
    vd b_part = s - a;
    *e = (a - (s - b_part)) + (b - b_part);
    return s;
}

/* One bit or mask a lane: were all additions exact? */
#if LANES == 8
typedef __mmask8 vexact;
#define ALL_EXACT 0xff
#else
typedef vu vexact;
#define ALL_EXACT (~(vu){0})
#endif

/* a + b, and whether the sum is exact. It is if s - a == b and s - b == a: the smaller operand is
 * recovered without error (Dekker), so a rounding shows. NaN and infinity count as inexact. This
 * takes half the additions of TwoSum. */
INLINE vd add_checked(vd a, vd b, vexact *exact)
{
    vd s = a + b;
#if LANES == 8
    *exact = _mm512_mask_cmp_pd_mask(*exact, (__m512d)(s - a), (__m512d)b, _CMP_EQ_OQ);
    *exact = _mm512_mask_cmp_pd_mask(*exact, (__m512d)(s - b), (__m512d)a, _CMP_EQ_OQ);
#else
    *exact &= (vu)(s - a == b) & (vu)(s - b == a);
#endif
    return s;
}

INLINE bool all_exact(vexact exact)
{
#if LANES == 8
    return exact == ALL_EXACT;
#else
    return !any_bit(~exact);
#endif
}

INLINE vd select_d(vi mask, vd yes, vd no)
{
    return (vd)(((vi)yes & mask) | ((vi)no & ~mask));
}

/* a + b, rounded to odd: towards zero, then the last bit is set if anything was cut off. A second
 * rounding to fewer bits is then correct. |b| may be greater than |a|. Returns a if a is not
 * finite. */
INLINE vd round_odd(vd a, vd b)
{
    vd e;
    vd s = two_sum(a, b, &e);
    vu inexact = (vu)((e < 0) | (e > 0));
    vu towards_zero = ((vu)s ^ (vu)e) >> 63;
    return (vd)(((vu)s - (towards_zero & inexact)) | (inexact & 1));
}

INLINE vf odd_f32(vd t)
{
    vf f = __builtin_convertvector(t, vf);
    vd back = f32_to_f64(f);
    vu sign = (vu){0} + ((uint64_t)1 << 63);
    vi inexact = back != t;
    vi above = (vd)((vu)back & ~sign) > (vd)((vu)t & ~sign);
    vw u = (vw)f + (vw) __builtin_convertvector(inexact & above, vwi);
    return (vf)(u | ((vw) __builtin_convertvector(inexact, vwi) & 1));
}

/* Rounds to nearest. */
INLINE vh f32_to_f16(vf f)
{
    vh h;
#if LANES == 8
    h = (vh)_mm256_cvtps_ph((__m256)f, _MM_FROUND_TO_NEAREST_INT);
#elif LANES == 4
    __m128i halves = _mm_cvtps_ph((__m128)f, _MM_FROUND_TO_NEAREST_INT);
    memcpy(&h, &halves, sizeof h);
#else
    vw u = (vw)f & 0x7fffffff;
    vw sign = (vw)f >> 16 & 0x8000;
    vw normal = (u + 0xc8000fff + (u >> 13 & 1)) >> 13;
    vw small = (vw)((vf)u + 0.5F) - 0x3f000000; /* the addition rounds to a multiple of 2^-24 */
    vw is_small = (vw)(u < 0x38800000);
    vw is_large = (vw)(u >= 0x47800000);
    vw r = (small & is_small) | (normal & ~is_small);
    r = (r & ~is_large) | (0x7c00 & is_large);
    h = __builtin_convertvector(r | sign, vh);
#endif
    return h;
}

INLINE vh f32_to_bf16(vf f)
{
    vw u = (vw)f;
    return __builtin_convertvector((u + 0x7fff + (u >> 16 & 1)) >> 16, vh);
}

/* Rounds to nearest. NaN becomes the canonical NaN, and zero becomes +0. */
INLINE vh narrow_half(enum dtype dtype, vf f)
{
    vh h = dtype == DTYPE_F16 ? f32_to_f16(f) : f32_to_bf16(f);
    uint16_t canonical = dtype == DTYPE_F16 ? 0x7e00 : 0x7fc0;
    vh nan = (vh) __builtin_convertvector(f != f, vhi);
    vh zero = (vh)((h & 0x7fff) == 0);
    return (h & ~nan & ~zero) | (nan & canonical);
}

INLINE vf narrow_f32(vf f)
{
    vw nan = (vw)(f != f);
    return (vf)(((vw)(f + 0.0F) & ~nan) | (nan & 0x7fc00000));
}

/* Rounds LANES doubles to the dtype and stores them. Below f64, t must be exact or rounded to odd. */
INLINE void store(enum dtype dtype, unsigned char *out, size_t i, vd t)
{
    if (dtype == DTYPE_F64) {
        vd d = select_d(t != t, (vd)((vu){0} + 0x7ff8000000000000), t + 0.0);
        memcpy(out + 8 * i, &d, sizeof d);
    } else if (dtype == DTYPE_F32) {
        vf f = narrow_f32(__builtin_convertvector(t, vf));
        memcpy(out + 4 * i, &f, sizeof f);
    } else {
        vh h = narrow_half(dtype, odd_f32(t));
        memcpy(out + 2 * i, &h, sizeof h);
    }
}
