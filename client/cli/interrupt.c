#include "interrupt.h"

#include <errno.h>
#include <signal.h>
#include <stddef.h>
#include <time.h>

static const int interrupt_signals[] = {SIGINT, SIGTERM, SIGHUP};

static volatile sig_atomic_t came;

static void interrupt_note(int number)
{
    (void)number;
    came = 1;
}

void interrupt_catch(void)
{
    /* A signal must not make a write to the terminal fail. ppoll() is never restarted. */
    struct sigaction action = {.sa_handler = interrupt_note, .sa_flags = SA_RESTART};
    for (int i = 0; i < 3; i++)
        sigaction(interrupt_signals[i], &action, NULL);
}

bool interrupt_came(void)
{
    return came != 0;
}

/* ppoll() unblocks the signals only while it waits. So no signal is lost between the test of
 * `came` and the wait. */
int interrupt_poll(struct pollfd *fds, nfds_t n, int ms)
{
    sigset_t blocked;
    sigset_t before;
    const struct timespec timeout = {.tv_sec = ms / 1000, .tv_nsec = ms % 1000 * 1000000L};
    sigemptyset(&blocked);
    for (int i = 0; i < 3; i++)
        sigaddset(&blocked, interrupt_signals[i]);
    sigprocmask(SIG_BLOCK, &blocked, &before);
    errno = EINTR;
    int ready = came ? -1 : ppoll(fds, n, ms < 0 ? NULL : &timeout, &before);
    sigprocmask(SIG_SETMASK, &before, NULL);
    return came ? -1 : ready;
}
