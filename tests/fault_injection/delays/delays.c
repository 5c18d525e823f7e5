/* Delays threads at random, so that rare orders of events become frequent.
 *
 *   LD_PRELOAD=build/tsan/bin/tests/libdelays.so build/tsan/bin/tests/test_client_servers
 *
 * A thread may sleep when it starts, and before and after it uses a socket, waits for events,
 * closes a descriptor or unlocks a mutex. ThreadSanitizer then sees races that otherwise take
 * hundreds of runs. */
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum {
    SLEEP_ONE_IN = 24,
    LONG_ONE_IN = 10, /* of the sleeps */
    SHORT_NS = 300 * 1000,
    LONG_NS = 8 * 1000 * 1000
};

/* The generator xorshift64. */
static uint64_t random_next(void)
{
    static _Thread_local uint64_t state;
    if (state == 0) {
        struct timespec now;
        clock_gettime(CLOCK_MONOTONIC, &now);
        state = ((uint64_t)now.tv_nsec << 24 ^ (uint64_t)gettid()) | 1;
    }
    state ^= state << 13;
    state ^= state >> 7;
    state ^= state << 17;
    return state >> 16;
}

static void maybe_sleep(void)
{
    int error = errno;
    if (random_next() % SLEEP_ONE_IN == 0) {
        uint64_t longest = random_next() % LONG_ONE_IN == 0 ? LONG_NS : SHORT_NS;
        struct timespec time = {.tv_nsec = (long)(random_next() % longest)};
        syscall(SYS_nanosleep, &time, NULL); /* sanitizers replace nanosleep() */
    }
    errno = error;
}

/* Defines the function again. It calls the one that the program would have called. */
#define DELAYED(type, name, parameters, arguments)         \
    type name parameters                                   \
    {                                                      \
        static void *_Atomic next;                         \
        if (next == NULL)                                  \
            next = dlsym(RTLD_NEXT, #name);                \
        maybe_sleep();                                     \
        type result = ((type(*) parameters)next)arguments; \
        maybe_sleep();                                     \
        return result;                                     \
    }

DELAYED(ssize_t, recv, (int fd, void *to, size_t n, int flags), (fd, to, n, flags))
DELAYED(ssize_t, send, (int fd, const void *from, size_t n, int flags), (fd, from, n, flags))
DELAYED(ssize_t, recvmsg, (int fd, struct msghdr *message, int flags), (fd, message, flags))
DELAYED(ssize_t, sendmsg, (int fd, const struct msghdr *message, int flags), (fd, message, flags))
DELAYED(int, connect, (int fd, const struct sockaddr *to, socklen_t n), (fd, to, n))
DELAYED(int, accept4, (int fd, struct sockaddr *from, socklen_t *n, int flags),
        (fd, from, n, flags))
DELAYED(int, shutdown, (int fd, int how), (fd, how))
DELAYED(int, close, (int fd), (fd))
DELAYED(int, poll, (struct pollfd * fds, nfds_t n, int ms), (fds, n, ms))
DELAYED(int, epoll_wait, (int fd, struct epoll_event *events, int n, int ms), (fd, events, n, ms))
DELAYED(int, epoll_pwait,
        (int fd, struct epoll_event *events, int n, int ms, const sigset_t *signals),
        (fd, events, n, ms, signals))
DELAYED(int, pthread_mutex_unlock, (pthread_mutex_t * mutex), (mutex))

struct start {
    void *(*function)(void *);
    void *context;
};

static void *start_late(void *data)
{
    struct start start = *(struct start *)data;
    free(data);
    for (int i = 0; i < SLEEP_ONE_IN / 2; i++)
        maybe_sleep();
    return start.function(start.context);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*function)(void *),
                   void *context)
{
    int (*next)(pthread_t *, const pthread_attr_t *, void *(*)(void *), void *) =
        (int (*)(pthread_t *, const pthread_attr_t *, void *(*)(void *), void *))dlsym(
            RTLD_NEXT, "pthread_create");
    struct start *start = malloc(sizeof *start);
    if (start == NULL)
        return EAGAIN;
    *start = (struct start){function, context};
    int error = next(thread, attributes, start_late, start);
    if (error != 0)
        free(start);
    return error;
}
