/* How a client recognises its server.
 *
 *   - With a pin, from a token: the server has this key, or an authority with this key has signed
 *     its certificate. Names and dates do not matter in the first case.
 *   - Without a pin: an authority that the client knows has signed the certificate, and the
 *     certificate contains the host's name or address. */
#pragma once

#include <openssl/ssl.h>

#include "base/error.h"
#include "base/must.h"
#include "proto/transport.h"
#include "tls/advice.h"

struct trust_options {
    const unsigned char *pin; /* PIN_BYTES; NULL: none */
    const char *ca_file;      /* PEM; used without a pin. NULL: the authorities of the system */
    const char *cert_file;    /* PEM, of this client; NULL: none */
    const char *key_file;     /* PEM; NULL: the key is in cert_file */
};

struct trust;

/* Copies the options and reads the files. Returns NULL on failure. */
MUST_USE struct trust *trust_new(const struct trust_options *options, struct error *error);

/* From the next connection on, the server must have this key. */
void trust_set_pin(struct trust *trust, const unsigned char *pin);

/* NULL is allowed. */
void trust_free(struct trust *trust);

/* Changes the stream to TLS. tls_handshake() then checks the server. host: the name or the address
 * to which the stream is connected. Returns 0 or a negative errno. */
MUST_USE int trust_begin(struct trust *trust, struct stream *stream, const char *host);

/* The same check for connections that another library makes with this context. The trust must exist
 * as long as the context. Returns false if memory is missing. */
MUST_USE bool trust_lend(struct trust *trust, SSL_CTX *context, const char *host);

/* Why is the server of the last handshake not the right one? Returns NULL if the handshake failed
 * for a different reason. */
const struct error *trust_reason(const struct trust *trust);
