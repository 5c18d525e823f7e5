#include "unauthenticated/strangers.h"

#include <stdio.h>

#include "proto/socket_owner.h"

bool strangers_find(const struct local_rule *rule, int fd, bool is_unix, struct local_peer *peer)
{
    *peer = (struct local_peer){.is_stranger = false};
    if (!rule->has_strangers || (is_unix && !rule->socket_is_public)) /* the kernel has checked */
        return true;
    const bool has_answer = socket_peer_owner(fd, &peer->owner);
    peer->is_stranger = !socket_owner_is_trusted(peer->owner) &&
                        !(is_unix && socket_peer_has_group(fd, rule->group));
    return has_answer;
}

enum code strangers_refuse(const struct local_peer *peer, struct error *error)
{
    char who[48] = "the kernel names no user for this client";
    if (peer->owner != SOCKET_NO_OWNER)
        snprintf(who, sizeof who, "this client has the uid %u", (unsigned)peer->owner);
    return error_set(error, CODE_PERMISSION_DENIED,
                     "without a token, the server admits only its own user, root and the group of "
                     "its Unix socket, and %s. Join that group, use a token and gradfoldd --local "
                     "token, or admit all users with --local open",
                     who);
}
