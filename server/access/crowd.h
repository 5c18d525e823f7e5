/* Connections by owner. If there are too many, a newcomer replaces a connection of the owner that
 * has most. So nobody can keep others out by holding many. Memory and time for long headers,
 * buffers and refused bodies are divided between the owners, too.
 *
 * All functions need the core's mutex, if several threads use the crowd. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>

#include "base/list.h"

enum {
    CROWD_OWNERS = 1024
};

/* Memory that connections hold outside of all budgets: see net/throttle.c. */
enum holding {
    HOLDING_KERNEL,  /* socket buffers of stalled connections */
    HOLDING_PROCESS, /* buffers and lists that connections keep between their turns */
    HOLDING_COUNT
};

enum direction {
    RECEIVING,
    SENDING,
    DIRECTIONS
};

struct crowd_owner {
    uint64_t key;       /* hash of the owner's name */
    atomic_uint n;      /* any thread can read it */
    bool only_reads;    /* see crowd_weight() */
    struct list places; /* struct crowd_place.link, from the oldest to the newest */
    unsigned copies;    /* pushes that the thread pool copies; only for the first loop */

    /* Any thread can use these. */
    atomic_uint_fast64_t header_bytes;  /* memory for long headers, in both directions */
    atomic_uint_fast64_t drops_from_ms; /* when the next refused body may be read */
    atomic_uint wide_requests;          /* requests about many nodes that loops work on now */
    atomic_uint_fast64_t steps_from_ns; /* when the rest after long steps of the core ends */
    atomic_uint_fast64_t held_bytes[HOLDING_COUNT];
    atomic_uint_fast64_t buffer_bytes[DIRECTIONS]; /* socket buffers: see net/throttle.c */
};

/* Empty when zeroed. */
struct crowd {
    uint64_t entered; /* connections so far */
    uint64_t seed;    /* random: nobody can choose a name that shares the entry of another owner */
    unsigned n;
    atomic_uint_fast64_t held_bytes[HOLDING_COUNT]; /* of all owners; any thread can read it */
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

/* Returns the entry of an address. One customer can get a whole /48 of IPv6 (RFC 6177), so
 * addresses with the same first 6 bytes count as one owner. */
struct crowd_owner *crowd_address(struct crowd *crowd, const struct sockaddr *address);

/* The connections of the owner, as they count against those of others. Whoever has a token can make
 * a reader's token, which is another owner. So many connections of readers count as more. */
unsigned crowd_weight(const struct crowd_owner *owner);

/* Returns the owner with the highest crowd_weight(). Of several, the one whose oldest connection
 * came first. Skips owners whose connections are all among the last `spared` that came: so several
 * workers of one machine have time for their handshakes. The crowd must have more connections than
 * `spared`. */
struct crowd_owner *crowd_most(struct crowd *crowd, unsigned spared);

/* Adds to the held_bytes of owner and crowd, modulo 2^64. Needs no mutex. */
void crowd_add_held(struct crowd *crowd, struct crowd_owner *owner, enum holding kind,
                    uint64_t bytes);

/* Has no other owner more held_bytes? Needs no mutex. */
bool crowd_holds_most(const struct crowd *crowd, const struct crowd_owner *owner,
                      enum holding kind);

void crowd_enter(struct crowd *crowd, struct crowd_owner *owner, struct crowd_place *place);

/* Does nothing if the connection is nowhere. */
void crowd_leave(struct crowd_place *place);
