/* Which user of this machine is at the other end of a connection. The kernel tells that for a Unix
 * socket, and for TCP within one network namespace: see sock_diag(7). */
#pragma once

#include <stdbool.h>
#include <sys/socket.h>
#include <sys/types.h>

#include "base/error.h"
#include "base/must.h"

#define SOCKET_NO_OWNER ((uid_t)-1)

/* -- For a server -- */

/* Sets *owner to the user of the peer's socket. That is SOCKET_NO_OWNER if the peer has closed it,
 * if its user has no number in this user namespace, or if the kernel has no such query. Returns
 * false if there is no descriptor or memory for the question. */
MUST_USE bool socket_peer_owner(int fd, uid_t *owner);

/* True for the user of this process, and for root. */
bool socket_owner_is_trusted(uid_t owner);

/* Is the peer of a Unix socket in the group? */
bool socket_peer_has_group(int fd, gid_t group);

/* -- For a client without a token --
 *
 * These functions fail with CODE_PERMISSION_DENIED if the server is known to belong to another
 * ordinary user. Root and the users of services are not ordinary. */

/* fd: a TCP connection to a loopback address. */
MUST_USE enum code socket_check_tcp_server(int fd, struct error *error);

/* Checks whoever listens at the address, if it is one of this machine. */
MUST_USE enum code socket_check_listener(const struct sockaddr *address, struct error *error);

/* Also accepts a server whose socket has a group of this process: its user has invited that group.
 * fd: the connection to `path`, or -1 if there is none yet. */
MUST_USE enum code socket_check_unix_server(const char *path, int fd, struct error *error);
