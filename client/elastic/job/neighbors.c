#include "elastic/job/neighbors.h"

#include <inttypes.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "base/body_hash.h"
#include "base/settings.h"

enum {
    NEIGHBORS_MAX = 1024 /* any user can bind such a name, so the count needs a bound */
};

/* `gradfold worker` sets both variables. The directory is different for each command. */
static uint64_t find_command(uint64_t socket_id, unsigned *n_workers)
{
    const char *directory = setting_text(SETTING_WORKER_REPORTS);
    const uint64_t count = setting_number(SETTING_WORKER_COUNT, 0);
    *n_workers = 1;
    if (directory == NULL || count == 0)
        return socket_id;
    *n_workers = (unsigned)MIN(count, NEIGHBORS_MAX);
    return xxh3(directory, strlen(directory), 0);
}

void neighbors_join(struct neighbors *neighbors, const char *job, uint64_t group_id)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    struct stat status = {0};
    snprintf(neighbors->prefix, sizeof neighbors->prefix, "gradfold-worker/%016" PRIx64 "/",
             xxh3(job, strlen(job), group_id));
    neighbors->fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0); /* it never listens */
    fstat(neighbors->fd, &status);
    const uint64_t socket_id = status.st_ino;
    const uint64_t command = find_command(socket_id, &neighbors->n_own);
    const int n =
        snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "%s%" PRIx64 "/%u/%" PRIx64,
                 neighbors->prefix, command, neighbors->n_own, socket_id);
    const size_t length = offsetof(struct sockaddr_un, sun_path) + 1 + (size_t)n;
    if (bind(neighbors->fd, (const struct sockaddr *)&address, (socklen_t)length) != 0)
        neighbors_leave(neighbors);
}

void neighbors_leave(struct neighbors *neighbors)
{
    if (neighbors->fd >= 0)
        close(neighbors->fd);
    neighbors->fd = -1;
}

static bool has_command(const uint64_t *commands, size_t n, uint64_t command)
{
    for (size_t i = 0; i < n; i++)
        if (commands[i] == command)
            return true;
    return false;
}

unsigned neighbors_count(const struct neighbors *neighbors)
{
    uint64_t commands[NEIGHBORS_MAX];
    size_t n_commands = 0;
    unsigned long workers = 0;
    char line[256];
    FILE *sockets = fopen("/proc/net/unix", "re");
    if (sockets == NULL)
        return neighbors->n_own;
    while (n_commands < NEIGHBORS_MAX && fgets(line, sizeof line, sockets) != NULL) {
        char *name = strstr(line, neighbors->prefix);
        if (name == NULL)
            continue;
        const uint64_t command = strtoull(name + strlen(neighbors->prefix), &name, 16);
        if (*name != '/' || has_command(commands, n_commands, command))
            continue;
        commands[n_commands++] = command;
        const unsigned long count = strtoul(name + 1, NULL, 10);
        workers += MIN(count, NEIGHBORS_MAX);
    }
    fclose(sockets);
    return (unsigned)MIN(MAX(workers, neighbors->n_own), NEIGHBORS_MAX);
}
