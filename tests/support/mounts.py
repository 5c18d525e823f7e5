"""Makes a directory look like a mount to the processes that preload a small library."""

import subprocess

NFS, FUSE = 0x6969, 0x65735546

_SOURCE = r"""
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <libgen.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static int is_mounted(const char *path)
{
    return strncmp(path, MOUNT, strlen(MOUNT)) == 0;
}

static _Thread_local char path[4096]; /* of the last is_open_on_mount() */

static int is_open_on_mount(int fd)
{
    char link[40];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    memset(path, 0, sizeof path);
    return readlink(link, path, sizeof path - 1) > 0 && is_mounted(path);
}

static long bytes_in_directory(const char *directory)
{
    long bytes = 0;
    struct stat file;
    DIR *names = opendir(directory);
    for (struct dirent *name; (name = readdir(names)) != NULL;)
        if (fstatat(dirfd(names), name->d_name, &file, 0) == 0 && S_ISREG(file.st_mode))
            bytes += file.st_size;
    closedir(names);
    return bytes;
}

#define STATFS(function, File, Status, test)                \
    int function(File file, struct Status *status)          \
    {                                                       \
        const int result = REAL(function)(file, status);    \
        if (test(file))                                     \
            status->f_type = TYPE;                          \
        return result;                                      \
    }
STATFS(statfs, const char *, statfs, is_mounted)
STATFS(fstatfs, int, statfs, is_open_on_mount)
STATFS(fstatfs64, int, statfs64, is_open_on_mount)

size_t fwrite(const void *data, size_t size, size_t n, FILE *file)
{
    if (!is_open_on_mount(fileno(file)))
        return REAL(fwrite)(data, size, n, file);
    while (HANGS)
        pause();
    if (BYTES_PER_SECOND > 0)
        usleep(1e6 * size * n / BYTES_PER_SECOND);
    errno = ENOSPC;
    if (ROOM >= 0 && bytes_in_directory(dirname(path)) + (long)(size * n) > ROOM)
        return 0;
    return REAL(fwrite)(data, size, n, file);
}

int fsync(int fd)
{
    if (SYNC_ERROR == 0 || !is_open_on_mount(fd))
        return REAL(fsync)(fd);
    errno = SYNC_ERROR;
    return -1;
}

int unlink(const char *name)
{
    if (DELETION_ERROR == 0 || !is_mounted(name))
        return REAL(unlink)(name);
    errno = DELETION_ERROR;
    return -1;
}
"""

_NO_FAULTS = {"hangs": 0, "bytes_per_second": 0, "room": -1, "sync_error": 0, "deletion_error": 0}


def imitate(directory, kind, **faults):
    """Creates the directory, and returns the variables for a process. faults: see _NO_FAULTS."""
    directory.mkdir(0o700, exist_ok=True)
    library = directory.with_suffix(".so")
    macros = [f'-DMOUNT="{directory}"', f"-DTYPE={kind}"]
    macros += [f"-D{name.upper()}={int(value)}" for name, value in (_NO_FAULTS | faults).items()]
    command = ["cc", "-shared", "-fPIC", *macros, "-xc", "-", "-o", library, "-ldl"]
    subprocess.run(command, input=_SOURCE, text=True, check=True)
    return {"LD_PRELOAD": str(library)}
