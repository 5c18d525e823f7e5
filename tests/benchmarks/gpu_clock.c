/* A library for LD_PRELOAD, which gives the stand-in GPU of the tests a clock. It must come before
 * the stand-in's runtime. tests/benchmarks/gpu_idle compiles this file itself.
 *
 * Each stream is busy until some time. Kernels and copies extend that time, an event takes that of
 * its stream, and the host's waits sleep until then. */
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>

enum {
    QUEUES_MAX = 4096,
    PINNED_BLOCKS_MAX = 256,
    LARGE_BLOCK_BYTES = 1 << 20,
    SMALL_COPY_BYTES = 1024, /* such a copy is always made, because it may be a loss */
    DEVICE_TO_DEVICE = 3     /* cudaMemcpyKind */
};

#define COPY_S             3e-6 /* the launch of a copy */
#define DEVICE_BYTES_PER_S 7e11

/* A stream or an event. NULL is the default stream. */
struct queue {
    void *handle;
    double busy_until_s;
};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct queue queues[QUEUES_MAX];
static int n_queues;
static struct {
    char *data;
    size_t bytes;
} pinned_blocks[PINNED_BLOCKS_MAX];
static int n_pinned_blocks;
static bool skips_copies;
static double bus_bytes_per_s = 25e9; /* PCIe 4.0 */

/* Calls the stand-in's function of the caller's name. */
#define CALL_STAND_IN(...) ((int (*)())dlsym(RTLD_NEXT, __func__))(__VA_ARGS__)

static double now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

static void sleep_until(double end_s)
{
    const time_t seconds = (time_t)end_s;
    const struct timespec end = {seconds, (long)((end_s - (double)seconds) * 1e9)};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR)
        continue;
}

/* Queues work that begins at `from_s` at the earliest. Returns when the queue will be empty. */
static double enqueue(void *handle, double from_s, double seconds)
{
    pthread_mutex_lock(&lock);
    int i = 0;
    while (i < n_queues && queues[i].handle != handle)
        i++;
    if (i == QUEUES_MAX)
        abort();
    if (i == n_queues)
        queues[n_queues++].handle = handle;
    const double end_s = MAX(queues[i].busy_until_s, from_s) + seconds;
    queues[i].busy_until_s = end_s;
    pthread_mutex_unlock(&lock);
    return end_s;
}

static double busy_until_s(void *handle)
{
    return enqueue(handle, 0, 0);
}

/* -- For the benchmark ------------------------------------------------------------------------- */

/* Queues kernels in the default stream. Returns their end, in seconds of CLOCK_MONOTONIC. */
double gpu_clock_launch(double seconds)
{
    return enqueue(NULL, now_s(), seconds);
}

void gpu_clock_set_bus(double bytes_per_s)
{
    bus_bytes_per_s = bytes_per_s;
}

/* A real copy takes no CPU time. A skipped one does not either, but its target keeps its bytes. */
void gpu_clock_skip_copies(bool skips)
{
    skips_copies = skips;
}

/* Gives the large pinned blocks the bytes that the skipped copies will seem to deliver. */
void gpu_clock_fill_pinned(const char *noise, size_t noise_bytes)
{
    for (int i = 0; i < n_pinned_blocks; i++) {
        const size_t bytes = pinned_blocks[i].bytes;
        for (size_t at = 0; at < bytes; at += noise_bytes)
            memcpy(pinned_blocks[i].data + at, noise, MIN(noise_bytes, bytes - at));
    }
}

/* -- CUDA -------------------------------------------------------------------------------------- */

int cudaHostAlloc(void **pointer, size_t bytes, unsigned flags)
{
    const int error = CALL_STAND_IN(pointer, bytes, flags);
    if (error == 0 && bytes >= LARGE_BLOCK_BYTES && n_pinned_blocks < PINNED_BLOCKS_MAX) {
        pinned_blocks[n_pinned_blocks].data = *pointer;
        pinned_blocks[n_pinned_blocks++].bytes = bytes;
    }
    return error;
}

int cudaMemcpyAsync(void *target, const void *source, size_t bytes, int kind, void *stream)
{
    const double bytes_per_s = kind == DEVICE_TO_DEVICE ? DEVICE_BYTES_PER_S : bus_bytes_per_s;
    enqueue(stream, now_s(), COPY_S + (double)bytes / bytes_per_s);
    if (skips_copies && bytes > SMALL_COPY_BYTES)
        return 0;
    return CALL_STAND_IN(target, source, bytes, kind, stream);
}

int cudaEventRecord(void *event, void *stream)
{
    enqueue(event, busy_until_s(stream), 0);
    return CALL_STAND_IN(event, stream);
}

int cudaStreamWaitEvent(void *stream, void *event, unsigned flags)
{
    enqueue(stream, busy_until_s(event), 0);
    return CALL_STAND_IN(stream, event, flags);
}

int cudaEventSynchronize(void *event)
{
    sleep_until(busy_until_s(event));
    return CALL_STAND_IN(event);
}

int cudaStreamSynchronize(void *stream)
{
    sleep_until(busy_until_s(stream));
    return CALL_STAND_IN(stream);
}

int cudaDeviceSynchronize(void)
{
    sleep_until(busy_until_s(NULL));
    return CALL_STAND_IN();
}
