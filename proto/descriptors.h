/* Passing file descriptors over a Unix socket, for the client and for the server.
 *
 * 1. The sender attaches a descriptor to the write that begins with the first byte of a frame.
 * 2. The kernel delivers the descriptor with the read that returns this byte. The same read can
 *    also return earlier and later bytes.
 * 3. The receiver queues the descriptor with the range of bytes that the read returned.
 * 4. The handler of a frame takes the descriptor whose range contains the frame's first byte.
 * 5. Descriptors that no frame has taken are closed. A peer can send its own end of the connection:
 *    if that descriptor stayed open, the connection would not end when the peer exits. */
#pragma once

#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>
#include <sys/uio.h>

enum {
    NO_DESCRIPTOR = -1,
    LOST_DESCRIPTOR = -2 /* a descriptor came, but this process has too many open ones */
};

/* The received descriptors of a connection. Empty when zeroed. Bytes are numbered from 0, the first
 * byte of the connection. */
struct descriptors {
    struct descriptor {
        int fd; /* the descriptor, or LOST_DESCRIPTOR */
        uint64_t begin, end;
    } queue[2];
    unsigned n;
};

/* Reads into n buffers and queues the descriptor that came along. `at` is the number of the first
 * byte that is read. Before the next call, handle everything that was read, and call
 * descriptors_drop(). Returns the number of bytes, 0 at the end of the stream, or a
 * negative errno. */
ssize_t descriptors_receive(struct descriptors *descriptors, int socket, struct iovec *buffers,
                            size_t n, uint64_t at);

/* Writes n buffers and attaches fd to their first byte. NO_DESCRIPTOR: writes only. The caller
 * keeps fd. Returns the number of bytes written, or a negative errno. */
ssize_t descriptors_send(int socket, struct iovec *buffers, size_t n, int fd);

/* Returns the descriptor of the frame that begins with byte `frame_at`. The caller closes it.
 * Returns NO_DESCRIPTOR if none came, or LOST_DESCRIPTOR. */
int descriptors_take(struct descriptors *descriptors, uint64_t frame_at);

/* Closes the descriptors that came before byte `next`: the first byte of the first frame that is
 * not handled yet. */
void descriptors_drop(struct descriptors *descriptors, uint64_t next);

/* Closes all descriptors. */
void descriptors_close(struct descriptors *descriptors);
