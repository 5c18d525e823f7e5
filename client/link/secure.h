/* TLS between the client and a server on another machine.
 *
 * A connection is plain in three cases only: over a Unix socket, to this machine without a token or
 * an authority, and if the user has chosen `insecure`. None of them uses an HTTP proxy. */
#pragma once

#include "gradfold/types.h"

struct link;
struct link_options;

/* Reads the token and the files. The message says what is wrong with them. */
gf_code secure_prepare(struct link *link, const struct link_options *options, gf_error *error);

/* Reads GRADFOLD_TOKEN_FILE again. Returns true if it has a different token, which the next
 * connection uses. */
bool secure_reload_token(struct link *link);

/* The link is connected. Changes its stream to TLS, if that is necessary. */
gf_code secure_begin(struct link *link, gf_error *error);

/* Continues the handshake. Returns 0 when it is complete, -EAGAIN if it has to wait for the server,
 * or another negative errno. *final: the peer is not the right server. */
int secure_continue(struct link *link, bool *final, gf_error *error);
