/* For LD_PRELOAD: fdatasync() blocks while the file $GRADFOLD_TEST_DISK_HANGS exists. With
 * $GRADFOLD_TEST_SLOW_SYNCS, it takes at least 10 ms.
 * pwrite() blocks while the file $GRADFOLD_TEST_WRITES_HANG exists. It gives that file one byte,
 * so that a test can wait for the write.
 * With $GRADFOLD_TEST_KILL_AT="L W", the process is killed in the Wth write after the Lth long one. */
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd)
{
    const char *path = getenv("GRADFOLD_TEST_DISK_HANGS");
    while (path != NULL && access(path, F_OK) == 0)
        usleep(10 * 1000);
    if (getenv("GRADFOLD_TEST_SLOW_SYNCS") != NULL)
        usleep(10 * 1000);
    return (int)syscall(SYS_fdatasync, fd);
}

static void count_write(size_t bytes)
{
    static atomic_long long_writes, later_writes;
    char *plan = getenv("GRADFOLD_TEST_KILL_AT");
    if (plan == nullptr)
        return;
    if (long_writes < strtol(plan, &plan, 10))
        long_writes += bytes >= 512 << 10;
    else if (++later_writes == strtol(plan, nullptr, 10))
        raise(SIGKILL);
}

ssize_t pwrite(int fd, const void *from, size_t bytes, off_t at)
{
    count_write(bytes);
    const char *path = getenv("GRADFOLD_TEST_WRITES_HANG");
    while (path != NULL && truncate(path, 1) == 0)
        usleep(10 * 1000);
    return syscall(SYS_pwrite64, fd, from, bytes, at);
}
