"""Makes a directory look like a mount to the processes that preload a small library."""

import subprocess

NFS, FUSE = 0x6969, 0x65735546

_SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <sys/vfs.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static int is_mounted(const char *path)
{
    return strncmp(path, MOUNT, strlen(MOUNT)) == 0;
}

static int is_open_on_mount(int fd)
{
    char link[40], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && is_mounted(path);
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
    while (HANGS && is_open_on_mount(fileno(file)))
        pause();
    return REAL(fwrite)(data, size, n, file);
}
"""


def imitate(directory, kind, hangs=False):
    """Creates the directory, and returns the variables for a process. hangs: no write returns."""
    directory.mkdir(0o700, exist_ok=True)
    library = directory.with_suffix(".so")
    macros = [f'-DMOUNT="{directory}"', f"-DTYPE={kind}", f"-DHANGS={int(hangs)}"]
    command = ["cc", "-shared", "-fPIC", *macros, "-xc", "-", "-o", library, "-ldl"]
    subprocess.run(command, input=_SOURCE, text=True, check=True)
    return {"LD_PRELOAD": str(library)}
