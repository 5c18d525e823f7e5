#include "round.h"

#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>

#include "bench.h"

enum {
    GAP_ELEMENTS = 16, /* the distance between two nodes, and between the starts of two pushes */
    PAGE_ELEMENTS = 1024,
    WARM_UP_ROUNDS = 6, /* afterwards, the server's memory and files have their final size */
    ROUNDS_MIN = 3,
    ROUNDS_MAX = 1 << 20,
    TERMS_MAX = 512, /* so many gradient values have an exact sum in a double */
    STAMPS = 1000,   /* element 0 has the number of the round modulo this value */
    STOP_SIGNAL = 1 << 20
};

struct round_plan round_read_plan(const struct words *words)
{
    const char *path = words_text(words, "path", NULL);
    struct round_plan plan = {
        .workers = (int)words_number(words, "workers", -1, ROUND_WORKERS_MAX),
        .pushes = (int)words_number(words, "pushes", -1, TERMS_MAX),
        .nodes = (size_t)words_number(words, "nodes", -1, 1 << 16),
        .elements = (size_t)words_number(words, "bytes", -1, 1L << 32) / sizeof(float),
        .seconds = (double)words_number(words, "ms", -1, 3600 * 1000) / 1e3,
    };
    if (strcmp(path, "shm") == 0)
        plan.path = ROUND_SHM;
    else if (strcmp(path, "local") == 0)
        plan.path = ROUND_LOCAL;
    else if (strcmp(path, "tcp") == 0 || strcmp(path, "tls") == 0)
        plan.path = ROUND_TCP;
    else
        bench_fail("cannot use the path", words->usage);
    if (plan.workers == 0 || plan.pushes == 0 || plan.nodes == 0 || plan.elements == 0)
        bench_fail("cannot make a round", "the round has no elements");
    if (plan.workers * plan.pushes > TERMS_MAX)
        bench_fail("cannot check the sums", "the round has too many pushes");
    plan.stride = (plan.elements + 2 * GAP_ELEMENTS - 1) / GAP_ELEMENTS * GAP_ELEMENTS;
    plan.memory_bytes = (plan.nodes * plan.stride + round_push_offset(plan.pushes)) * sizeof(float);
    return plan;
}

size_t round_push_offset(int sequence)
{
    return (size_t)sequence * GAP_ELEMENTS;
}

/* Returns a random value. The cost of an exact sum depends on the spread of the exponents. As in
 * real gradients, the binary exponent is about normal. Its deviation is 3.2, up to a limit of 10. */
static float gradient_value(int worker, size_t index)
{
    uint64_t random = (index + ((uint64_t)worker << 40) + 1) * 0x9e3779b97f4a7c15;
    random = (random ^ random >> 32) * 0xd6e8feb86659fd93;
    random = (random ^ random >> 32) * 0xd6e8feb86659fd93;
    random ^= random >> 32;
    int ones = __builtin_popcountll(random >> 24);
    if (ones < 10)
        ones = 10;
    if (ones > 30)
        ones = 30;
    const uint32_t sign = (uint32_t)(random >> 23 & 1), mantissa = (uint32_t)(random & 0x7fffff);
    const uint32_t bits = sign << 31 | (uint32_t)(95 + ones) << 23 | mantissa;
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* Each worker checks its share of the elements. */
static void check_last_sums(const struct round_worker *worker, double tolerance)
{
    const struct round_plan *plan = worker->plan;
    const size_t total = plan->nodes * plan->elements;
    for (size_t i = 1 + (size_t)worker->number; i < total; i += (size_t)plan->workers) {
        const size_t node = i / plan->elements, element = i % plan->elements;
        double exact = 0, magnitudes = 0;
        for (int number = 0; number < plan->workers; number++) {
            for (int sequence = 0; sequence < plan->pushes; sequence++) {
                const size_t index = round_push_offset(sequence) + node * plan->stride + element;
                const double term = gradient_value(number, index);
                exact += term;
                magnitudes += fabs(term);
            }
        }
        if (!(fabsf(worker->sums[node][element] - (float)exact) <= tolerance * magnitudes))
            bench_fail("cannot report the time", "a sum of the last round is wrong");
    }
}

/* Returns true if worker 0 has sent the signal to stop. */
static bool make_round(struct round_worker *worker, const struct round_variant *variant,
                       void *state, long round, bool signals_stop)
{
    const struct round_plan *plan = worker->plan;
    const long stamp = round % STAMPS;
    for (int sequence = 0; sequence < plan->pushes; sequence++) {
        float *gradient = worker->memory + round_push_offset(sequence);
        const float original = gradient[0];
        gradient[0] = (float)(signals_stop && sequence == 0 ? stamp + STOP_SIGNAL : stamp);
        variant->push(state, worker, round, sequence, gradient);
        gradient[0] = original;
    }
    for (size_t node = 0; node < plan->nodes; node++)
        for (size_t i = 0; i < plan->elements; i += PAGE_ELEMENTS)
            if (!isfinite(worker->sums[node][i]))
                bench_fail("cannot report the time", "a sum is not finite");
    const long first = (long)worker->sums[0][0];
    if (first % STOP_SIGNAL != stamp * plan->workers * plan->pushes)
        bench_fail("cannot report the time", "the sum of element 0 is wrong");
    return first >= STOP_SIGNAL;
}

/* pid 0: this process. */
static double process_cpu_seconds(int pid)
{
    clockid_t clock;
    struct timespec used;
    if (clock_getcpuclockid(pid, &clock) != 0 || clock_gettime(clock, &used) != 0)
        bench_fail("cannot read the CPU time", "the process has ended");
    return (double)used.tv_sec + 1e-9 * (double)used.tv_nsec;
}

static double charged_cpu_seconds(const struct round_worker *worker)
{
    double seconds = process_cpu_seconds(0);
    if (worker->number == 0 && worker->plan->server_pid != 0)
        seconds += process_cpu_seconds(worker->plan->server_pid);
    return seconds;
}

static int compare_durations(const void *a, const void *b)
{
    const double x = *(const double *)a, y = *(const double *)b;
    return (x > y) - (x < y);
}

/* Workers can take turns in being last, so that short and long rounds alternate. Therefore the
 * median is taken of pairs of rounds. `times` has the start, and then the end of each round. */
static double median_round_seconds(double *times, size_t rounds)
{
    const size_t pairs = rounds - 1;
    for (size_t i = 0; i < pairs; i++)
        times[i] = (times[i + 2] - times[i]) / 2;
    qsort(times, pairs, sizeof *times, compare_durations);
    return (times[(pairs - 1) / 2] + times[pairs / 2]) / 2;
}

void round_work(const struct round_plan *plan, const struct round_variant *variant, void *state,
                int number)
{
    struct round_worker worker = {
        .plan = plan, .number = number, .sums = bench_array(plan->nodes, sizeof(float *))};
    variant->join(state, &worker);
    for (size_t i = 0; i < plan->memory_bytes / sizeof(float); i++)
        worker.memory[i] = gradient_value(number, i);
    for (long round = 0; round < WARM_UP_ROUNDS; round++)
        make_round(&worker, variant, state, round, false);

    double *times = bench_array(ROUNDS_MAX + 1, sizeof *times);
    const double cpu_before = charged_cpu_seconds(&worker);
    times[0] = bench_seconds();
    long rounds = 0;
    for (bool stopped = false; !stopped; rounds++) {
        const bool is_late = times[rounds] - times[0] > plan->seconds;
        const bool is_last = (is_late && rounds + 1 >= ROUNDS_MIN) || rounds + 1 == ROUNDS_MAX;
        stopped =
            make_round(&worker, variant, state, WARM_UP_ROUNDS + rounds, number == 0 && is_last);
        times[rounds + 1] = bench_seconds();
    }
    const double cpu_us = (charged_cpu_seconds(&worker) - cpu_before) / (double)rounds * 1e6;

    check_last_sums(&worker, variant->tolerance);
    if (number == 0)
        printf("{\"cpu_us\": %f, \"round_us\": %f}\n", cpu_us,
               median_round_seconds(times, (size_t)rounds) * 1e6);
    else
        printf("{\"cpu_us\": %f}\n", cpu_us);
    fflush(stdout);
    free(times);
    free(worker.sums);
}

void round_run(const struct round_plan *plan, const struct round_variant *variant, void *state)
{
    for (int number = 0; number < plan->workers; number++) {
        if (bench_fork() == 0) {
            round_work(plan, variant, state, number);
            exit(0);
        }
    }
    for (int ended = 0; ended < plan->workers; ended++) {
        int status;
        if (wait(&status) < 0 || status != 0)
            bench_fail("cannot report the time", "a child process has failed");
    }
}
