#include "lossless/cores.h"

#include <ctype.h>
#include <fcntl.h>
#include <sched.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
    STAT_BYTES = 16 << 10, /* enough for 200 cores. Further ones count as busy */
    /* Column of the idle time in a core's line of /proc/stat, after its name. */
    IDLE_COLUMN = 4
};

/* Reads the beginning of a file. The text is empty after an error. */
static char *read_beginning(const char *path, char *text, size_t size)
{
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    const ssize_t n = fd < 0 ? 0 : read(fd, text, size - 1);
    if (fd >= 0)
        close(fd);
    text[n > 0 ? n : 0] = '\0';
    return text;
}

/* Without a quota, the files of a container have "max" and "-1". */
static bool has_cpu_quota(void)
{
    char text[2];
    return isdigit((unsigned char)*read_beginning("/sys/fs/cgroup/cpu.max", text, sizeof text)) ||
           isdigit((unsigned char)*read_beginning("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", text,
                                                  sizeof text));
}

static uint64_t read_idle_ns(void)
{
    char text[STAT_BYTES];
    cpu_set_t allowed;
    const long ticks_a_second = sysconf(_SC_CLK_TCK);
    if (ticks_a_second <= 0 || has_cpu_quota() ||
        sched_getaffinity(0, sizeof allowed, &allowed) != 0)
        return 0;
    uint64_t ticks = 0;
    char *at = read_beginning("/proc/stat", text, sizeof text);
    while ((at = strstr(at, "\ncpu"))) {
        const size_t core = strtoul(at + strlen("\ncpu"), &at, 10);
        uint64_t value = 0;
        for (int column = 0; column < IDLE_COLUMN; column++)
            value = strtoull(at, &at, 10);
        if (*at == ' ' && core < CPU_SETSIZE && CPU_ISSET(core, &allowed))
            ticks += value;
    }
    return ticks * (uint64_t)(1000000000 / ticks_a_second);
}

struct core_times cores_read_times(void)
{
    char text[80];
    char *at = read_beginning("/proc/thread-self/schedstat", text, sizeof text);
    struct core_times times = {.idle_ns = read_idle_ns()};
    times.running_ns = strtoull(at, &at, 10);
    times.delayed_ns = strtoull(at, &at, 10);
    return times;
}
