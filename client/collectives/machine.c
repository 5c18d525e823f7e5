#include "collectives/machine.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "link/report.h"

static gf_code machine_failed(const char *what, gf_error *error)
{
    return report(error, GF_CLIENT_SYSTEM, "cannot %s for the ranks of this machine: %s", what,
                  strerror(errno));
}

static gf_code map_mailbox(struct neighbour *neighbour, int memory, gf_error *error)
{
    void *mapped =
        mmap(NULL, sizeof(struct mailbox), PROT_READ | PROT_WRITE, MAP_SHARED, memory, 0);
    if (mapped == MAP_FAILED)
        return machine_failed("map memory", error);
    neighbour->mailbox = mapped;
    no_inherit_add(&neighbour->region, mapped, sizeof(struct mailbox));
    return GF_OK;
}

static gf_code await_follower(struct neighbour *follower, gf_error *error)
{
    follower->memory = memfd_create("gradfold-mailbox", MFD_CLOEXEC);
    if (follower->memory < 0 || ftruncate(follower->memory, sizeof(struct mailbox)) != 0)
        return machine_failed("make memory", error);
    follower->listener = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (follower->listener < 0 ||
        bind(follower->listener, (struct sockaddr *)&follower->address, sizeof follower->address) ||
        listen(follower->listener, 4) != 0)
        return machine_failed("listen", error);
    return map_mailbox(follower, follower->memory, error);
}

gf_code machine_init(struct comm_machine *machine, const struct comm_group *group, gf_error *error)
{
    const uint64_t hash = XXH3_64bits_withSeed(group->name, strlen(group->name),
                                               XXH3_64bits(group->job, strlen(group->job)));
    *machine = (struct comm_machine){.is_leader = group->rank == group->leader};
    machine->neighbours = calloc(group->local_size, sizeof *machine->neighbours);
    if (machine->neighbours == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the ranks of this machine");
    gf_code code = GF_OK;
    for (uint32_t rank = 0; rank < group->size && code == GF_OK; rank++) {
        if (machine->is_leader ? rank == group->rank || !group_is_local(group, rank)
                               : rank != group->leader)
            continue;
        struct neighbour *neighbour = &machine->neighbours[machine->n++];
        *neighbour = (struct neighbour){.rank = rank,
                                        .address.sun_family = AF_UNIX,
                                        .listener = -1,
                                        .memory = -1,
                                        .stream = stream_of(&transport_unix, -1)};
        snprintf(neighbour->address.sun_path + 1, sizeof neighbour->address.sun_path - 1,
                 "gradfold-%016" PRIx64 "-%" PRIu32, hash, machine->is_leader ? rank : group->rank);
        if (machine->is_leader)
            code = await_follower(neighbour, error);
    }
    return code;
}

static void stop_listening(struct neighbour *neighbour)
{
    if (neighbour->listener >= 0)
        close(neighbour->listener);
    if (neighbour->memory >= 0)
        close(neighbour->memory);
    neighbour->listener = neighbour->memory = -1;
}

/* All users of the machine can use the address. */
static bool is_of_this_user(int fd)
{
    struct ucred peer;
    socklen_t size = sizeof peer;
    return getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == geteuid();
}

/* A full socket has unread bytes, which wake the other side anyway. */
static void neighbour_wake(struct neighbour *neighbour, int descriptor)
{
    struct stream *stream = &neighbour->stream;
    uint8_t byte = 0;
    if (stream->fd >= 0)
        stream->transport->write(stream, &(struct iovec){&byte, 1}, 1, descriptor);
}

static void accept_follower(struct neighbour *follower)
{
    const int fd = accept4(follower->listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (fd < 0)
        return;
    if (!is_of_this_user(fd)) {
        close(fd);
        return;
    }
    follower->stream = stream_of(&transport_unix_server, fd);
    neighbour_wake(follower, follower->memory);
    stop_listening(follower);
}

static void connect_to_leader(struct neighbour *leader)
{
    struct stream *stream = &leader->stream;
    if (transport_unix.connect(stream, (struct sockaddr *)&leader->address,
                               sizeof leader->address) == 0 &&
        !is_of_this_user(stream->fd))
        stream->transport->close(stream);
}

void machine_close(struct comm_machine *machine, const gf_error *failure)
{
    for (size_t i = 0; i < machine->n; i++) {
        struct neighbour *neighbour = &machine->neighbours[i];
        if (machine->is_leader && neighbour->mailbox != NULL && failure != NULL)
            neighbour->mailbox->failure = *failure;
        if (neighbour->listener >= 0)
            accept_follower(neighbour);
        stop_listening(neighbour);
        if (neighbour->stream.fd >= 0)
            shutdown(neighbour->stream.fd, SHUT_RDWR); /* a fork may have the socket, too */
        neighbour->stream.transport->close(&neighbour->stream);
        if (neighbour->mailbox != NULL) {
            no_inherit_remove(&neighbour->region);
            munmap(neighbour->mailbox, sizeof(struct mailbox));
        }
    }
    free(machine->neighbours);
    machine->neighbours = NULL;
    machine->n = 0;
}

bool machine_interest(const struct comm_machine *machine, struct pollfd *fds)
{
    for (size_t i = 0; i < machine->n; i++) {
        const struct neighbour *neighbour = &machine->neighbours[i];
        const int fd = neighbour->listener >= 0 ? neighbour->listener : neighbour->stream.fd;
        fds[i] = (struct pollfd){.fd = neighbour->has_ended ? -1 : fd, .events = POLLIN};
    }
    return machine->is_leader || machine->neighbours->stream.fd >= 0;
}

static gf_code neighbour_receive(struct neighbour *neighbour, gf_error *error)
{
    struct stream *stream = &neighbour->stream;
    uint8_t bytes[256];
    const ssize_t n = stream->transport->read(stream, &(struct iovec){bytes, sizeof bytes}, 1);
    neighbour->has_ended = n <= 0 && n != -EAGAIN;
    if (n <= 0 || neighbour->mailbox != NULL)
        return GF_OK;
    const int memory = descriptors_take(&stream->descriptors, 0);
    const gf_code code = map_mailbox(neighbour, memory, error);
    if (memory >= 0)
        close(memory);
    return code;
}

gf_code machine_receive(struct comm_machine *machine, const struct pollfd *fds, gf_error *error)
{
    gf_code code = GF_OK;
    for (size_t i = 0; i < machine->n && code == GF_OK; i++) {
        struct neighbour *neighbour = &machine->neighbours[i];
        if (!machine->is_leader && neighbour->stream.fd < 0)
            connect_to_leader(neighbour);
        else if (fds[i].revents != 0 && neighbour->listener >= 0)
            accept_follower(neighbour);
        else if (fds[i].revents != 0)
            code = neighbour_receive(neighbour, error);
    }
    return code;
}

void machine_wake(struct comm_machine *machine)
{
    for (size_t i = 0; i < machine->n; i++)
        neighbour_wake(&machine->neighbours[i], NO_DESCRIPTOR);
}
