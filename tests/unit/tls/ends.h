/* Two ends of a TLS connection in this process. */
#pragma once

#include "tls/channel.h"
#include "tls/credentials.h"
#include "tls/trust.h"

struct ends {
    struct stream client, server;
    struct error error; /* why the client's handshake failed */
    int result;         /* of the client's handshake: 0 or a negative errno */
};

/* Connects both ends and shakes hands. host: what the client believes to be connected to. */
void ends_connect(struct ends *ends, struct trust *trust, struct credentials *credentials,
                  const char *host);
void ends_close(struct ends *ends);

/* Reads exactly n bytes, and waits for the other end if necessary. */
void stream_read_all(struct stream *from, struct stream *writer, void *bytes, size_t n);

/* One call of the transport. */
ssize_t stream_write(struct stream *to, const void *bytes, size_t n);
ssize_t stream_read(struct stream *from, void *bytes, size_t n);
