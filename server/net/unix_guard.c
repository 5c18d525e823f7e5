/* The kernel closes a client's descriptors in the thread that reads or closes the connection. If
 * one is a socket with SO_LINGER, the thread waits as long as the client likes. But a signal ends
 * that wait. So a timer runs during both calls. */
#include "net/unix_guard.h"

#include <errno.h>
#include <signal.h>
#include <time.h>
#include <unistd.h>

static void on_alarm(int number)
{
    (void)number;
}

/* The timer repeats, because its first signal can come before the call that waits. */
static bool alarm_start(timer_t *timer)
{
    const struct itimerspec soon = {.it_value.tv_nsec = 100000, .it_interval.tv_nsec = 5000000};
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGURG};
    event._sigev_un._tid = gettid(); /* glibc 2.36 has no other name for this field */
    if (timer_create(CLOCK_MONOTONIC, &event, timer) != 0)
        return false;
    timer_settime(*timer, 0, &soon, NULL);
    return true;
}

static ssize_t guarded_read(struct stream *s, struct iovec *buffers, size_t n)
{
    struct msghdr message = {.msg_iov = buffers, .msg_iovlen = n};
    timer_t timer;
    if (!alarm_start(&timer))
        return -ENOMEM;
    const ssize_t got = recvmsg(s->fd, &message, 0);
    const ssize_t result = got < 0 ? -errno : message.msg_flags & MSG_CTRUNC ? -EPROTO : got;
    timer_delete(timer);
    s->received += result > 0 ? (uint64_t)result : 0;
    return result;
}

static void guarded_close(struct stream *s)
{
    timer_t timer;
    const bool has_timer = alarm_start(&timer);
    transport_unix_server.close(s);
    if (has_timer)
        timer_delete(timer);
}

void unix_guard(struct transport *transport)
{
    struct sigaction action = {.sa_handler = on_alarm, .sa_flags = SA_RESTART};
    sigaddset(&action.sa_mask, SIGURG);
    sigaction(SIGURG, &action, NULL);
    pthread_sigmask(SIG_UNBLOCK, &action.sa_mask, NULL);
    transport->read = guarded_read;
    transport->close = guarded_close;
}
