/* A server that is killed leaves the file of its socket behind. The next server replaces the
 * file if nobody accepts connections there.
 *
 * The kernel closes a client's descriptors in the thread that reads or closes the connection. That
 * can take as long as the client likes. So the server lets the kernel refuse descriptors. */
#include "net/unix_file.h"

#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#ifndef SO_PASSRIGHTS
#define SO_PASSRIGHTS 83 /* since Linux 6.16 */
#endif

_Static_assert(UNIX_PATH_MAX == sizeof(((struct sockaddr_un *)0)->sun_path),
               "UNIX_PATH_MAX is the size of sun_path");

static int unix_socket(void)
{
    return socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
}

/* Returns why the file must not be replaced. NULL: no server listens there. */
static const char *why_in_use(const struct sockaddr_un *address)
{
    struct stat file;
    if (lstat(address->sun_path, &file) == 0 && !S_ISSOCK(file.st_mode))
        return "the file exists and is not a socket";
    int fd = unix_socket();
    if (fd < 0)
        return strerror(errno);
    int reason = connect(fd, (const struct sockaddr *)address, sizeof *address) == 0 ? 0 : errno;
    close(fd);
    if (reason == 0 || reason == EAGAIN) /* EAGAIN: its queue is full */
        return "another server listens there";
    return reason == ECONNREFUSED || reason == ENOENT ? NULL : strerror(reason);
}

/* Returns why the socket cannot be bound, or NULL. */
static const char *bind_to(int fd, const struct sockaddr_un *address)
{
    if (bind(fd, (const struct sockaddr *)address, sizeof *address) == 0)
        return NULL;
    const char *why = errno == EADDRINUSE ? why_in_use(address) : strerror(errno);
    if (why != NULL)
        return why;
    unlink(address->sun_path);
    return bind(fd, (const struct sockaddr *)address, sizeof *address) == 0 ? NULL
                                                                            : strerror(errno);
}

enum code unix_file_listen(struct unix_file *file, const char *path, mode_t mode,
                           bool has_other_users, int backlog, int *fd, struct error *error)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    size_t n = strlen(path);
    if (n >= sizeof address.sun_path)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "cannot listen on unix:%s: the path has %zu bytes; the limit is %zu", path,
                         n, sizeof address.sun_path - 1);
    memcpy(address.sun_path, path, n + 1);
    struct stat now;
    *fd = unix_socket();
    if (*fd < 0)
        return error_system(error, "listen on unix:%s", path);
    if (setsockopt(*fd, SOL_SOCKET, SO_PASSRIGHTS, &(int){0}, sizeof(int)) != 0 && has_other_users)
        mode &= S_IRWXU;
    fchmod(*fd, mode); /* bind() creates the file with at most this mode */
    const char *why = bind_to(*fd, &address);
    if (why == NULL && chmod(path, mode) == 0 && listen(*fd, backlog) == 0 &&
        stat(path, &now) == 0) {
        *file = (struct unix_file){
            .device = now.st_dev, .inode = now.st_ino, .mode = mode, .group = now.st_gid};
        memcpy(file->path, path, n + 1);
        return CODE_OK;
    }
    error_set(error, CODE_UNAVAILABLE, "cannot listen on unix:%s: %s", path,
              why ? why : strerror(errno));
    if (why == NULL)
        unlink(path);
    close(*fd);
    *fd = -1;
    return CODE_UNAVAILABLE;
}

void unix_file_remove(struct unix_file *file)
{
    struct stat now;
    bool ours = file->path[0] && stat(file->path, &now) == 0 && now.st_dev == file->device &&
                now.st_ino == file->inode;
    if (ours)
        unlink(file->path);
    file->path[0] = '\0';
}
