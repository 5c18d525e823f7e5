#include "proto/transport.h"

#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <unistd.h>

enum {
    KEEPALIVE_S = 60, /* after this time without a byte from the peer, the kernel probes it */
    KEEPALIVE_INTERVAL_S = 15,
    USER_TIMEOUT_MS = 120000, /* after this time without an acknowledgement, the connection ends */
    UNSENT_BYTES = 256 << 10, /* limit of the kernel's unsent bytes for a peer that does not read */
};

struct stream stream_of(const struct transport *transport, int fd)
{
    return (struct stream){.transport = transport, .fd = fd};
}

bool address_is_loopback(const struct sockaddr *address)
{
    const struct sockaddr_in *v4 = (const void *)address;
    const struct sockaddr_in6 *v6 = (const void *)address;
    if (address->sa_family == AF_UNIX)
        return true;
    if (address->sa_family == AF_INET)
        return ntohl(v4->sin_addr.s_addr) >> 24 == IN_LOOPBACKNET;
    return address->sa_family == AF_INET6 && IN6_IS_ADDR_LOOPBACK(&v6->sin6_addr);
}

/* -- Plain sockets -- */

static ssize_t plain_write(struct stream *s, struct iovec *buffers, size_t n, int fd)
{
    ssize_t written = descriptors_send(s->fd, buffers, n, fd);
    return written == -ENOBUFS ? -EAGAIN : written; /* the kernel has no memory at the moment */
}

static bool plain_pending(const struct stream *s)
{
    (void)s;
    return false;
}

static int plain_shut(struct stream *s)
{
    return shutdown(s->fd, SHUT_WR) == 0 ? 0 : -errno;
}

static void plain_close(struct stream *s)
{
    if (s->fd >= 0)
        close(s->fd);
    s->fd = -1;
    descriptors_close(&s->descriptors);
}

void tcp_set_options(int fd)
{
    static const struct {
        int level, name, value;
    } options[] = {{IPPROTO_TCP, TCP_NODELAY, 1},
                   {SOL_SOCKET, SO_KEEPALIVE, 1},
                   {IPPROTO_TCP, TCP_KEEPIDLE, KEEPALIVE_S},
                   {IPPROTO_TCP, TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S},
                   {IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES},
                   {IPPROTO_TCP, TCP_USER_TIMEOUT, USER_TIMEOUT_MS}};
    for (size_t i = 0; i < sizeof options / sizeof options[0]; i++)
        setsockopt(fd, options[i].level, options[i].name, &options[i].value, sizeof(int));
}

void tcp_acknowledge(int fd)
{
    static const int on = 1;
    setsockopt(fd, IPPROTO_TCP, TCP_QUICKACK, &on, sizeof on);
}

void tcp_reset_at_close(int fd)
{
    const struct linger at_once = {.l_onoff = 1, .l_linger = 0};
    setsockopt(fd, SOL_SOCKET, SO_LINGER, &at_once, sizeof at_once);
}

static int plain_connect(struct stream *s, const struct sockaddr *address, socklen_t size)
{
    s->fd = socket(address->sa_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (s->fd < 0)
        return errno;
    if (s->transport == &transport_tcp)
        tcp_set_options(s->fd);
    if (connect(s->fd, address, size) == 0 || errno == EINPROGRESS)
        return 0;
    int failure = errno;
    plain_close(s);
    return failure;
}

/* -- Reading -- */

static ssize_t tcp_read(struct stream *s, struct iovec *buffers, size_t n)
{
    ssize_t got;
    do
        got = readv(s->fd, buffers, (int)n);
    while (got < 0 && errno == EINTR);
    if (got < 0)
        return -errno;
    s->received += (uint64_t)got;
    return got;
}

static ssize_t unix_read(struct stream *s, struct iovec *buffers, size_t n)
{
    ssize_t got = descriptors_receive(&s->descriptors, s->fd, buffers, n, s->received);
    if (got > 0)
        s->received += (uint64_t)got;
    return got;
}

const struct transport transport_tcp = {plain_connect, tcp_read,   plain_write,
                                        plain_pending, plain_shut, plain_close};
const struct transport transport_unix = {plain_connect, unix_read,  plain_write,
                                         plain_pending, plain_shut, plain_close};
const struct transport transport_unix_server = {plain_connect, tcp_read,   plain_write,
                                                plain_pending, plain_shut, plain_close};
