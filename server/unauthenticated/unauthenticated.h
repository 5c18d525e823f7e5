/* The connections of unauthenticated clients, by owner: an address, or a user of this machine. If
 * there are too many, a new client replaces a connection of the owner that has most. So no client
 * can keep others out by holding many.
 *
 * All functions need the core's mutex, if several threads use the set. */
#pragma once

#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>

#include "base/list.h"

enum {
    UNAUTHENTICATED_OWNERS = 1024
};

struct unauthenticated_owner {
    uint64_t key; /* hash of the owner's name */
    unsigned n;
    struct list places; /* struct unauthenticated_place.link, from the oldest to the newest */
};

/* Empty when zeroed. */
struct unauthenticated {
    uint64_t entered; /* connections so far */
    uint64_t seed;    /* random: nobody can choose a name that shares the entry of another owner */
    unsigned n;
    struct unauthenticated_owner owners[UNAUTHENTICATED_OWNERS];
};

/* The place of a connection. Nowhere when zeroed. */
struct unauthenticated_place {
    struct list link;
    uint64_t number; /* grows from connection to connection */
    struct unauthenticated *set;
    struct unauthenticated_owner *owner;
};

/* Returns the entry of the owner with this name, which can be any bytes. Owners share entries only
 * if nearly all are in use. */
struct unauthenticated_owner *unauthenticated_owner(struct unauthenticated *set, const void *name,
                                                    size_t bytes);

/* Returns the entry of an address. One customer can get a whole /48 of IPv6 (RFC 6177), so
 * addresses with the same first 6 bytes count as one owner. */
struct unauthenticated_owner *unauthenticated_address(struct unauthenticated *set,
                                                      const struct sockaddr *address);

/* Returns the owner with the most connections. Of several, the one whose oldest connection came
 * first. Skips owners whose connections are all among the last `spared` that came: so several
 * workers of one machine have time for their handshakes. The set must have more connections than
 * `spared`. */
struct unauthenticated_owner *unauthenticated_most(struct unauthenticated *set, unsigned spared);

void unauthenticated_enter(struct unauthenticated *set, struct unauthenticated_owner *owner,
                           struct unauthenticated_place *place);

/* Does nothing if the connection is in no set. */
void unauthenticated_leave(struct unauthenticated_place *place);
