/* A connection often stops reading for a moment, and reads again before the next byte comes. So
 * libuv keeps polling until a byte comes. That saves two system calls. */
#include "net/socket.h"

#include <stdio.h>

#include "base/list.h"
#include "proto/ip_address.h"

static void on_poll(uv_poll_t *poll, int status, int events);

/* Makes libuv poll for exactly what is wanted. */
static int set_poll(struct socket *s)
{
    if (s->polled == s->wanted)
        return 0;
    s->polled = s->wanted;
    return s->wanted == 0 ? uv_poll_stop(&s->poll) : uv_poll_start(&s->poll, s->wanted, on_poll);
}

static void on_poll(uv_poll_t *poll, int status, int events)
{
    struct socket *s = list_entry(poll, struct socket, poll);
    if (status < 0) { /* libuv has stopped polling; the next read or write returns the error */
        s->polled = 0;
        events = s->wanted;
    }
    bool unwanted = (s->polled & ~s->wanted) != 0;
    int news = events & s->wanted;
    if ((unwanted && set_poll(s) != 0) || news == 0)
        return;
    s->ready(s, news & UV_READABLE, news & UV_WRITABLE);
}

int socket_open(struct socket *s, uv_loop_t *loop,
                void (*ready)(struct socket *socket, bool readable, bool writable))
{
    int err = uv_poll_init(loop, &s->poll, s->stream.fd);
    if (err)
        s->stream.transport->close(&s->stream);
    s->wanted = s->polled = 0;
    s->ready = ready;
    return err;
}

int socket_want(struct socket *s, bool readable, bool writable)
{
    s->wanted = (readable ? UV_READABLE : 0) | (writable ? UV_WRITABLE : 0);
    bool more = (s->wanted & ~s->polled) != 0;
    bool unwritable = (s->polled & ~s->wanted & UV_WRITABLE) != 0;
    return more || unwritable ? set_poll(s) : 0;
}

void socket_close(struct socket *s, uv_close_cb closed)
{
    uv_close((uv_handle_t *)&s->poll, closed);
    s->stream.transport->close(&s->stream);
    s->wanted = s->polled = 0;
}

void socket_name(const struct socket *s, char name[static NET_NAME_MAX])
{
    struct ip_address address = {.length = sizeof address.v6, .text = "?"};
    struct ucred process;
    const int fd = s->stream.fd;
    if (getpeername(fd, &address.any, &address.length) == 0 && address.any.sa_family != AF_UNIX)
        ip_address_name(&address);
    if (address.any.sa_family != AF_UNIX)
        snprintf(name, NET_NAME_MAX, "%s", address.text);
    else if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &process, &(socklen_t){sizeof process}) != 0)
        snprintf(name, NET_NAME_MAX, "unix");
    else
        snprintf(name, NET_NAME_MAX, "unix:pid=%d,uid=%u", process.pid, process.uid);
}
