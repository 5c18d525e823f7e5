/* The ranks of one machine meet through shared memory. Each follower has a mailbox with its leader.
 *
 * 1. The leader listens on a Unix socket without a file. It accepts only its own user, and sends
 *    the descriptor of the mailbox.
 * 2. Chunk t has the entry t % WINDOW_CHUNKS. The follower writes its data there, and raises
 *    `ready`.
 * 3. The leader replaces the data by the result, and raises `done`.
 * 4. After each change, a byte on the socket wakes the other side. The end of the socket tells that
 *    the other side has ended. A leader that fails leaves its error in the mailbox. */
#pragma once

#include <poll.h>
#include <stdatomic.h>
#include <sys/socket.h>
#include <sys/un.h>

#include "collectives/group.h"
#include "link/no_inherit.h"
#include "proto/transport.h"

struct mailbox {
    _Atomic uint64_t ready; /* chunks that the follower has written */
    _Atomic uint64_t done;  /* chunks whose results the leader has written */
    _Atomic uint64_t begun; /* the number of the newest collective that the leader has entered */
    gf_error failure;       /* valid after the end of the socket */
    _Alignas(4096) uint8_t entries[WINDOW_CHUNKS][CHUNK_BYTES_MAX];
};

/* A follower's leader, or one of a leader's followers. */
struct neighbour {
    uint32_t rank;
    struct sockaddr_un address;
    int listener; /* the leader's socket until the follower connects; else -1 */
    /* Descriptor of the leader's mailbox, until the follower connects; else -1. */
    int memory;
    struct stream stream;     /* fd -1: not connected yet */
    struct mailbox *mailbox;  /* a follower has none until it is connected */
    struct no_inherit region; /* the memory mapping of the mailbox */
    bool has_ended;
};

struct comm_machine {
    bool is_leader;
    struct neighbour *neighbours; /* ascending by rank */
    size_t n;
};

/* Call machine_close() in any case. */
gf_code machine_init(struct comm_machine *machine, const struct comm_group *group, gf_error *error);

/* failure: for the followers of a leader; NULL: none. May be called again. */
void machine_close(struct comm_machine *machine, const gf_error *failure);

/* Sets one pollfd for each neighbour. Returns false if a follower must try again to connect. */
bool machine_interest(const struct comm_machine *machine, struct pollfd *fds);

/* Completes pending connections, and reads wake-ups from the other local ranks. */
gf_code machine_receive(struct comm_machine *machine, const struct pollfd *fds, gf_error *error);

/* Tells all neighbours that their mailboxes have changed. */
void machine_wake(struct comm_machine *machine);

static inline uint8_t *neighbour_entry(const struct neighbour *neighbour, uint64_t chunk)
{
    return neighbour->mailbox->entries[chunk % WINDOW_CHUNKS];
}
