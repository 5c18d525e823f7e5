/* A server's address as a user writes it. */
#pragma once

#include "gradfold/types.h"

struct address {
    char host[256];
    char port[6];
    char ip[64];    /* the one address of `host` to connect to; "": any of them */
    char path[108]; /* the path of a Unix socket; "": host and port are used */
};

/* Reads "host:port", "1.2.3.4:port", "[::1]:port" or "unix:/path". The default port is 7433.
 * Returns GF_INVALID_ARGUMENT for other texts. */
gf_code address_parse(const char *text, struct address *address, gf_error *error);
