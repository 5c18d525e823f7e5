/* Measures the speed of memory: all gradients and the sum are shared, and each worker adds its part
 * of the elements in float32. There is no server, and nothing is copied. */
#include <errno.h>
#include <string.h>
#include <sys/mman.h>

#include "bench.h"

enum {
    BLOCK = 2048 /* elements of the sum that stay in the first cache while all are added */
};

struct shared {
    float *floats; /* the gradient of each worker, and then the sum */
    size_t count;  /* elements of one gradient */
    size_t workers;
    size_t worker;
};

static void *memory_open(const void *contest, int worker)
{
    static struct shared own; /* a worker is a process */
    own = *(const struct shared *)contest;
    own.worker = (size_t)worker;
    return &own;
}

static float *memory_gradient(void *state)
{
    const struct shared *s = state;
    return s->floats + s->worker * s->count;
}

static void memory_push(void *state, long round, const float *gradient)
{
    (void)round;
    (void)gradient;
    const struct shared *s = state;
    size_t end = s->count * (s->worker + 1) / s->workers;
    for (size_t start = s->count * s->worker / s->workers; start < end; start += BLOCK) {
        size_t count = end - start < BLOCK ? end - start : BLOCK;
        float *restrict sum = s->floats + s->workers * s->count + start;
        memcpy(sum, s->floats + start, count * sizeof *sum);
        for (size_t other = 1; other < s->workers; other++) {
            const float *restrict term = s->floats + other * s->count + start;
            for (size_t i = 0; i < count; i++)
                sum[i] += term[i];
        }
    }
}

static void memory_pull(void *state, long round, float **sums)
{
    (void)round;
    const struct shared *s = state;
    sums[0] = s->floats + s->workers * s->count;
}

int main(int argc, char **argv)
{
    (void)argc;
    const char *const keys[] = {BENCH_KEYS, NULL};
    struct words words = words_read(argv, "raw_memory " BENCH_USAGE, keys);
    struct bench bench = bench_read("raw memory", &words);
    if (bench.tensors != 1)
        bench_fail("tensors", "there must be one");
    struct shared shared = {.count = bench.bytes / sizeof(float), .workers = (size_t)bench.workers};
    shared.floats = mmap(NULL, (shared.workers + 1) * bench.bytes, PROT_READ | PROT_WRITE,
                         MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared.floats == MAP_FAILED)
        bench_fail("memory", strerror(errno));
    const struct bench_peer peer = {.open = memory_open,
                                    .gradient = memory_gradient,
                                    .push = memory_push,
                                    .pull = memory_pull,
                                    .views = true};
    bench_run(&bench, &peer, &shared);
    return 0;
}
