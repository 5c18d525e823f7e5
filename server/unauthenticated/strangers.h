/* Who gets in without a token, on a server with --local own: its user, root, and on the Unix socket
 * also the group of that socket. All others are strangers. */
#pragma once

#include <stdbool.h>
#include <sys/types.h>

#include "base/error.h"
#include "base/must.h"

/* Nobody is a stranger when this is zeroed. */
struct local_rule {
    bool has_strangers;    /* --local own, without --insecure */
    bool socket_is_public; /* the mode of the Unix socket lets all users connect */
    gid_t group;           /* the group of the Unix socket */
    const char *unix_path; /* NULL: there is no Unix socket */
};

struct local_peer {
    bool is_stranger;
    uid_t owner; /* of a stranger; can be SOCKET_NO_OWNER */
};

/* fd: a connection from loopback, or of the Unix socket. Returns false if the server has no
 * descriptor or memory to find out: the connection must then be closed. */
MUST_USE bool strangers_find(const struct local_rule *rule, int fd, bool is_unix,
                             struct local_peer *peer);

/* Sets the error for a stranger, which names the remedies, and returns its code. */
enum code strangers_refuse(const struct local_peer *peer, struct error *error);
