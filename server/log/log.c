#include "log/log.h"

#include <errno.h>
#include <poll.h>
#include <unistd.h>

#include "log/line.h"

enum {
    LINES_BURST = 300,
    LINES_A_SECOND = 10
};

static void wall_clock(struct timespec *now)
{
    clock_gettime(CLOCK_REALTIME, now);
}

void log_init(struct log *log, int fd, enum log_level level, enum log_format format)
{
    *log = (struct log){.fd = fd, .level = level, .format = format, .clock = wall_clock};
    pthread_mutex_init(&log->writing, NULL);
}

bool log_wants(const struct log *log, enum log_level level)
{
    return log != NULL && level <= log->level;
}

bool log_takes(struct log *log, enum log_level level)
{
    return log_wants(log, level) &&
           (level == LOG_LEVEL_ERROR || atomic_fetch_add(&log->caused, 1) < LINES_BURST);
}

void log_count(struct log *log)
{
    if (log == NULL)
        return;
    unsigned n = atomic_load(&log->caused);
    unsigned left_out = n > LINES_BURST ? n - LINES_BURST : 0;
    unsigned written = n - left_out;
    atomic_fetch_sub(&log->caused,
                     left_out + (written < LINES_A_SECOND ? written : LINES_A_SECOND));
    if (left_out > 0)
        log_warn(log, LOG_GROUP_NET, "clients have caused too many log lines; some are dropped",
                 LOG_UINT("suppressed", left_out));
}

/* Can the descriptor take bytes now? A write to a full pipe would block the server. O_NONBLOCK is
 * no solution, because it would also change the descriptor of the parent process. */
static bool takes_bytes(int fd)
{
    struct pollfd ask = {.fd = fd, .events = POLLOUT};
    int n = poll(&ask, 1, 0);
    return n == 1 && (ask.revents & POLLOUT) != 0 && (ask.revents & POLLERR) == 0;
}

/* Returns true if all bytes were written. */
static bool write_once(struct log *log, const char *bytes, size_t n)
{
    if (!takes_bytes(log->fd))
        return false;
    ssize_t done;
    do {
        done = write(log->fd, bytes, n);
    } while (done < 0 && errno == EINTR);
    if (done > 0 && (size_t)done < n)
        atomic_store(&log->torn, true);
    return done == (ssize_t)n;
}

void log_write(struct log *log, enum log_level level, enum log_group group, const char *message,
               const struct log_field *fields)
{
    if (!log_wants(log, level))
        return;
    int saved = errno; /* callers may log before they read errno */
    struct timespec now;
    log->clock(&now);
    struct line line;
    line_make(&line, log->format, &now, level, group, message, fields);
    /* Without the lock, two threads could find room for one line, and both would write. */
    pthread_mutex_lock(&log->writing);
    if (atomic_exchange(&log->torn, false) && !write_once(log, "\n", 1))
        atomic_store(&log->torn, true);
    if (!write_once(log, line.bytes, line.length))
        atomic_fetch_add(&log->lost, 1);
    pthread_mutex_unlock(&log->writing);
    errno = saved;
}
