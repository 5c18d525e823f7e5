/* Counts the workers of a job that share one limit of memory, such as a machine or a container.
 *
 * Each worker binds an abstract Unix socket, whose name contains the job, the limit's control group,
 * the worker's `gradfold worker` command, and the number of workers of that command. The kernel lists
 * these names, and removes one when its worker dies, so nothing is left behind.
 *
 * A command counts with all its workers as soon as one of them has a socket, and until the last one
 * has ended. Workers in a different network namespace are not counted. */
#pragma once

#include <stdint.h>

struct neighbors {
    int fd;          /* the worker's socket; -1: it has none */
    char prefix[48]; /* of the names of all these workers */
    unsigned n_own;  /* workers of this worker's command, or 1 without a command */
};

/* Never fails: without a socket, the worker knows only the workers of its own command. */
void neighbors_join(struct neighbors *neighbors, const char *job, uint64_t group_id);
void neighbors_leave(struct neighbors *neighbors);

/* Includes this worker. */
unsigned neighbors_count(const struct neighbors *neighbors);
