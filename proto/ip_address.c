#include "proto/ip_address.h"

#include <arpa/inet.h>
#include <errno.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

bool ip_address_parse(const char *text, struct ip_address *address)
{
    char host[IP_ADDRESS_TEXT_MAX];
    struct ip_address a = {.length = 0};
    const char *colon = strrchr(text, ':');
    if (colon == NULL || colon - text >= IP_ADDRESS_TEXT_MAX)
        return false;
    const size_t digits = strspn(colon + 1, "0123456789"); /* strtoul() accepts signs and spaces */
    const unsigned long port = strtoul(colon + 1, NULL, 10);
    if (digits == 0 || digits > 5 || colon[1 + digits] != '\0' || port > UINT16_MAX)
        return false;
    const bool is_v6 = text[0] == '[' && colon[-1] == ']';
    snprintf(host, sizeof host, "%.*s", (int)(colon - text) - 2 * is_v6, text + is_v6);
    if (is_v6 ? inet_pton(AF_INET6, host, &a.v6.sin6_addr) != 1
              : inet_pton(AF_INET, strcmp(host, "localhost") == 0 ? "127.0.0.1" : host,
                          &a.v4.sin_addr) != 1)
        return false;
    a.any.sa_family = is_v6 ? AF_INET6 : AF_INET;
    a.length = is_v6 ? sizeof a.v6 : sizeof a.v4;
    *(is_v6 ? &a.v6.sin6_port : &a.v4.sin_port) = htons((uint16_t)port);
    ip_address_name(&a);
    *address = a;
    return true;
}

void ip_address_name(struct ip_address *a)
{
    char host[INET6_ADDRSTRLEN] = "?";
    const bool is_v6 = a->any.sa_family == AF_INET6;
    inet_ntop(a->any.sa_family, is_v6 ? (void *)&a->v6.sin6_addr : &a->v4.sin_addr, host,
              sizeof host);
    snprintf(a->text, sizeof a->text, is_v6 ? "[%s]:%u" : "%s:%u", host, ip_address_port(a));
}

unsigned ip_address_port(const struct ip_address *a)
{
    return ntohs(a->any.sa_family == AF_INET6 ? a->v6.sin6_port : a->v4.sin_port);
}

int ip_address_bind(struct ip_address *a, int backlog)
{
    const int on = 1;
    const int fd = socket(a->any.sa_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (a->any.sa_family == AF_INET6)
        setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &on, sizeof on);
    if (bind(fd, &a->any, a->length) == 0 && (backlog == 0 || listen(fd, backlog) == 0) &&
        getsockname(fd, &a->any, &a->length) == 0) {
        ip_address_name(a);
        return fd;
    }
    const int reason = errno;
    close(fd);
    errno = reason;
    return -1;
}

/* The socket does not listen. So it must clear SO_REUSEADDR, or others could bind the port, too. */
int ip_address_reserve_twin(const struct ip_address *a, bool is_loopback)
{
    static const char *const hosts[2][2] = {{"[::]", "[::1]"}, {"0.0.0.0", "127.0.0.1"}};
    char text[IP_ADDRESS_TEXT_MAX];
    struct ip_address twin;
    snprintf(text, sizeof text, "%s:%u", hosts[a->any.sa_family == AF_INET6][is_loopback],
             ip_address_port(a));
    const int fd = ip_address_parse(text, &twin) ? ip_address_bind(&twin, 0) : -1;
    if (fd >= 0)
        setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &(int){0}, sizeof(int));
    return fd;
}
