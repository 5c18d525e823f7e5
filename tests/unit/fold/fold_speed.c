/* fold_speed [scalar|avx2|avx512]: measures the fold in GB/s of contributions.
 *
 * Each result is the best of several runs, by the thread's own CPU time. */

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "fold/fold.h"
#include "random.h"

enum {
    TENSORS = 8,
    RUNS = 7,
    BYTES = 64 << 20,
    PATTERN = 1 << 20,
    SECONDS_MAX = 1,
    OFFSET = 4096 + 448
};

/* Seconds of this thread's CPU time. */
static double now(void)
{
    struct timespec t;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static int ascending(const void *a, const void *b)
{
    double x = *(const double *)a;
    double y = *(const double *)b;
    return (x > y) - (x < y);
}

/* Normal numbers of either sign whose exponents are spread over some binades. */
static void fill(enum dtype dtype, unsigned char *data, unsigned spread, struct random *r)
{
    static const struct {
        int bits, fraction, middle;
    } f[] = {[DTYPE_F32] = {32, 23, 127},
             [DTYPE_F64] = {64, 52, 1023},
             [DTYPE_F16] = {16, 10, 15},
             [DTYPE_BF16] = {16, 7, 127}};
    size_t size = dtype_size(dtype);
    for (size_t i = 0; i < PATTERN / size; i++) {
        uint64_t u = random_bits(r);
        uint64_t exponent = (uint64_t)f[dtype].middle - random_below(r, spread + 1);
        uint64_t bits = (u & (((uint64_t)1 << f[dtype].fraction) - 1)) |
                        exponent << f[dtype].fraction | u >> 63 << (f[dtype].bits - 1);
        memcpy(data + i * size, &bits, size);
    }
    for (size_t at = PATTERN; at < BYTES; at += PATTERN)
        memcpy(data + at, data, PATTERN);
}

static double read_once(const struct fold_rule *rule, const struct terms *terms, void *out)
{
    uint64_t n = BYTES / dtype_size(rule->dtype);
    double start = now();
    if (!fold_read(rule, NULL, terms, terms->count, n, out, 0, fold_blocks(n)))
        abort();
    return now() - start;
}

static void measure_read(const struct fold_rule *rule, const struct tensor *tensors, void *out,
                         const char *what)
{
    printf("%-4s %-22s", dtype_name(rule->dtype), what);
    for (size_t p = 1; p <= TENSORS; p *= 2) {
        double seconds[RUNS];
        struct terms terms = {.tensors = tensors, .count = p, .first = 0};
        double spent = 0;
        int runs = 0;
        while (runs < RUNS && spent < SECONDS_MAX) {
            seconds[runs] = read_once(rule, &terms, out);
            spent += seconds[runs++];
        }
        qsort(seconds, (size_t)runs, sizeof *seconds, ascending);
        printf("  P=%zu %6.2f", p, (double)p * BYTES / seconds[0] * 1e-9);
    }
    printf("\n");
}

static void measure_add(const struct fold_rule *rule, const struct tensor *tensors,
                        const char *what)
{
    struct budget budget;
    uint64_t n = BYTES / dtype_size(rule->dtype);
    double seconds[TENSORS - 1];
    budget_init(&budget, UINT64_MAX);
    struct accumulator *acc = accumulator_new(rule, n, &budget);
    for (uint64_t k = 0; k < TENSORS; k++) {
        struct terms terms = {.tensors = tensors + k, .count = 1, .first = k};
        double start = now();
        if (!accumulator_add(acc, &terms, 0, fold_blocks(n)))
            abort();
        if (k > 0) /* the first call also allocates memory */
            seconds[k - 1] = now() - start;
    }
    qsort(seconds, TENSORS - 1, sizeof *seconds, ascending);
    printf("%-4s %-22s  accumulator_add %6.2f\n", dtype_name(rule->dtype), what,
           BYTES / seconds[0] * 1e-9);
    accumulator_free(acc);
}

static void measure_scan(enum dtype dtype, const unsigned char *data, size_t bytes)
{
    uint64_t n = bytes / dtype_size(dtype);
    unsigned rounds = (unsigned)(8 * (size_t)BYTES / bytes);
    double start = now();
    for (unsigned i = 0; i < rounds; i++)
        if (fold_find_non_finite(dtype, data, n) != FOLD_ALL_FINITE)
            abort();
    printf("%-4s non-finite scan of %zu KiB %6.1f\n", dtype_name(dtype), bytes >> 10,
           (double)bytes * rounds / (now() - start) * 1e-9);
}

/* Compares the sums of a dtype with scales with those of f32, in turn, by elements a second. */
static void measure_codes(enum dtype dtype, unsigned char *memory, void *out, struct random *r)
{
    enum {
        TURNS = 15,
        ELEMENTS = BYTES / 4
    };
    const struct fold_rule rules[] = {{DTYPE_F32, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF},
                                      {DTYPE_F32, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF},
                                      {dtype, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF}};
    struct tensor tensors[3][TENSORS];
    for (size_t k = 0; k < TENSORS; k++) {
        unsigned char *floats = memory + k * (BYTES + OFFSET);
        unsigned char *codes = malloc(dtype_array_bytes(dtype, ELEMENTS));
        if (codes == NULL)
            abort();
        fill(DTYPE_F32, floats, 4, r);
        memcpy(codes, floats, dtype_scales_bytes(dtype, ELEMENTS));
        for (size_t i = dtype_scales_bytes(dtype, ELEMENTS); i < dtype_array_bytes(dtype, ELEMENTS);
             i++)
            codes[i] = (unsigned char)random_bits(r);
        tensors[0][k] = (struct tensor){.data = floats, .dtype = DTYPE_F32};
        tensors[1][k] = tensors[2][k] = (struct tensor){.data = codes, .dtype = dtype};
    }
    for (size_t p = 1; p <= TENSORS; p *= 2) {
        double seconds[3][TURNS];
        for (size_t turn = 0; turn < TURNS; turn++)
            for (size_t way = 0; way < 3; way++) {
                struct terms terms = {.tensors = tensors[way], .count = p, .first = 0};
                double start = now();
                if (!fold_read(&rules[way], NULL, &terms, p, ELEMENTS, out, 0,
                               fold_blocks(ELEMENTS)))
                    abort();
                seconds[way][turn] = now() - start;
            }
        for (size_t way = 0; way < 3; way++)
            qsort(seconds[way], TURNS, sizeof **seconds, ascending);
        double f32 = seconds[0][TURNS / 2];
        printf("P=%zu, G elements/s, medians: f32 %.2f, %s to f32 %.2f (%.2f x), to "
               "itself %.2f (%.2f x)\n",
               p, ELEMENTS / f32 * 1e-9, dtype_name(dtype), ELEMENTS / seconds[1][TURNS / 2] * 1e-9,
               f32 / seconds[1][TURNS / 2], ELEMENTS / seconds[2][TURNS / 2] * 1e-9,
               f32 / seconds[2][TURNS / 2]);
    }
    for (size_t k = 0; k < TENSORS; k++)
        free((void *)(uintptr_t)tensors[1][k].data);
}

/* The least time for a sum in tier 2. All elements and all scales of a tensor are equal. */
static double time_wide_sum(enum dtype dtype, uint32_t weight)
{
    enum {
        TERMS = 64
    };
    static float data[TERMS][FOLD_BLOCK];
    float out[FOLD_BLOCK];
    struct tensor tensors[TERMS];
    const struct fold_rule rule = {DTYPE_F32, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
    const struct terms terms = {.tensors = tensors, .count = TERMS};
    for (size_t k = 0; k < TERMS; k++) {
        const uint32_t bits = (uint32_t)(k % 2 << 31 | (1 + k * 37 % 200) << 23 | 0x357135);
        for (size_t i = 0; i < FOLD_BLOCK; i++)
            memcpy(&data[k][i], &bits, sizeof bits);
        tensors[k] = (struct tensor){data[k], dtype, .weight = weight};
    }
    double seconds[RUNS];
    for (int run = 0; run < RUNS; run++) {
        const double start = now();
        if (!fold_read(&rule, NULL, &terms, TERMS, FOLD_BLOCK, out, 0, 1))
            abort();
        seconds[run] = now() - start;
    }
    qsort(seconds, RUNS, sizeof *seconds, ascending);
    return seconds[0];
}

/* A restart adds all retained pushes again, so slow values would delay it. Both ratios should stay
 * below 2. */
static void measure_wide_sums(void)
{
    const double plain = time_wide_sum(DTYPE_F32, 1);
    const double with_scales = time_wide_sum(DTYPE_I4_BLOCK, 1);
    const double with_weights = time_wide_sum(DTYPE_F32, 3);
    printf("tier 2, time relative to plain f32: with scales %.2f, with weights %.2f\n",
           with_scales / plain, with_weights / plain);
}

int main(int argc, char **argv)
{
    setvbuf(stdout, NULL, _IOLBF, 0);
    const char *name = fold_kernels_choose(argc > 1 ? argv[1] : NULL);
    if (name == NULL) {
        fprintf(stderr, "no such kernels here\n");
        return 1;
    }
    printf("kernels %s, %d MiB a tensor, GB/s of contributions by CPU time, best of %d\n", name,
           BYTES >> 20, RUNS);
    struct tensor tensors[TENSORS];
    struct random r = random_seeded(1);
    unsigned char *memory = malloc((size_t)(TENSORS + 1) * (BYTES + OFFSET));
    if (memory == NULL)
        return 1;
    unsigned char *out = memory + (size_t)TENSORS * (BYTES + OFFSET);
    memset(out, 1, BYTES);
    for (enum dtype coded = DTYPE_I8_BLOCK; coded <= DTYPE_I4_BLOCK; coded++)
        measure_codes(coded, memory, out, &r);
    measure_wide_sums();
    static const struct {
        enum dtype dtype;
        unsigned spread;
        const char *what;
    } cases[] = {{DTYPE_F32, 4, "same scale"},
                 {DTYPE_F32, 40, "spread 2^40: tier 1"},
                 {DTYPE_F32, 120, "spread 2^120: tier 2"},
                 {DTYPE_BF16, 4, "same scale"},
                 {DTYPE_F16, 4, "same scale"},
                 {DTYPE_F64, 4, "same scale"},
                 {DTYPE_F64, 1000, "spread 2^1000: tier 2"}};
    for (size_t c = 0; c < sizeof cases / sizeof *cases; c++) {
        struct fold_rule rule = {cases[c].dtype, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
        for (size_t k = 0; k < TENSORS; k++) {
            unsigned char *data = memory + k * (BYTES + OFFSET);
            fill(rule.dtype, data, cases[c].spread, &r);
            tensors[k] = (struct tensor){.data = data, .dtype = rule.dtype};
        }
        measure_read(&rule, tensors, out, cases[c].what);
        if (cases[c].spread <= 40)
            measure_add(&rule, tensors, cases[c].what);
        rule.reduction = REDUCTION_MEAN;
        measure_read(&rule, tensors, out, "  mean");
        rule.accumulation = ACCUMULATION_IN_ORDER;
        if (cases[c].spread == 4)
            measure_read(&rule, tensors, out, "  in order, mean");
        measure_scan(rule.dtype, memory, 256 << 10);
        measure_scan(rule.dtype, memory, BYTES);
    }
    free(memory);
    return 0;
}
