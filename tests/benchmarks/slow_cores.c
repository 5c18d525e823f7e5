/* For LD_PRELOAD: makes a few fast cores act as many slow ones. `cores` uses this library.
 *
 * With a slowdown of K, a thread that has used 1 ms of CPU time sleeps until K ms have passed. It
 * takes that sleep before each call that another thread could notice, such as a write or an unlock.
 * Clocks, timeouts and TCP's rates are scaled by the same K. So the program sees cores of the usual
 * speed, while the real cores are mostly idle and can serve any number of threads.
 *
 * The model has no limit of the memory bandwidth, no caches, and no time to wake a core. */
#include "slow_cores.h"

#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum {
    MACHINES_MAX = 16,
    CORES_MAX = 64,
    SECOND_NS = 1000 * 1000 * 1000,
    /* A sleep has a cost of its own, so a thread sleeps only for this much simulated time or more. */
    DEBT_NS = 400 * 1000,
    /* Reading a thread's CPU time is slow, so a thread does it at most once in this real time. */
    ACCOUNTING_GAP_NS = 50 * 1000,
    ENDLESS_SECONDS = 1000 * 1000, /* a longer timeout is not scaled, because it could overflow */
    /* gradfold compresses more if cores are idle. A machine without a limit reports so many. */
    IDLE_CORES = 4,
};

struct core_pool {
    _Atomic int64_t is_locked;
    int64_t free_at_ns[CORES_MAX];
};

/* The content of the file that all processes map. `cores` writes the first four fields, and reads
 * the next two. All times are real ones. */
struct simulation {
    int64_t slowdown;
    int64_t n_cores;            /* of a machine; 0: one for each thread */
    int64_t monotonic_start_ns; /* the simulated clocks equal the real ones at the start */
    int64_t realtime_start_ns;
    _Atomic int64_t cpu_us;   /* of all threads */
    _Atomic int64_t lateness; /* the sum of each piece of cpu_us times its delay in microseconds */
    struct core_pool machines[MACHINES_MAX];
};

struct thread_account {
    int64_t due_ns;       /* when the thread's work so far ends on a slow core */
    int64_t updated_ns;   /* when this account was updated; 0: the work so far is free */
    int64_t cpu_ns;       /* the thread's CPU time at that moment */
    int64_t n_blocks;     /* how often the thread had blocked at that moment */
    int64_t queued_ns;    /* how long the thread had waited for real cores at that moment */
    int64_t locked_at_ns; /* when the thread took its last mutex */
    int schedstat;        /* the open file /proc/thread-self/schedstat; 0: not open yet */
};

static struct simulation *simulation; /* NULL: the process runs in real time */
static struct core_pool *own_cores;
static __thread __attribute__((tls_model("initial-exec"))) struct thread_account account;

/* The C library's function of this name. */
#define REAL(name)                              \
    ({                                          \
        static __typeof__(name) *function;      \
        if (function == NULL)                   \
            function = dlsym(RTLD_NEXT, #name); \
        function;                               \
    })

static int64_t ns_of(const struct timespec *time)
{
    return time->tv_sec * SECOND_NS + time->tv_nsec;
}

static struct timespec timespec_of(int64_t ns)
{
    return (struct timespec){ns / SECOND_NS, ns % SECOND_NS};
}

static int64_t real_ns(clockid_t clock)
{
    struct timespec time;
    REAL(clock_gettime)(clock, &time);
    return ns_of(&time);
}

/* -- Charging a thread for its work -- */

static int64_t count_blocks(void)
{
    struct rusage usage;
    getrusage(RUSAGE_THREAD, &usage);
    return usage.ru_nvcsw;
}

/* Returns how long the thread has waited for a real core since the last call. */
static int64_t take_queued_ns(void)
{
    char text[80] = "", *second_field;
    if (account.schedstat == 0)
        account.schedstat = openat(AT_FDCWD, "/proc/thread-self/schedstat", O_RDONLY | O_CLOEXEC);
    if (pread(account.schedstat, text, sizeof text - 1, 0) <= 0)
        return 0;
    strtoll(text, &second_field, 10);
    const int64_t before_ns = account.queued_ns;
    account.queued_ns = strtoll(second_field, NULL, 10);
    return account.queued_ns - before_ns;
}

/* Of the cores that are free in time, the one that was idle for the shortest time is best, because
 * a thread that reports its work later may need the gap of another one. */
static bool is_better_core(int64_t free_at_ns, int64_t best_free_at_ns, int64_t ready_ns)
{
    if (best_free_at_ns > ready_ns)
        return free_at_ns < best_free_at_ns;
    return free_at_ns <= ready_ns && free_at_ns > best_free_at_ns;
}

/* Books a simulated core for work that is ready at ready_ns. Returns when that work ends. */
static int64_t book_core(int64_t ready_ns, int64_t length_ns)
{
    if (simulation->n_cores == 0)
        return ready_ns + length_ns;
    while (atomic_exchange(&own_cores->is_locked, true))
        sched_yield();
    int64_t *best = &own_cores->free_at_ns[0];
    for (int64_t core = 1; core < simulation->n_cores; core++)
        if (is_better_core(own_cores->free_at_ns[core], *best, ready_ns))
            best = &own_cores->free_at_ns[core];
    const int64_t end_ns = MAX(*best, ready_ns) + length_ns;
    *best = end_ns;
    atomic_store(&own_cores->is_locked, false);
    return end_ns;
}

/* Moves due_ns by the thread's work since the last update. Returns the CPU time of that work. */
static int64_t update_account(int64_t now_ns)
{
    const bool is_free = account.updated_ns == 0;
    const int64_t cpu_ns = real_ns(CLOCK_THREAD_CPUTIME_ID), n_blocks = count_blocks();
    const int64_t used_ns = is_free ? 0 : MAX(cpu_ns - account.cpu_ns, 0);
    account.cpu_ns = cpu_ns;
    /* After a blocking call, the work cannot have begun before the thread was woken. */
    if (is_free || n_blocks != account.n_blocks) {
        const int64_t woken_ns = now_ns - used_ns - take_queued_ns();
        const int64_t earliest_ns = is_free ? now_ns : account.updated_ns;
        account.due_ns = MAX(account.due_ns, MAX(woken_ns, earliest_ns));
        account.cpu_ns = real_ns(CLOCK_THREAD_CPUTIME_ID); /* reading the file is not charged */
    }
    account.due_ns = book_core(account.due_ns, used_ns * simulation->slowdown);
    account.n_blocks = n_blocks;
    account.updated_ns = now_ns;
    simulation->cpu_us += used_ns / 1000;
    simulation->lateness += used_ns / 1000 * (MAX(now_ns - account.due_ns, 0) / 1000);
    return used_ns;
}

static void sleep_until(int64_t end_ns)
{
    const struct timespec end = timespec_of(end_ns);
    syscall(SYS_clock_nanosleep, CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL);
    take_queued_ns();
    account.n_blocks = count_blocks();
    account.updated_ns = real_ns(CLOCK_MONOTONIC);
    account.cpu_ns = real_ns(CLOCK_THREAD_CPUTIME_ID);
}

/* Sleeps if a slow core would need more than debt_ns, in simulated time, to get here. */
static void pay_debt(int64_t debt_ns)
{
    const int64_t now_ns = real_ns(CLOCK_MONOTONIC);
    if (simulation == NULL || now_ns - account.updated_ns < ACCOUNTING_GAP_NS)
        return;
    const int saved_errno = errno;
    update_account(now_ns);
    if (account.due_ns - now_ns > debt_ns * simulation->slowdown)
        sleep_until(account.due_ns);
    errno = saved_errno;
}

/* Sleeps only for the work under the mutex. An older debt would block other threads for too long. */
static void pay_for_critical_section(void)
{
    const int64_t now_ns = real_ns(CLOCK_MONOTONIC);
    if (simulation == NULL || now_ns - account.updated_ns < ACCOUNTING_GAP_NS)
        return;
    const int saved_errno = errno;
    const int64_t used_ns = update_account(now_ns);
    const int64_t held_ns = MIN(now_ns - account.locked_at_ns, used_ns);
    if (held_ns > ACCOUNTING_GAP_NS && account.due_ns > now_ns)
        sleep_until(MIN(account.locked_at_ns + held_ns * simulation->slowdown, account.due_ns));
    errno = saved_errno;
}

void slow_cores_forget_work(void)
{
    account.updated_ns = 0;
}

void slow_cores_begin(const char *path, int machine)
{
    const int fd = openat(AT_FDCWD, path, O_RDWR);
    struct simulation *shared =
        mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED || machine >= MACHINES_MAX || shared->n_cores > CORES_MAX) {
        fprintf(stderr, "slow_cores: cannot use '%s' for machine %d\n", path, machine);
        exit(1);
    }
    close(fd);
    own_cores = &shared->machines[machine];
    simulation = shared->slowdown > 1 ? shared : NULL;
}

__attribute__((constructor)) static void begin_from_environment(void)
{
    const char *path = getenv("SLOW_CORES_FILE"), *machine = getenv("SLOW_CORES_MACHINE");
    if (path != NULL && machine != NULL)
        slow_cores_begin(path, atoi(machine));
}

/* -- Clocks and rates -- */

static bool is_simulated_clock(clockid_t clock)
{
    const bool is_monotonic = clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE;
    return simulation != NULL && (is_monotonic || clock == CLOCK_REALTIME);
}

static int64_t start_ns_of(clockid_t clock)
{
    return clock == CLOCK_REALTIME ? simulation->realtime_start_ns : simulation->monotonic_start_ns;
}

static struct timespec real_deadline(clockid_t clock, const struct timespec *deadline)
{
    if (!is_simulated_clock(clock))
        return *deadline;
    const int64_t start_ns = start_ns_of(clock);
    if (deadline->tv_sec > start_ns / SECOND_NS + ENDLESS_SECONDS)
        return *deadline;
    return timespec_of(start_ns + MAX(ns_of(deadline) - start_ns, 0) * simulation->slowdown);
}

static int real_timeout_ms(int ms)
{
    if (simulation == NULL || ms <= 0)
        return ms;
    return (int)MIN(ms * simulation->slowdown, INT32_MAX);
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
    if (!is_simulated_clock(clock))
        return REAL(clock_gettime)(clock, time);
    pay_debt(2 * DEBT_NS);
    const int64_t start_ns = start_ns_of(clock);
    *time = timespec_of(start_ns + (real_ns(clock) - start_ns) / simulation->slowdown);
    return 0;
}

int getsockopt(int fd, int level, int name, void *value, socklen_t *size)
{
    const int result = REAL(getsockopt)(fd, level, name, value, size);
    const bool is_tcp_info = result == 0 && level == IPPROTO_TCP && name == TCP_INFO;
    if (simulation != NULL && is_tcp_info && *size >= offsetof(struct tcp_info, tcpi_busy_time)) {
        struct tcp_info *info = value;
        info->tcpi_delivery_rate *= (uint64_t)simulation->slowdown;
        info->tcpi_rtt /= (uint32_t)simulation->slowdown;
        info->tcpi_min_rtt /= (uint32_t)simulation->slowdown;
    }
    return result;
}

/* The real /proc/stat would show the idle time of the real cores. */
static int open_simulated_stat(void)
{
    const int64_t real_elapsed_ns = real_ns(CLOCK_MONOTONIC) - simulation->monotonic_start_ns;
    const int64_t ticks = real_elapsed_ns / simulation->slowdown / (SECOND_NS / 100);
    const int64_t idle_cores = simulation->n_cores == 0 ? IDLE_CORES : 0;
    const int fd = memfd_create("stat", MFD_CLOEXEC);
    dprintf(fd, "cpu\ncpu0 0 0 0 %lld 0\n", (long long)(1 + idle_cores * ticks));
    lseek(fd, 0, SEEK_SET);
    return fd;
}

int open(const char *path, int flags, ...)
{
    va_list arguments;
    va_start(arguments, flags);
    const int mode = va_arg(arguments, int);
    va_end(arguments);
    if (simulation != NULL && strcmp(path, "/proc/stat") == 0)
        return open_simulated_stat();
    return openat(AT_FDCWD, path, flags, mode);
}

/* -- Calls that other threads notice, or that block -- */

#define PAID(call)                         \
    ({                                     \
        pay_debt(DEBT_NS);                 \
        const __auto_type result = (call); \
        pay_debt(DEBT_NS);                 \
        result;                            \
    })

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left)
{
    struct timespec real = *time;
    if (flags & TIMER_ABSTIME)
        real = real_deadline(clock, time);
    else if (simulation != NULL)
        real = timespec_of(ns_of(time) * simulation->slowdown);
    return PAID(REAL(clock_nanosleep)(clock, flags, &real, left));
}

int nanosleep(const struct timespec *time, struct timespec *left)
{
    errno = clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
    return errno == 0 ? 0 : -1;
}

int poll(struct pollfd *fds, nfds_t n, int ms)
{
    return PAID(REAL(poll)(fds, n, real_timeout_ms(ms)));
}

/* _FORTIFY_SOURCE replaces poll() by this function. */
int __poll_chk(struct pollfd *fds, nfds_t n, int ms, size_t bytes);
int __poll_chk(struct pollfd *fds, nfds_t n, int ms, size_t bytes)
{
    (void)bytes;
    return poll(fds, n, ms);
}

int epoll_wait(int fd, struct epoll_event *events, int n, int ms)
{
    return PAID(REAL(epoll_wait)(fd, events, n, real_timeout_ms(ms)));
}

int epoll_pwait(int fd, struct epoll_event *events, int n, int ms, const sigset_t *signals)
{
    return PAID(REAL(epoll_pwait)(fd, events, n, real_timeout_ms(ms), signals));
}

int eventfd_write(int fd, eventfd_t value)
{
    return PAID(REAL(eventfd_write)(fd, value));
}

ssize_t read(int fd, void *to, size_t bytes)
{
    return PAID(REAL(read)(fd, to, bytes));
}

ssize_t write(int fd, const void *from, size_t bytes)
{
    return PAID(REAL(write)(fd, from, bytes));
}

ssize_t readv(int fd, const struct iovec *pieces, int n)
{
    return PAID(REAL(readv)(fd, pieces, n));
}

ssize_t writev(int fd, const struct iovec *pieces, int n)
{
    return PAID(REAL(writev)(fd, pieces, n));
}

ssize_t recv(int fd, void *to, size_t bytes, int flags)
{
    return PAID(REAL(recv)(fd, to, bytes, flags));
}

ssize_t send(int fd, const void *from, size_t bytes, int flags)
{
    return PAID(REAL(send)(fd, from, bytes, flags));
}

ssize_t recvmsg(int fd, struct msghdr *message, int flags)
{
    return PAID(REAL(recvmsg)(fd, message, flags));
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
    return PAID(REAL(sendmsg)(fd, message, flags));
}

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex)
{
    return PAID(REAL(pthread_cond_wait)(condition, mutex));
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                           const struct timespec *deadline)
{
    /* The condition's clock cannot be read, but only a time since 1970 has 10^9 seconds. */
    const clockid_t clock = deadline->tv_sec > 1000000000 ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    const struct timespec real = real_deadline(clock, deadline);
    return PAID(REAL(pthread_cond_timedwait)(condition, mutex, &real));
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *deadline)
{
    const struct timespec real = real_deadline(clock, deadline);
    return PAID(REAL(pthread_cond_clockwait)(condition, mutex, clock, &real));
}

int pthread_mutex_lock(pthread_mutex_t *mutex)
{
    pay_debt(DEBT_NS);
    const int result = REAL(pthread_mutex_lock)(mutex);
    pay_debt(2 * DEBT_NS);
    account.locked_at_ns = real_ns(CLOCK_MONOTONIC);
    return result;
}

int pthread_mutex_unlock(pthread_mutex_t *mutex)
{
    pay_for_critical_section();
    return REAL(pthread_mutex_unlock)(mutex);
}
