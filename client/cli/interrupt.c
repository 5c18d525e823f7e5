#include "interrupt.h"

#include <poll.h>
#include <signal.h>
#include <sys/signalfd.h>
#include <time.h>

static int signal_fd = -1; /* nobody reads it, so it stays readable after a signal */

double clock_seconds(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

void interrupt_catch(void)
{
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGINT);
    sigaddset(&signals, SIGTERM);
    sigaddset(&signals, SIGHUP);
    signal_fd = signalfd(-1, &signals, SFD_CLOEXEC);
    if (signal_fd >= 0)
        sigprocmask(SIG_BLOCK, &signals, NULL);
}

int interrupt_wait(int fd, int ms)
{
    struct pollfd fds[] = {{.fd = signal_fd, .events = POLLIN}, {.fd = fd, .events = POLLIN}};
    const int ready = poll(fds, 2, ms);
    return fds[0].revents != 0 ? -1 : ready;
}
