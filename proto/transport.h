/* The byte streams of the client and the server. Each transport is one row in a table of
 * functions, so the code that reads and writes frames is the same for all transports.
 *
 * A stream never blocks, and does not buffer what is written. The caller polls stream.fd instead.
 *
 * Every stream begins as TCP or as a Unix socket. A TCP stream can switch to the transport for TLS
 * (common/tls/channel.h) before any data is read. Lossless compression is a further transport,
 * which calls TCP or TLS below it (common/lossless/sections.h). */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "proto/descriptors.h"

struct sections;
struct tls_channel;

struct stream {
    const struct transport *transport;
    int fd;            /* -1: closed */
    uint64_t received; /* bytes since the connection began */
    /* Written bytes that the socket has not taken yet: poll for writing, and then call `write`
     * again, with or without buffers. 0 on plain sockets. */
    size_t unsent;
    struct tls_channel *tls;        /* NULL: plain */
    struct sections *sections;      /* NULL: no lossless compression */
    struct descriptors descriptors; /* received descriptors; none on TCP */
};

struct transport {
    /* Opens a non-blocking socket and begins to connect. Returns 0, or an errno with the stream
     * closed. The connection is made when the socket is writable and SO_ERROR is 0. NULL for TLS,
     * which begins as TCP. */
    int (*connect)(struct stream *stream, const struct sockaddr *address, socklen_t size);

    /* Fills the buffers with what is there. Returns the number of bytes (at least 1), 0 when the
     * peer will send no more, or a negative errno. -EAGAIN: nothing is there, poll the socket. */
    ssize_t (*read)(struct stream *stream, struct iovec *buffers, size_t n);

    /* Writes what the socket takes. fd is sent along with the first byte and stays open;
     * NO_DESCRIPTOR: none. Returns the number of bytes (at least 1), or a negative errno. -EAGAIN:
     * the socket takes nothing now, poll it. */
    ssize_t (*write)(struct stream *stream, struct iovec *buffers, size_t n, int fd);

    /* Can read return data although the socket is not readable? */
    bool (*pending)(const struct stream *stream);

    /* Ends the data to the peer. Returns 0 or a negative errno. -EAGAIN: call it again when
     * `unsent` bytes could be written. */
    int (*shut)(struct stream *stream);

    /* Closes the socket and all received descriptors. Does nothing if the stream is closed. */
    void (*close)(struct stream *stream);
};

extern const struct transport transport_tcp;
extern const struct transport transport_unix;

/* A Unix socket that accepts no descriptors: the kernel drops those that the peer sends. */
extern const struct transport transport_unix_server;

/* Can only programs on this machine have this address? */
bool address_is_loopback(const struct sockaddr *address);

/* A stream over a connected, non-blocking socket, which the stream owns from now on. fd -1: a
 * closed stream. */
struct stream stream_of(const struct transport *transport, int fd);

/* Sets the options of a TCP socket, for both sides. Small frames are sent at once. If the other
 * machine disappears without closing the connection, the connection ends after two minutes. */
void tcp_set_options(int fd);

/* Acknowledges received bytes at once, not after 40 ms. The peer may wait for that before it sends
 * the rest of a frame (Nagle's algorithm). */
void tcp_acknowledge(int fd);

/* close() will reset the connection, so that the kernel frees unsent bytes at once. */
void tcp_reset_at_close(int fd);
