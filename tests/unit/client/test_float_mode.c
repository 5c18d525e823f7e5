/* Tests float_mode.h. Needs the server of `gradfoldd --run`. */
/* The floating-point mode of the program changes no result, and the library leaves the mode alone.
 * Each test computes in the default mode first, and compares the bits with those of other modes. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <fenv.h>
#include <float.h>
#include <fpu_control.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

#include "gradfold/communicator.h"
#include "gradfoldd.h"

enum {
    RANKS = 3,
    COUNT = 3 * 2048 + 5, /* the first block of each format has only subnormal numbers */
    SUBNORMALS = 2048,
    WAIT_MS = 60 * 1000
};

struct mode {
    const char *name;
    int rounding;
    unsigned flush_bits; /* of the CPU's control register */
};

static const struct mode default_mode = {"the default mode", FE_TONEAREST, 0};
static const struct mode other_modes[] = {
    {"rounding upward", FE_UPWARD, 0},          {"rounding downward", FE_DOWNWARD, 0},
    {"rounding toward zero", FE_TOWARDZERO, 0},
#if defined(__x86_64__)
    {"flush-to-zero", FE_TONEAREST, 0x8000},    {"denormals-are-zero", FE_TONEAREST, 0x0040},
#elif defined(__aarch64__)
    {"flush-to-zero", FE_TONEAREST, 1 << 24},
#endif
};

static void mode_enter(const struct mode *mode)
{
    fesetenv(FE_DFL_ENV);
    fesetround(mode->rounding);
#if defined(__x86_64__)
    _mm_setcsr(_mm_getcsr() | mode->flush_bits);
#elif defined(__aarch64__)
    fpu_control_t control;
    _FPU_GETCW(control);
    _FPU_SETCW(control | mode->flush_bits);
#endif
}

/* Results by which all the modes differ. */
struct symptoms {
    float third, minus_third, subnormal_result, subnormal_operand;
};

static __attribute__((noinline)) void symptoms_observe(struct symptoms *symptoms)
{
    volatile float one = 1, minus_one = -1, normal = FLT_MIN, subnormal = FLT_MIN / 4;
    *symptoms = (struct symptoms){one / 3, minus_one / 3, normal / 4, subnormal * 8};
}

/* Checks that the thread is still in the mode, and returns to the default mode. */
static void mode_leave(const struct mode *mode)
{
    struct symptoms found, expected;
    symptoms_observe(&found);
    mode_enter(mode);
    symptoms_observe(&expected);
    mode_enter(&default_mode);
    assert_memory_equal(&found, &expected, sizeof found);
}

static void fill_randomly(float values[static COUNT], uint64_t seed)
{
    for (size_t i = 0; i < COUNT; i++) {
        const uint32_t exponent = i < SUBNORMALS ? 0 : 100 + (uint32_t)random_below(&seed, 40);
        const uint32_t bits = ((uint32_t)random_next(&seed) & 0x807fffff) | exponent << 23;
        memcpy(&values[i], &bits, sizeof bits);
    }
}

/* All arrays that a computation reads or writes. */
struct arrays {
    float values[RANKS][COUNT], quantized[COUNT], residual[COUNT];
};

typedef void computation(const struct mode *mode, gf_dtype format, struct arrays *arrays);

static void compute_anew(computation *compute, const struct mode *mode, gf_dtype format,
                         struct arrays *arrays)
{
    for (unsigned rank = 0; rank < RANKS; rank++)
        fill_randomly(arrays->values[rank], 1 + rank);
    fill_randomly(arrays->quantized, 100);
    fill_randomly(arrays->residual, 200);
    compute(mode, format, arrays);
}

static void assert_no_mode_matters(computation *compute, gf_dtype format)
{
    static struct arrays expected, got;
    compute_anew(compute, &default_mode, format, &expected);
    for (size_t i = 0; i < sizeof other_modes / sizeof *other_modes; i++) {
        compute_anew(compute, &other_modes[i], format, &got);
        if (memcmp(&got, &expected, sizeof got) != 0)
            fail_msg("%s changes results in %s", other_modes[i].name, gf_dtype_name(format));
    }
}

/* -- In the caller's thread -------------------------------------------------------------------- */

static void quantize_and_back(const struct mode *mode, gf_dtype format, struct arrays *arrays)
{
    float *quantized = arrays->quantized, *residual = arrays->residual;
    mode_enter(mode);
    assert_true(gf_quantize(format, arrays->values[0], COUNT, residual, quantized));
    assert_true(gf_dequantize(format, quantized, COUNT, arrays->values[1]));
    mode_leave(mode);
}

static void quantization_has_the_same_bits_in_each_mode(void **state)
{
    (void)state;
    assert_no_mode_matters(quantize_and_back, GF_BF16);
    assert_no_mode_matters(quantize_and_back, GF_I8_BLOCK);
    assert_no_mode_matters(quantize_and_back, GF_I4_BLOCK);
}

/* -- In the threads of communicators ----------------------------------------------------------- */

static gf_code submit_mean(gf_comm *comm, unsigned rank, gf_dtype format, struct arrays *arrays,
                           gf_collective **collective)
{
    float *values = arrays->values[rank];
    const gf_bucket bucket = {"bucket", 0, format};
    const gf_segment all = {GF_ALL_RANKS, GF_ALL_RANKS, COUNT, values, values};
    if (format == GF_F32)
        return gf_exchange(comm, &all, 1, GF_F32, GF_MEAN, NULL, collective, NULL);
    return gf_all_reduce_quantized(comm, values, COUNT, GF_F32, &bucket, NULL, collective, NULL);
}

/* Only rank 0 has the mode. ranks: NULL if each rank is a machine. */
static void run_collective(const gf_comm_rank *ranks, const struct mode *mode, gf_dtype format,
                           struct arrays *arrays)
{
    static unsigned n_communicators;
    gf_comm *comms[RANKS];
    gf_collective *collectives[RANKS];
    gf_error error;
    char name[32];
    snprintf(name, sizeof name, "all-%u", n_communicators++);
    for (unsigned rank = 0; rank < RANKS; rank++) {
        const struct mode *own_mode = rank == 0 ? mode : &default_mode;
        const gf_comm_options options = {.size = sizeof options,
                                         .address = getenv("GRADFOLD_SERVER"),
                                         .job = "modes",
                                         .name = name,
                                         .rank = rank,
                                         .world_size = RANKS,
                                         .ranks = ranks,
                                         .threads = 2};
        mode_enter(own_mode);
        assert_int_equal(gf_comm_init(&options, &comms[rank], &error), GF_OK);
        assert_int_equal(submit_mean(comms[rank], rank, format, arrays, &collectives[rank]), GF_OK);
        mode_leave(own_mode);
    }
    for (unsigned rank = 0; rank < RANKS; rank++) {
        if (gf_collective_wait(collectives[rank], WAIT_MS, &error) != GF_OK)
            fail_msg("%s", error.message);
        gf_collective_free(collectives[rank]);
    }
    for (unsigned rank = 0; rank < RANKS; rank++)
        gf_comm_destroy(comms[rank]);
}

static void mean_of_one_machine(const struct mode *mode, gf_dtype format, struct arrays *arrays)
{
    const gf_comm_rank ranks[RANKS] = {{.id = 0}, {.id = 1}, {.id = 2}};
    run_collective(ranks, mode, format, arrays);
}

static void mean_of_machines(const struct mode *mode, gf_dtype format, struct arrays *arrays)
{
    run_collective(NULL, mode, format, arrays);
}

static void the_mode_of_one_rank_changes_no_mean_within_a_machine(void **state)
{
    (void)state;
    assert_no_mode_matters(mean_of_one_machine, GF_F32);
}

static void the_mode_of_one_rank_changes_no_mean_between_machines(void **state)
{
    (void)state;
    assert_no_mode_matters(mean_of_machines, GF_F32);
    assert_no_mode_matters(mean_of_machines, GF_I8_BLOCK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(quantization_has_the_same_bits_in_each_mode),
        cmocka_unit_test(the_mode_of_one_rank_changes_no_mean_within_a_machine),
        cmocka_unit_test(the_mode_of_one_rank_changes_no_mean_between_machines),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
