/* For LD_PRELOAD: fdatasync() blocks while the file $GRADFOLD_TEST_DISK_HANGS exists. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd)
{
    const char *path = getenv("GRADFOLD_TEST_DISK_HANGS");
    while (path != NULL && access(path, F_OK) == 0)
        usleep(10 * 1000);
    return (int)syscall(SYS_fdatasync, fd);
}
