/* A numeric address with a port: 127.0.0.1:7433 or [::1]:7433. */
#pragma once

#include <netinet/in.h>
#include <stdbool.h>
#include <sys/socket.h>

enum {
    IP_ADDRESS_TEXT_MAX = 64
};

struct ip_address {
    union {
        struct sockaddr any;
        struct sockaddr_in v4;
        struct sockaddr_in6 v6;
    };
    socklen_t length;               /* bytes of the socket address */
    char text[IP_ADDRESS_TEXT_MAX]; /* ADDR:PORT */
};

/* Reads ADDR:PORT. ADDR is a numeric IPv4 address, an IPv6 address in brackets or localhost, which
 * is 127.0.0.1. Port 0 is allowed. Other names are not looked up. Returns false for other texts. */
bool ip_address_parse(const char *text, struct ip_address *address);

/* Writes address->text for the socket address. */
void ip_address_name(struct ip_address *address);

unsigned ip_address_port(const struct ip_address *address);

/* Returns a non-blocking TCP socket that is bound to the address, or -1 with errno. Replaces port 0
 * by the chosen port. An IPv6 socket accepts only IPv6, so 0.0.0.0 and [::] can both be used.
 * backlog: for listen(); 0: the socket does not listen. */
int ip_address_bind(struct ip_address *address, int backlog);

/* Returns a socket that keeps other programs from using the port of the address with the other
 * version of IP, or -1. Connections to it are refused. For loopback, it reserves only loopback. */
int ip_address_reserve_twin(const struct ip_address *address, bool is_loopback);
