/* The file of a listening Unix socket. */
#pragma once

#include <stdbool.h>
#include <sys/types.h>

#include "base/error.h"
#include "base/must.h"

enum {
    UNIX_PATH_MAX = 108 /* the kernel's limit, with the final NUL */
};

struct unix_file {
    char path[UNIX_PATH_MAX]; /* "": there is no file */
    dev_t device;
    ino_t inode;
    mode_t mode; /* the mode that the file has got */
    gid_t group;
};

/* Binds a new non-blocking socket to the path, gives the file this mode, and listens. The socket
 * file of a killed server is replaced. CODE_INVALID_ARGUMENT: the path is too long.
 * CODE_UNAVAILABLE: another server listens there, the file is no socket, or the system refuses.
 * has_other_users: if the kernel cannot refuse descriptors, only the file's owner may connect. */
MUST_USE enum code unix_file_listen(struct unix_file *file, const char *path, mode_t mode,
                                    bool has_other_users, int backlog, int *fd,
                                    struct error *error);

/* Removes the file, unless another server has replaced it. A second call is harmless. */
void unix_file_remove(struct unix_file *file);
