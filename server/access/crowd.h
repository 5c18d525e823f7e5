/* Connections by owner. If there are too many, a newcomer replaces a connection of the owner that
 * has most. So nobody can keep others out by holding many. The memory and the time for long headers
 * are divided between the owners, too.
 *
 * All functions need the core's mutex, if several threads use the crowd. */
#pragma once

#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>

#include "base/list.h"

enum {
    CROWD_OWNERS = 1024
};

struct crowd_owner {
    uint64_t key; /* hash of the owner's name */
    unsigned n;
    struct list places; /* struct crowd_place.link, from the oldest to the newest */

    /* Any thread can use these. */
    atomic_uint_fast64_t header_bytes; /* memory for headers that arrive in pieces */
    atomic_uint_fast64_t served_ns;    /* when the thread pool got its last long header */
};

/* Empty when zeroed. */
struct crowd {
    uint64_t entered; /* connections so far */
    uint64_t seed;    /* random: nobody can choose a name that shares the entry of another owner */
    unsigned n;
    struct crowd_owner owners[CROWD_OWNERS];
};

/* The place of a connection. Nowhere when zeroed. */
struct crowd_place {
    struct list link;
    uint64_t number; /* grows from connection to connection */
    struct crowd *crowd;
    struct crowd_owner *owner; /* stays when the connection has left */
};

/* Returns the entry of the owner with this name, which can be any bytes. Owners share entries only
 * if nearly all are in use. */
struct crowd_owner *crowd_owner(struct crowd *crowd, const void *name, size_t bytes);

/* Returns the entry of an address. One machine can have 2^64 addresses of IPv6, which share the
 * first 8 bytes and count as one owner. */
struct crowd_owner *crowd_address(struct crowd *crowd, const struct sockaddr *address);

/* Returns the owner with the most connections. Of several, the one whose oldest connection came
 * first. Skips owners whose connections are all among the last `spared` that came: so several
 * workers of one machine have time for their handshakes. The crowd must have more connections than
 * `spared`. */
struct crowd_owner *crowd_most(struct crowd *crowd, unsigned spared);

void crowd_enter(struct crowd *crowd, struct crowd_owner *owner, struct crowd_place *place);

/* Does nothing if the connection is nowhere. */
void crowd_leave(struct crowd_place *place);
