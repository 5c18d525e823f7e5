/* gradfoldd --private: a server for the ranks of one training, which ends with those ranks.
 *
 *   1. main.c makes a folder in /tmp for the socket, a new token and the file "ranks". It prints the
 *      folder's path when the server is ready.
 *   2. Rank N of this machine takes a POSIX lock on byte N of that file, and then writes 'R' there.
 *      It writes 'L' when it leaves. Such a lock belongs to no thread, and no fork inherits it.
 *   3. An 'R' without a lock is a rank that has died. The server reports all of them in each
 *      answer to Hello, so the ranks of all machines can name them.
 *   4. After its last rank, the server stops as soon as no other machine is connected.
 *
 * What can go wrong:
 *   2  the parent process dies before it has registered: the server stops
 *   4  a fork of a dead rank, or a machine that has vanished, keeps a connection: the wait is bounded
 *   4  a scheduler sends SIGTERM to all processes: the server ignores it, because the ranks need
 *      collectives to save their checkpoint */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

enum {
    PRIVATE_RANKS_MAX = 4096, /* the largest world size of a communicator */
    PRIVATE_POLL_MS = 20 /* torchrun kills the other ranks about 100 ms after the first death */
};

struct private_ranks {
    int fd;              /* the file "ranks" */
    pid_t parent;        /* the process that has started the server */
    uint64_t running_ms; /* when a rank was last seen running */
    /* The ranks that have died. The earliest comes first: it may have caused the other deaths. */
    uint32_t dead[PRIVATE_RANKS_MAX];
    size_t n_dead;
};

/* Creates the file in the folder. Returns false, with errno, if that fails. */
bool private_ranks_open(struct private_ranks *ranks, int folder_fd);

/* Appends to `dead`. Returns true while the server is needed. */
bool private_ranks_poll(struct private_ranks *ranks, bool has_remote_clients, uint64_t now_ms);
