/* The servers that `gradfold worker` runs for this user on this machine.
 *
 * Each has a link $XDG_STATE_HOME/gradfold/running/HOSTNAME@JOB@ADMINPORT to the directory of its
 * job, with the files server.ports and identity/root.token. Machines can share a home directory, and
 * a link remains after a kill. So only links of this host whose port is open are used. */
#pragma once

#include <limits.h>
#include <stdbool.h>
#include <stddef.h>

enum {
    RUNNING_SERVERS_MAX = 16,
    RUNNING_ADDRESSES_MAX = 8,
    RUNNING_ADDRESS_ROOM = 64
};

struct running_server {
    char job[NAME_MAX + 1];
    char folder[PATH_MAX]; /* the path of the link */
    char admin[RUNNING_ADDRESS_ROOM];
    char listen[RUNNING_ADDRESSES_MAX][RUNNING_ADDRESS_ROOM]; /* the first one is on 127.0.0.1 */
    size_t n_listen;
};

struct running_servers {
    size_t n;
    struct running_server one[RUNNING_SERVERS_MAX];
};

void running_servers_find(struct running_servers *all);

/* Both return NULL if there is no such server. address: for workers or for HTTP. */
const struct running_server *running_server_at(const struct running_servers *all,
                                               const char *address);
const struct running_server *running_server_of_job(const struct running_servers *all,
                                                   const char *job);

/* Is HOST:PORT on this machine, by its text? */
bool address_is_local(const char *address);

/* Does any program listen on 127.0.0.1, at the port of this address? */
bool port_is_open(const char *address);
