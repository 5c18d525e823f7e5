#include "private.h"

#include <fcntl.h>
#include <unistd.h>

enum {
    RANK_RUNNING = 'R',
    LINGER_AFTER_DEATH_MS = 10 * 1000, /* time for other machines to ask who has died */
    LINGER_MS = 30 * 60 * 1000,        /* PyTorch's default timeout of a collective */
};

bool private_ranks_open(struct private_ranks *ranks, int folder_fd)
{
    *ranks = (struct private_ranks){.parent = getppid()};
    ranks->fd = openat(folder_fd, "ranks", O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    return ranks->fd >= 0;
}

static bool rank_holds_lock(int fd, int rank)
{
    struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = rank, .l_len = 1};
    return fcntl(fd, F_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
}

/* Reads the state again, because the rank may have left just before its lock was tested. */
static bool rank_has_died(int fd, int rank)
{
    char state;
    return pread(fd, &state, 1, rank) == 1 && state == RANK_RUNNING;
}

static void note_death(struct private_ranks *ranks, uint32_t rank)
{
    for (size_t i = 0; i < ranks->n_dead; i++)
        if (ranks->dead[i] == rank)
            return;
    ranks->dead[ranks->n_dead++] = rank;
}

bool private_ranks_poll(struct private_ranks *ranks, bool has_remote_clients, uint64_t now_ms)
{
    char states[PRIVATE_RANKS_MAX];
    const ssize_t n = pread(ranks->fd, states, sizeof states, 0);
    if (n <= 0) /* no rank has registered yet */
        return getppid() == ranks->parent;
    bool is_any_running = false;
    for (int rank = 0; rank < n; rank++) {
        if (states[rank] != RANK_RUNNING)
            continue;
        if (rank_holds_lock(ranks->fd, rank))
            is_any_running = true;
        else if (rank_has_died(ranks->fd, rank))
            note_death(ranks, (uint32_t)rank);
    }
    if (is_any_running || ranks->running_ms == 0)
        ranks->running_ms = now_ms;
    const uint64_t linger_ms = ranks->n_dead == 0 ? LINGER_MS : LINGER_AFTER_DEATH_MS;
    return is_any_running || (has_remote_clients && now_ms - ranks->running_ms < linger_ms);
}
