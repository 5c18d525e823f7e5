#include "link/dial.h"

#include <errno.h>
#include <grp.h>
#include <netinet/in.h>
#include <pwd.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "link/report.h"
#include "link/resolve.h"

enum {
    LAST_ADDRESS_MS = 10 * 1000, /* time for a look-up, and for an address to accept */
    NEXT_ADDRESS_MS = 1000       /* time for an address to accept if the host has another one */
};

/* Connects to the next address that does not fail at once. failure: the errno of the previous
 * address. */
static enum dial_progress dial_next(struct dial *dial, int failure, uint64_t now_ms,
                                    gf_error *error)
{
    while (dial->next != NULL) {
        const struct addrinfo *at = dial->next;
        dial->next = at->ai_next;
        dial->deadline_ms = now_ms + (dial->next != NULL ? NEXT_ADDRESS_MS : LAST_ADDRESS_MS);
        dial->is_loopback |= address_is_loopback(at->ai_addr);
        dial->stream = stream_of(&transport_tcp, -1);
        failure = transport_tcp.connect(&dial->stream, at->ai_addr, at->ai_addrlen);
        if (failure == 0)
            return DIAL_WAITS;
    }
    dial->host_is_missing = failure == EHOSTUNREACH;
    dial->is_refused = failure == ECONNREFUSED;
    report(error, GF_CLIENT_UNREACHABLE, "%s", strerror(failure));
    return DIAL_FAILED;
}

static enum dial_progress dial_resolved(struct dial *dial, uint64_t now_ms, gf_error *error)
{
    dial->next = dial->addresses = resolve_finish(dial->resolve, error);
    dial->resolve = NULL;
    dial->host_is_missing = dial->addresses == NULL;
    return dial->addresses != NULL ? dial_next(dial, 0, now_ms, error) : DIAL_FAILED;
}

enum dial_progress dial_begin(struct dial *dial, const struct address *address, uint64_t now_ms,
                              struct stream *stream, gf_error *error)
{
    if (address->path[0] != '\0') {
        dial->is_loopback = true;
        int failure = dial_unix(address->path, stream);
        if (failure == 0)
            return DIAL_CONNECTED;
        dial->is_refused = failure == ECONNREFUSED || failure == ENOENT;
        dial_unix_failed(address->path, failure, GF_CLIENT_UNREACHABLE, error);
        return DIAL_FAILED;
    }
    dial->deadline_ms = now_ms + LAST_ADDRESS_MS;
    dial->resolve = resolve_start(address);
    if (dial->resolve == NULL) {
        report(error, GF_CLIENT_SYSTEM, "cannot look up the host: there is no memory or thread");
        return DIAL_FAILED;
    }
    return resolve_fd(dial->resolve) < 0 ? dial_resolved(dial, now_ms, error) : DIAL_WAITS;
}

enum dial_progress dial_continue(struct dial *dial, bool timed_out, uint64_t now_ms,
                                 struct stream *stream, gf_error *error)
{
    int failure = timed_out ? ETIMEDOUT : 0;
    socklen_t size = sizeof failure;
    if (dial->resolve != NULL && !timed_out)
        return dial_resolved(dial, now_ms, error);
    if (dial->resolve != NULL) {
        dial->host_is_missing = true;
        report(error, GF_CLIENT_UNREACHABLE, "cannot look up the host in time");
        return DIAL_FAILED;
    }
    if (!timed_out && getsockopt(dial->stream.fd, SOL_SOCKET, SO_ERROR, &failure, &size) < 0)
        failure = errno;
    if (failure == 0) {
        *stream = dial->stream;
        dial->stream.fd = -1;
        return DIAL_CONNECTED;
    }
    transport_tcp.close(&dial->stream);
    return dial_next(dial, failure, now_ms, error);
}

enum dial_progress dial_check(struct dial *dial, uint64_t now_ms, struct stream *stream,
                              gf_error *error)
{
    struct pollfd interest = dial_interest(dial);
    const bool is_ready = poll(&interest, 1, 0) > 0;
    if (!is_ready && now_ms < dial->deadline_ms)
        return DIAL_WAITS;
    return dial_continue(dial, !is_ready, now_ms, stream, error);
}

struct pollfd dial_interest(const struct dial *dial)
{
    if (dial->resolve != NULL)
        return (struct pollfd){.fd = resolve_fd(dial->resolve), .events = POLLIN};
    return (struct pollfd){.fd = dial->stream.fd, .events = POLLOUT};
}

void dial_end(struct dial *dial)
{
    resolve_abandon(dial->resolve);
    if (dial->addresses != NULL)
        freeaddrinfo(dial->addresses);
    transport_tcp.close(&dial->stream);
    *dial = (struct dial){.stream = stream_of(&transport_tcp, -1),
                          .host_is_missing = dial->host_is_missing};
}

int dial_unix(const char *path, struct stream *stream)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (strlen(path) >= sizeof address.sun_path)
        return ENAMETOOLONG;
    memcpy(address.sun_path, path, strlen(path));
    *stream = stream_of(&transport_unix, -1);
    return transport_unix.connect(stream, (const struct sockaddr *)&address, sizeof address);
}

gf_code dial_unix_failed(const char *path, int failure, gf_code code, gf_error *error)
{
    char memory[2][1024];
    struct stat file;
    struct group group, *has_group = NULL;
    struct passwd user, *has_user = NULL;
    if (failure == EACCES && stat(path, &file) == 0 && (file.st_mode & S_IWGRP) != 0) {
        getgrgid_r(file.st_gid, &group, memory[0], sizeof memory[0], &has_group);
        getpwuid_r(geteuid(), &user, memory[1], sizeof memory[1], &has_user);
    }
    if (has_group == NULL || has_user == NULL)
        return report(error, code, "%s", strerror(failure));
    return report(error, code,
                  "only the group '%s' may use '%s': run 'sudo usermod --append --groups %s %s', "
                  "and log in again",
                  group.gr_name, path, group.gr_name, user.pw_name);
}

/* -- Local servers ----------------------------------------------------------------------------- */

union endpoint {
    struct sockaddr any;
    struct sockaddr_in v4;
    struct sockaddr_in6 v6;
    struct sockaddr_storage room;
};

static bool endpoints_share_host(const union endpoint *own, const union endpoint *peer)
{
    if (own->any.sa_family != peer->any.sa_family)
        return false;
    if (peer->any.sa_family == AF_INET)
        return own->v4.sin_addr.s_addr == peer->v4.sin_addr.s_addr ||
               ntohl(peer->v4.sin_addr.s_addr) >> 24 == IN_LOOPBACKNET;
    if (peer->any.sa_family == AF_INET6)
        return memcmp(&own->v6.sin6_addr, &peer->v6.sin6_addr, sizeof own->v6.sin6_addr) == 0 ||
               IN6_IS_ADDR_LOOPBACK(&peer->v6.sin6_addr);
    return false;
}

bool dial_is_local(int fd)
{
    union endpoint own;
    union endpoint peer;
    socklen_t own_bytes = sizeof own;
    socklen_t peer_bytes = sizeof peer;
    return getsockname(fd, &own.any, &own_bytes) == 0 &&
           getpeername(fd, &peer.any, &peer_bytes) == 0 && endpoints_share_host(&own, &peer);
}
