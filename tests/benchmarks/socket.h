/* Stream sockets on this machine. After a failure, all functions end the process. */
#pragma once

#include <stdbool.h>
#include <sys/socket.h>

struct socket_address {
    struct sockaddr_storage storage;
    socklen_t length;
};

/* Listens on a free port of the loopback interface, or on an abstract Unix socket. */
int socket_listen(bool on_unix, struct socket_address *address);

/* Reads "1.2.3.4:PORT" or "unix:/PATH". */
struct socket_address socket_address_of(const char *text);

/* Connected sockets send small packets at once (TCP_NODELAY). */
int socket_connect(const struct socket_address *address);
int socket_accept(int listener);
