#include "elastic/step/fingerprints.h"

#include <math.h>
#include <stddef.h>
#include <string.h>
#include <sys/param.h>

#include "base/dtype.h"
#include "lib/float_mode.h"

enum {
    SAMPLES = 4096,       /* elements of a gradient; more would slow a short step */
    ARRAY_SAMPLES_MIN = 8 /* elements of each array, so that a small one is sampled, too */
};

#define EQUAL    1e-13 /* a fingerprint is multiplied by its weight, and divided again */
#define ROUNDING 1e-4
/* The rounding of 16 bits. It is also assumed if the loss is equal, because the data and the weights
 * are then the same, and the backward pass may use 16 bits although its result has 32. */
#define COARSE_ROUNDING 2e-2

_Static_assert(offsetof(struct fingerprint, n_nonzero) == FINGERPRINT_WORDS * sizeof(double),
               "it begins with an array");

/* The finaliser of splitmix64 (Steele, Lea, Flood 2014). */
static uint64_t mix(uint64_t x)
{
    x = (x ^ x >> 30) * UINT64_C(0xbf58476d1ce4e5b9);
    x = (x ^ x >> 27) * UINT64_C(0x94d049bb133111eb);
    return x ^ x >> 31;
}

uint32_t fingerprint_microbatch(uint64_t step, uint32_t microbatches, unsigned number)
{
    const uint32_t apart = MAX(microbatches / FINGERPRINTS, 1);
    return (uint32_t)((mix(step + 1) % microbatches + number * apart) % microbatches);
}

unsigned fingerprint_number(uint64_t step, uint32_t microbatches, uint32_t index)
{
    for (unsigned number = 0; number < FINGERPRINTS && number < microbatches; number++)
        if (fingerprint_microbatch(step, microbatches, number) == index)
            return number;
    return NO_FINGERPRINT;
}

static bool is_short(enum dtype dtype, double value)
{
    int exponent;
    const double digits = ldexp(frexp(value, &exponent), 16);
    return dtype != DTYPE_F64 && digits == floor(digits);
}

/* Takes one element from each of some equal runs of the array, as far as they are among the n elements
 * from `first` on. data: of these elements */
static void sketch_elements(const struct layout *layout, size_t index, const void *data,
                            uint64_t first, uint64_t n, struct fingerprint *to)
{
    const enum dtype dtype = (enum dtype)layout->arrays[index].dtype;
    uint64_t bytes = 0;
    array_bytes(&layout->arrays[index], &bytes);
    const uint64_t elements = bytes / dtype_size(dtype);
    const uint64_t samples = MIN(elements, MAX(SAMPLES / layout->n_checked, ARRAY_SAMPLES_MIN));
    if (samples == 0 || index >= layout->n_checked)
        return;
    const uint64_t run = elements / samples;
    for (uint64_t i = first / run; i < samples; i++) {
        const uint64_t draw = mix((uint64_t)index << 32 | (i + 1));
        const uint64_t element = i * run + (draw >> 8) % run;
        if (element < first)
            continue;
        if (element - first >= n)
            return;
        const double value = dtype_value(dtype, data, element - first);
        to->sketch[(index + i) % SKETCH_WORDS] += draw & 1 ? value : -value;
        to->n_nonzero += value != 0;
        to->n_short += value != 0 && is_short(dtype, value);
    }
}

void fingerprint_add_slice(const struct layout *layout, const struct slice *slice, const void *data,
                           struct fingerprint *to)
{
    const enum dtype dtype = (enum dtype)layout->arrays[slice->array].dtype;
    const float_mode mode = float_mode_reset();
    sketch_elements(layout, slice->array, data, slice->offset / dtype_size(dtype), slice->elements,
                    to);
    float_mode_set(mode);
}

bool fingerprint_take(const struct layout *layout, const void *const *arrays,
                      struct fingerprint *to)
{
    const float_mode mode = float_mode_reset();
    to->one = 1;
    if (arrays[layout_loss(layout)] != NULL)
        memcpy(&to->loss, arrays[layout_loss(layout)], sizeof to->loss);
    for (size_t i = 0; i < layout->n_checked; i++) {
        to->arrays += arrays[i] != NULL;
        if (arrays[i] != NULL)
            sketch_elements(layout, i, arrays[i], 0, UINT64_MAX, to);
    }
    float_mode_set(mode);
    bool is_finite = isfinite(to->loss);
    for (size_t i = 0; i < SKETCH_WORDS; i++)
        is_finite &= isfinite(to->sketch[i]) != 0;
    return is_finite;
}

bool fingerprint_of_job(const struct means *means, unsigned number, struct fingerprint *to,
                        uint32_t *weight)
{
    const size_t array = layout_fingerprint(means->layout, number);
    *to = (struct fingerprint){0};
    memcpy(to, means_array(means, array), FINGERPRINT_WORDS * sizeof(double));
    if (!means_has_array(means, array) || !(to->one > 0))
        return false;
    *weight = (uint32_t)fmin(round(to->one * means_weight(means, array)), UINT32_MAX);
    to->arrays = round(to->arrays / to->one);
    to->loss /= to->one;
    for (size_t i = 0; i < SKETCH_WORDS; i++)
        to->sketch[i] /= to->one;
    to->one = 1;
    return true;
}

static double relative(double difference, double size)
{
    return size > 0 && difference > EQUAL * size ? difference / size : 0;
}

struct extent fingerprint_distance(const struct fingerprint *a, uint32_t a_weight,
                                   const struct fingerprint *b, uint32_t b_weight)
{
    struct extent distance = {.loss = fabs(a->loss - b->loss)};
    for (size_t i = 0; i < SKETCH_WORDS; i++)
        distance.gradient =
            hypot(distance.gradient, a_weight * a->sketch[i] - b_weight * b->sketch[i]);
    return distance;
}

struct extent fingerprint_size(const struct fingerprint *fingerprint, uint32_t weight)
{
    return fingerprint_distance(fingerprint, weight, &(struct fingerprint){0}, 0);
}

struct extent extent_max(struct extent a, double factor, struct extent b)
{
    return (struct extent){fmax(a.loss, factor * b.loss), fmax(a.gradient, factor * b.gradient)};
}

struct gradient_difference fingerprint_difference(const struct fingerprint *a,
                                                  const struct fingerprint *b)
{
    const struct extent apart = fingerprint_distance(a, 1, b, 1);
    const struct extent size = extent_max(fingerprint_size(a, 1), 1, fingerprint_size(b, 1));
    const double of_loss = relative(apart.loss, size.loss);
    return (struct gradient_difference){fmax(relative(apart.gradient, size.gradient), of_loss),
                                        of_loss == 0 && a->loss != 0};
}

bool difference_is_rounding(const struct layout *layout, struct gradient_difference difference)
{
    bool is_coarse = false;
    for (size_t i = 0; i < layout->n_checked; i++) {
        const gf_dtype dtype = layout->arrays[i].dtype;
        const bool has_16_bits = dtype == GF_F16 || dtype == GF_BF16;
        /* With an equal loss, the data and the seeds were the same. Under autocast, the backward
         * pass then still has the rounding of 16 bits. */
        is_coarse |= has_16_bits || (dtype == GF_F32 && difference.has_same_loss);
        /* With local steps, the least difference can move a rounded change by a whole unit. */
        const bool is_integer_matrix = dtype == GF_I32 && layout->arrays[i].ndim >= 2;
        is_coarse |= is_integer_matrix && layout->rounding != ROUNDING_OFF;
    }
    return difference.distance <= (is_coarse ? COARSE_ROUNDING : ROUNDING);
}
