/* TLS 1.3 as a transport (proto/transport.h).
 *
 *   1. tls_wrap() changes a connected TCP stream to TLS.
 *   2. tls_handshake() is called until it returns 0. In between, the caller polls the socket.
 *   3. The stream is used like any other.
 *
 * One thread at a time uses a stream. */
#pragma once

#include <openssl/ssl.h>

#include "base/error.h"
#include "base/must.h"
#include "proto/transport.h"

enum {
    CERTIFICATES_MAX = 6 /* most certificates in the chain of a peer */
};

/* AES-128 first: it is the fastest. */
#define TLS_CIPHERS "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256"

enum {
    TLS_FIRST_BYTE = 0x16 /* first byte of a connection that uses TLS */
};

extern const struct transport transport_tls;

/* Changes a TCP stream to TLS. context: has the certificate and the role of this side; it can be
 * freed afterwards. Returns 0, or -ENOMEM with the stream unchanged. */
MUST_USE int tls_wrap(struct stream *stream, SSL_CTX *context);

/* Continues the handshake. Returns 0 when it is complete. -EAGAIN: call again when the socket is
 * readable; stream->unsent also applies. -EPROTONOSUPPORT: the peer does not use TLS. Another
 * negative errno: it failed, and `error` says why. */
MUST_USE int tls_handshake(struct stream *stream, struct error *error);

/* After the handshake, copies the first bytes of the next record, which a read still gets. Returns
 * their number, 0 at the end of the stream, or a negative errno such as -EAGAIN. */
MUST_USE ssize_t tls_peek(struct stream *stream, void *to, size_t size);

/* All bytes that TLS has made for the socket, with those of the handshake. */
uint64_t tls_written_bytes(const struct stream *stream);

/* The memory that the stream has for buffers at the moment. 0: the stream is plain. */
size_t tls_buffer_bytes(const struct stream *stream);

/* For settings and questions that only one side has. Borrowed from the stream. */
SSL *tls_of(const struct stream *stream);
