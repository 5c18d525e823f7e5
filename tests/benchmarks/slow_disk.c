/* A library for LD_PRELOAD, which gives one process a disk of SLOW_DISK_MB megabytes a second.
 * The calls of pread() and pwrite() of all threads wait in one queue. An idle disk earns no credit.
 * tests/benchmarks/cost compiles this file itself, so that it can measure any build. */
#include <errno.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum {
    SECOND_NS = 1000 * 1000 * 1000
};

/* Returns when the disk will have transferred these bytes. */
static struct timespec enqueue(size_t bytes)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static int64_t idle_ns; /* when the queue becomes empty */
    const char *megabytes = getenv("SLOW_DISK_MB");
    if (megabytes == NULL)
        abort();
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    const int64_t now_ns = now.tv_sec * SECOND_NS + now.tv_nsec;
    const int64_t needed_ns = (int64_t)(1000 * (double)bytes / strtod(megabytes, NULL));
    pthread_mutex_lock(&lock);
    idle_ns = (idle_ns > now_ns ? idle_ns : now_ns) + needed_ns;
    const struct timespec end = {idle_ns / SECOND_NS, idle_ns % SECOND_NS};
    pthread_mutex_unlock(&lock);
    return end;
}

static ssize_t transfer(long call, int fd, const void *memory, size_t bytes, off_t at)
{
    const struct timespec end = enqueue(bytes);
    const ssize_t result = syscall(call, fd, memory, bytes, at);
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR)
        continue;
    return result;
}

ssize_t pread(int fd, void *to, size_t bytes, off_t at)
{
    return transfer(SYS_pread64, fd, to, bytes, at);
}

ssize_t pwrite(int fd, const void *from, size_t bytes, off_t at)
{
    return transfer(SYS_pwrite64, fd, from, bytes, at);
}
