/* Connects to an address without blocking.
 *
 *   1. A thread resolves the name of the host (resolve.h).
 *   2. The addresses are tried one after the other, until one accepts.
 *
 * A Unix socket is connected at once. */
#pragma once

#include <poll.h>

#include "link/address.h"
#include "proto/transport.h"

enum dial_progress {
    DIAL_WAITS, /* call dial_continue() when dial_interest() is ready, or at deadline_ms */
    DIAL_CONNECTED,
    DIAL_FAILED
};

struct dial {
    struct resolve *resolve;    /* the running look-up of the host's name; NULL: none */
    struct addrinfo *addresses; /* the result of the look-up; NULL: none yet */
    struct addrinfo *next;      /* the address to try next; NULL: none is left */
    struct stream stream;       /* the socket of the current attempt to connect */
    uint64_t deadline_ms;       /* when the look-up, or the attempt at one address, times out */
    bool is_loopback;           /* the address is one of loopback, or a Unix socket */
    /* The last attempt has found no address for the name, or no host at the address. dial_end()
     * keeps this field. */
    bool host_is_missing;
    bool is_refused; /* the attempt has failed because no program listens at the address */
};

/* If the connection succeeds, it is moved to *stream. DIAL_FAILED: `error` has the reason. */
enum dial_progress dial_begin(struct dial *dial, const struct address *address, uint64_t now_ms,
                              struct stream *stream, gf_error *error);

/* Continues when dial_interest() is ready. timed_out: the time of this attempt is over. */
enum dial_progress dial_continue(struct dial *dial, bool timed_out, uint64_t now_ms,
                                 struct stream *stream, gf_error *error);

/* Like dial_continue(), for a caller that has not polled dial_interest(). */
enum dial_progress dial_check(struct dial *dial, uint64_t now_ms, struct stream *stream,
                              gf_error *error);

struct pollfd dial_interest(const struct dial *dial);

/* Stops the attempt to connect, if there is one. */
void dial_end(struct dial *dial);

/* Connects to a Unix socket. Returns 0 or errno. */
int dial_unix(const char *path, struct stream *stream);

/* Sets the error after a failure of dial_unix(). EACCES: names the group that may use the socket,
 * and the command that adds the user. */
gf_code dial_unix_failed(const char *path, int failure, gf_code code, gf_error *error);

/* Is the peer of this connected socket on this host? That is decided by its address. A wrong answer
 * does no harm, because the server also has to prove that it is the same one. */
bool dial_is_local(int fd);
