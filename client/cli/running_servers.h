/* The jobs of `gradfold worker` for this user on this machine, and their servers.
 *
 * Each job has a link $XDG_STATE_HOME/gradfold/running/HOSTNAME@JOB@PORT to its directory, which
 * job_directory.py describes. Machines can share a home directory, and a link remains after the
 * server has stopped. So only links of this host count, and a server runs only if its port is open. */
#pragma once

#include <limits.h>
#include <stdbool.h>
#include <stddef.h>

#include "base/command_line.h"

enum {
    RUNNING_SERVERS_MAX = 16,
    RUNNING_ADDRESSES_MAX = 8,
    RUNNING_ADDRESS_ROOM = 64
};

struct job_directory {
    char job[NAME_MAX + 1];
    char path[PATH_MAX];        /* has the secret and the list of members */
    char server_path[PATH_MAX]; /* has the server's state, key and ports; usually equals `path` */
    char link[PATH_MAX];        /* that leads to `path`; "": there is none */
    bool is_home_remote;        /* so the server's directory is in $TMPDIR */
};

struct job_directories {
    size_t n;
    struct job_directory one[RUNNING_SERVERS_MAX];
};

/* Finds the newest directory of a job that is not deleted. job NULL: of each job. */
void job_directories_find(struct job_directories *all, const char *job);

/* The checkpoint folder of a job whose home is remote. */
void home_checkpoint_folder(char path[static PATH_MAX]);

struct running_server {
    struct job_directory directory;
    char listen[RUNNING_ADDRESSES_MAX][RUNNING_ADDRESS_ROOM]; /* the first one is on 127.0.0.1 */
    size_t n_listen;
};

struct running_servers {
    size_t n;
    struct running_server one[RUNNING_SERVERS_MAX];
};

void running_servers_find(struct running_servers *all);

/* Adds a server that has no link to the results of running_servers_find(). */
void running_servers_add(const struct running_server *server);

/* Returns false if the file in the server's directory is missing, or has no address. */
bool running_server_read_ports(struct running_server *server, const char *name);

/* Both return NULL if there is no such server. */
const struct running_server *running_server_at(const struct running_servers *all,
                                               const char *address);
const struct running_server *running_server_of_job(const struct running_servers *all,
                                                   const char *job);

/* Is the address on this machine, by its text? */
bool address_is_local(const char *address);

/* Does any program listen on 127.0.0.1, at the port of this address? */
bool port_is_open(const char *address);

/* Is the command about the servers of `gradfold worker` on this machine? It is if it has no address,
 * and no other server has the default port. */
bool command_means_own_servers(const struct command_line *line,
                               const struct running_servers *running);
