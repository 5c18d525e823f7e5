#include "proto/socket_owner.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "proto/ip_address.h"

enum {
    FIRST_ORDINARY_UID = 1000, /* UID_MIN of login.defs(5) */
    DEFAULT_OVERFLOW_ID = 65534,
    LOOPBACK_DEVICE = 1 /* its index in each network namespace */
};

/* -- Ids -- */

static void read_text(const char *path, char *text, size_t room)
{
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    const ssize_t n = fd < 0 ? 0 : read(fd, text, room - 1);
    text[n > 0 ? n : 0] = '\0';
    if (fd >= 0)
        close(fd);
}

/* The kernel reports this id for all users, or all groups, that this namespace does not map. */
static unsigned long overflow_id(const char *path)
{
    char text[16];
    read_text(path, text, sizeof text);
    return text[0] == '\0' ? DEFAULT_OVERFLOW_ID : strtoul(text, NULL, 10);
}

static bool is_overflow_uid(uid_t uid)
{
    return uid == overflow_id("/proc/sys/kernel/overflowuid");
}

static bool maps_all_users(void)
{
    char text[64];
    read_text("/proc/self/uid_map", text, sizeof text);
    return strstr(text, " 4294967295\n") != NULL;
}

bool socket_owner_is_trusted(uid_t owner)
{
    return owner == 0 || owner == geteuid();
}

/* -- TCP -- */

static void set_end(const struct ip_address *address, __be16 *port, __be32 ip[static 4])
{
    const bool is_v4 = address->any.sa_family == AF_INET;
    *port = is_v4 ? address->v4.sin_port : address->v6.sin6_port;
    if (is_v4)
        ip[0] = address->v4.sin_addr.s_addr;
    else
        memcpy(ip, &address->v6.sin6_addr, sizeof address->v6.sin6_addr);
}

static bool is_shortage(int failure)
{
    return failure == EMFILE || failure == ENFILE || failure == ENOMEM || failure == ENOBUFS;
}

/* Finds the owner of the socket at `near` that is connected to `far`, or listens if that is NULL.
 * Returns false if there is no descriptor or memory. */
static bool ask_kernel(const struct ip_address *near, const struct ip_address *far, uid_t *owner)
{
    struct {
        struct nlmsghdr head;
        struct inet_diag_req_v2 body;
    } request = {.head = {.nlmsg_len = sizeof request,
                          .nlmsg_type = SOCK_DIAG_BY_FAMILY,
                          .nlmsg_flags = NLM_F_REQUEST},
                 .body = {.sdiag_family = (uint8_t)near->any.sa_family,
                          .sdiag_protocol = IPPROTO_TCP,
                          .idiag_states = UINT32_MAX,
                          .id.idiag_if = LOOPBACK_DEVICE, /* finds unbound sockets, too */
                          .id.idiag_cookie = {INET_DIAG_NOCOOKIE, INET_DIAG_NOCOOKIE}}};
    struct {
        struct nlmsghdr head;
        struct inet_diag_msg body;
    } answer = {.head.nlmsg_type = NLMSG_ERROR};
    set_end(near, &request.body.id.idiag_sport, request.body.id.idiag_src);
    if (far != NULL)
        set_end(far, &request.body.id.idiag_dport, request.body.id.idiag_dst);
    *owner = SOCKET_NO_OWNER;
    /* The kernel answers within send(). A socket that is connected to it takes no other messages. */
    const struct sockaddr_nl kernel = {.nl_family = AF_NETLINK};
    const int fd = socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
    const bool has_answer = fd >= 0 &&
                            connect(fd, (const struct sockaddr *)&kernel, sizeof kernel) == 0 &&
                            send(fd, &request, sizeof request, 0) == sizeof request &&
                            recv(fd, &answer, sizeof answer, MSG_DONTWAIT) >= 0;
    const int failure = has_answer ? 0 : errno;
    if (fd >= 0)
        close(fd);
    /* A socket that is closed, or not accepted yet, has no inode, and can have the uid 0. If there is
     * no such connection, the kernel answers with a listener of that port. */
    if (answer.head.nlmsg_type == SOCK_DIAG_BY_FAMILY && answer.body.idiag_inode != 0 &&
        (answer.body.idiag_state == TCP_LISTEN) == (far == NULL))
        *owner = answer.body.idiag_uid;
    return !is_shortage(failure);
}

static bool find_ends(int fd, struct ip_address *own, struct ip_address *peer)
{
    *own = *peer = (struct ip_address){.length = sizeof own->v6};
    return getsockname(fd, &own->any, &own->length) == 0 &&
           getpeername(fd, &peer->any, &peer->length) == 0;
}

/* -- For a server -- */

static struct ucred peer_process(int fd)
{
    struct ucred process = {.uid = SOCKET_NO_OWNER, .gid = (gid_t)-1};
    getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &process, &(socklen_t){sizeof process});
    return process;
}

bool socket_peer_owner(int fd, uid_t *owner)
{
    struct ip_address own, peer;
    *owner = SOCKET_NO_OWNER;
    if (!find_ends(fd, &own, &peer))
        return !is_shortage(errno);
    if (own.any.sa_family == AF_UNIX)
        *owner = peer_process(fd).uid;
    else if (!ask_kernel(&peer, &own, owner))
        return false;
    if (*owner != 0 && is_overflow_uid(*owner))
        *owner = SOCKET_NO_OWNER;
    return true;
}

bool socket_peer_has_group(int fd, gid_t group)
{
    socklen_t bytes = 0;
    if (group == overflow_id("/proc/sys/kernel/overflowgid"))
        return false;
    bool has_group = peer_process(fd).gid == group;
    getsockopt(fd, SOL_SOCKET, SO_PEERGROUPS, NULL, &bytes); /* fails, and sets the size */
    gid_t *groups = bytes == 0 ? NULL : malloc(bytes);
    if (groups != NULL && getsockopt(fd, SOL_SOCKET, SO_PEERGROUPS, groups, &bytes) == 0)
        for (size_t i = 0; i < bytes / sizeof *groups; i++)
            has_group |= groups[i] == group;
    free(groups);
    return has_group;
}

/* -- For a client -- */

static enum code check_server(uid_t owner, struct error *error)
{
    if (owner == SOCKET_NO_OWNER || owner < FIRST_ORDINARY_UID || socket_owner_is_trusted(owner) ||
        (is_overflow_uid(owner) && !maps_all_users()))
        return CODE_OK;
    return error_set(error, CODE_PERMISSION_DENIED,
                     "the server there belongs to another user (uid %u), so nothing is sent to it. "
                     "Start your own on a different port. To use that one, get a token for it, or "
                     "join the group of its Unix socket and connect there. If it has --local open, "
                     "set GRADFOLD_INSECURE=1",
                     (unsigned)owner);
}

static enum code report_no_resources(struct error *error)
{
    return error_set(error, CODE_UNAVAILABLE, "no descriptor or memory to ask whose server it is");
}

/* A connection has its owner only when it is accepted, so the listener comes first. If that is gone,
 * the connection is accepted or reset. */
enum code socket_check_tcp_server(int fd, struct error *error)
{
    struct ip_address own, peer;
    uid_t listener, acceptor;
    if (!find_ends(fd, &own, &peer))
        return error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno));
    if (!ask_kernel(&peer, NULL, &listener) || !ask_kernel(&peer, &own, &acceptor))
        return report_no_resources(error);
    return check_server(acceptor != SOCKET_NO_OWNER ? acceptor : listener, error);
}

static bool is_of_another_machine(struct ip_address address)
{
    address.v4.sin_port = 0; /* IPv6 has its port at the same place */
    const int fd = ip_address_bind(&address, 0);
    if (fd >= 0)
        close(fd);
    return fd < 0 && errno == EADDRNOTAVAIL;
}

enum code socket_check_listener(const struct sockaddr *address, struct error *error)
{
    const bool is_v4 = address->sa_family == AF_INET;
    struct ip_address near = {.length = is_v4 ? sizeof near.v4 : sizeof near.v6};
    uid_t owner;
    memcpy(&near.any, address, near.length);
    if (is_of_another_machine(near)) /* the kernel would answer with a listener of all addresses */
        return CODE_OK;
    /* A connection to 0.0.0.0 or [::] leads to loopback. */
    if (is_v4 && near.v4.sin_addr.s_addr == htonl(INADDR_ANY))
        near.v4.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    if (!is_v4 && IN6_IS_ADDR_UNSPECIFIED(&near.v6.sin6_addr))
        near.v6.sin6_addr = in6addr_loopback;
    return ask_kernel(&near, NULL, &owner) ? check_server(owner, error)
                                           : report_no_resources(error);
}

enum code socket_check_unix_server(const char *path, int fd, struct error *error)
{
    struct stat file;
    if (stat(path, &file) != 0)
        return error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno));
    const uid_t owner = fd < 0 ? file.st_uid : peer_process(fd).uid;
    const bool is_member = file.st_gid == getegid() || group_member(file.st_gid);
    return is_member && file.st_uid == owner ? CODE_OK : check_server(owner, error);
}
